"""Blocking work in a thread while the event loop goes on with the piece before or after it; never two ahead.

A transfer that reads, waits, sends and waits again is idle half of the time. Nothing is queued here: at most one
piece is being worked on beside the one that is in hand.
"""

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import Executor, Future
from itertools import islice
from typing import Generic, TypeVar

T = TypeVar("T")


async def one_ahead(pieces: Generator[T]) -> AsyncGenerator[T, None]:
    """The pieces of a blocking generator; the next one is made while the one before is used. Closes the generator."""
    source = _Source(pieces)
    making = _in_thread(source, 2)  # two at first: most files are one piece, and its end is then known too
    try:
        held = await asyncio.shield(making)
        has_more = len(held) == 2
        while held:
            piece = held.pop(0)
            if has_more and not held:
                making = _in_thread(source, 1)
            yield piece
            del piece
            if has_more and not held:
                held = await asyncio.shield(making)
                has_more = bool(held)
    finally:
        try:
            await _ended(making)
        finally:
            source.give_up()  # closes it; if the wait was cancelled, the thread that is in it does so


class OneBehind:
    """Does one thing after another in threads; the next one may wait behind the one that is being done, no second one.

    It then follows without the event loop's help, which has its own to do by then.
    What one raises comes out of the next `start` or `settle`, once, and what waited behind it is not done.
    Call `abandon` in a finally.
    """

    def __init__(self, pool: Executor) -> None:
        self._pool = pool
        self._last: _Piece | None = None

    async def start(self, work: Callable[[], object], pool: Executor | None = None) -> None:
        """Returns as soon as nothing is left to be done before this work; it may have threads of another pool."""
        before, self._last = self._last, _Piece(pool or self._pool, work)
        if before is None:
            self._last.begin()
            return
        before.is_followed_by(self._last)
        try:
            await asyncio.shield(before.ended)
        except BaseException:
            if before.ended.done():
                await self.abandon()  # if that one failed, this one has ended with it
            raise

    async def settle(self) -> None:
        """Returns when nothing is being done; a caller that is cancelled leaves the work to its own end."""
        if (last := self._last) is not None:
            try:
                await asyncio.shield(last.ended)
            finally:
                if last.ended.done():
                    self._last = None

    async def abandon(self) -> None:
        """Returns when nothing is being done, whatever became of it; a caller that is cancelled may wait again."""
        if self._last is not None:
            await _ended(self._last.ended)
            self._last = None


class _Piece:
    """Work for a thread, and what follows it if it succeeds."""

    def __init__(self, pool: Executor, work: Callable[[], object]) -> None:
        self._pool = pool
        self._work = work
        self._is_over = False
        self._follower: _Piece | None = None
        self._lock = threading.Lock()  # guards the two above
        self._outcome: Future[None] = Future()
        self.ended = asyncio.wrap_future(self._outcome)

    def begin(self) -> None:
        """In a thread, as soon as there is one."""
        try:
            self._pool.submit(self._do)
        except RuntimeError as error:  # the pool is closed: who waits must hear of it
            self.end(error)

    def is_followed_by(self, follower: "_Piece") -> None:
        """At once if this one is over."""
        with self._lock:
            if not self._is_over:
                self._follower = follower
                return
        _go_on(self._outcome.exception(), follower)

    def _do(self) -> None:
        try:
            self._work()
        except BaseException as error:
            self.end(error)
        else:
            self.end(None)

    def end(self, error: BaseException | None) -> None:
        """It is over, done or not; what follows it goes the same way."""
        if error is None:
            self._outcome.set_result(None)
        else:
            self._outcome.set_exception(error)
        with self._lock:
            self._is_over, self._work = True, _nothing  # which may have held a megabyte
            follower, self._follower = self._follower, None
        _go_on(error, follower)


def _nothing() -> None:
    pass


def _go_on(error: BaseException | None, follower: _Piece | None) -> None:
    if follower is None:
        return
    if error is None:
        follower.begin()
    else:
        follower.end(error)


class _Source(Generic[T]):
    """A blocking generator that is closed as soon as it is given up and no thread is in it: one in use cannot be."""

    def __init__(self, pieces: Generator[T]) -> None:
        self._pieces = pieces
        self._in_use = threading.Lock()
        self._is_given_up = False

    def some(self, most: int) -> list[T]:
        """So many pieces, or those that are left."""
        try:
            with self._in_use:
                return list(islice(self._pieces, most))
        finally:
            self._close_if_given_up()

    def give_up(self) -> None:
        """No more pieces are wanted. Never waits."""
        self._is_given_up = True
        self._close_if_given_up()

    def _close_if_given_up(self) -> None:
        # Whoever finds it in use leaves it to its user, who comes by here afterwards.
        if self._is_given_up and self._in_use.acquire(blocking=False):
            try:
                self._pieces.close()
            finally:
                self._in_use.release()


def _in_thread(source: _Source[T], most: int) -> asyncio.Future[list[T]]:
    return asyncio.ensure_future(asyncio.to_thread(source.some, most))


async def _ended(doing: asyncio.Future[T]) -> None:
    await asyncio.wait({doing})
    if not doing.cancelled():
        doing.exception()  # nobody waits for it any more, and an error must not look forgotten
