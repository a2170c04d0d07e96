"""Pipelining of blocking work in threads, while the event loop handles the previous or the next piece.

A transfer that alternates between reading and sending is idle half of the time. There is no queue here: besides the
current piece, at most one other is in progress.
"""

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import Executor, Future
from itertools import islice


async def one_ahead[T](pieces: Generator[T]) -> AsyncGenerator[T]:
    """Iterate over a blocking generator, producing each piece while the previous one is used. Closes the generator."""
    source = _Source(pieces)
    pending = _in_thread(source, 2)  # ask for two: most files are one piece, and this also detects their end
    try:
        held = await asyncio.shield(pending)
        has_more = len(held) == 2
        while held:
            piece = held.pop(0)
            if has_more and not held:
                pending = _in_thread(source, 1)
            yield piece
            del piece
            if has_more and not held:
                held = await asyncio.shield(pending)
                has_more = bool(held)
    finally:
        try:
            await _ended(pending)
        finally:
            source.give_up()  # closes the generator; if the wait was cancelled, the thread that runs it does so


class OneBehind:
    """Runs jobs in threads one after another, with at most one job waiting behind the running one.

    The waiting job starts without involving the event loop, which is busy by then. If a job fails, the next `start`
    or `settle` raises its exception once, and the waiting job is skipped. Call `abandon` in a `finally` block.
    """

    def __init__(self, pool: Executor) -> None:
        self._pool = pool
        self._last: _Piece | None = None

    async def start(self, work: Callable[[], object], pool: Executor | None = None) -> None:
        """Schedule `work`, optionally on another pool, and return once all earlier jobs have finished."""
        before = self._last
        self._last = _Piece(pool or self._pool, work)
        if before is None:
            self._last.begin()
            return
        before.is_followed_by(self._last)
        try:
            await asyncio.shield(before.ended)
        except BaseException:
            if before.ended.done():
                await self.abandon()  # if the previous job failed, this job has failed with it
            raise

    async def settle(self) -> None:
        """Wait for all jobs to finish. Cancelling the caller does not stop the jobs."""
        if (last := self._last) is not None:
            try:
                await asyncio.shield(last.ended)
            finally:
                if last.ended.done():
                    self._last = None

    async def abandon(self) -> None:
        """Wait for all jobs to finish and ignore their errors. A cancelled caller may call this again."""
        if self._last is not None:
            await _ended(self._last.ended)
            self._last = None


class _Piece:
    """A job for a thread, with an optional follower that starts if the job succeeds."""

    def __init__(self, pool: Executor, work: Callable[[], object]) -> None:
        self._pool = pool
        self._work = work
        self._is_over = False
        self._follower: _Piece | None = None
        self._lock = threading.Lock()  # guards _is_over and _follower
        self._outcome: Future[None] = Future()
        self.ended = asyncio.wrap_future(self._outcome)

    def begin(self) -> None:
        """Submit the job to its pool."""
        try:
            self._pool.submit(self._do)
        except RuntimeError as error:  # the pool is shut down, and waiters must be notified
            self.end(error)

    def is_followed_by(self, follower: _Piece) -> None:
        """Set the job that runs next. If this job has already finished, the follower is handled immediately."""
        with self._lock:
            if not self._is_over:
                self._follower = follower
                return
        _start_follower(self._outcome.exception(), follower)

    def _do(self) -> None:
        try:
            self._work()
        except BaseException as error:
            self.end(error)
        else:
            self.end(None)

    def end(self, error: BaseException | None) -> None:
        """Finish the job, then start the follower or fail it with the same error."""
        if error is None:
            self._outcome.set_result(None)
        else:
            self._outcome.set_exception(error)
        with self._lock:
            self._is_over = True
            self._work = lambda: None  # release the callable, which may hold a megabyte of data
            follower = self._follower
            self._follower = None
        _start_follower(error, follower)


def _start_follower(error: BaseException | None, follower: _Piece | None) -> None:
    if follower is None:
        return
    if error is None:
        follower.begin()
    else:
        follower.end(error)


class _Source[T]:
    """A blocking generator that is closed once it is abandoned and idle. A running generator cannot be closed."""

    def __init__(self, pieces: Generator[T]) -> None:
        self._pieces = pieces
        self._in_use = threading.Lock()
        self._is_given_up = False

    def some(self, most: int) -> list[T]:
        """Return up to `most` pieces."""
        try:
            with self._in_use:
                return list(islice(self._pieces, most))
        finally:
            self._close_if_given_up()

    def give_up(self) -> None:
        """Abandon the generator. Never blocks."""
        self._is_given_up = True
        self._close_if_given_up()

    def _close_if_given_up(self) -> None:
        # If another thread is running the generator, that thread calls this method when it is done.
        if self._is_given_up and self._in_use.acquire(blocking=False):
            try:
                self._pieces.close()
            finally:
                self._in_use.release()


def _in_thread[T](source: _Source[T], most: int) -> asyncio.Future[list[T]]:
    return asyncio.ensure_future(asyncio.to_thread(source.some, most))


async def _ended[T](future: asyncio.Future[T]) -> None:
    await asyncio.wait({future})
    if not future.cancelled():
        future.exception()  # retrieve the exception, so that asyncio does not log it as never retrieved
