"""Blocking work off the event loop: at most one item is prefetched, and at most one write is pending."""

import asyncio
import gc
import threading
import weakref
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from functools import partial

import pytest

from raflora.common.transport.prefetch import OneBehind, one_ahead


class Pieces:
    """A blocking source that records how many pieces it produced."""

    def __init__(self, number: int, fails_at: int = -1) -> None:
        self.made = 0
        self.is_closed = False
        self._number = number
        self._fails_at = fails_at
        self.threads: set[int] = set()

    def generate(self) -> Generator[int]:
        try:
            for piece in range(self._number):
                self.threads.add(threading.get_ident())
                if piece == self._fails_at:
                    raise OSError("the disk is gone")
                self.made = piece + 1
                yield piece
        finally:
            self.is_closed = True


@pytest.mark.parametrize("number", [0, 1, 2, 3, 7])
async def test_every_piece_comes_once_and_in_order(number: int) -> None:
    pieces = Pieces(number)
    assert [piece async for piece in one_ahead(pieces.generate())] == list(range(number))
    assert pieces.is_closed
    assert threading.get_ident() not in pieces.threads


async def test_at_most_one_piece_is_prefetched() -> None:
    pieces = Pieces(50)
    async with aclosing(one_ahead(pieces.generate())) as ahead:
        async for piece in ahead:
            assert pieces.made <= piece + 2
            if piece == 20:
                break
    assert pieces.is_closed
    assert pieces.made <= 22


@pytest.mark.parametrize("fails_at", [0, 1, 2, 5])
async def test_a_source_error_is_raised_at_its_position_in_the_stream(fails_at: int) -> None:
    got: list[int] = []

    async def read_all() -> None:
        async for piece in one_ahead(Pieces(9, fails_at).generate()):
            got.append(piece)

    with pytest.raises(OSError, match="gone"):
        await read_all()
    assert got == list(range(fails_at)) or (fails_at == 1 and not got)  # the first two are made together


async def test_a_source_is_closed_by_its_own_thread_after_the_reader_is_cancelled() -> None:
    entered = threading.Event()
    may_go_on = threading.Event()
    closed = threading.Event()

    def held() -> Generator[int]:
        try:
            entered.set()
            assert may_go_on.wait(timeout=30)
            yield from range(9)
        finally:
            closed.set()

    source = held()  # keep a reference, so that garbage collection does not close the generator

    async def read_all() -> None:
        async for _ in one_ahead(source):
            pass

    reading = asyncio.create_task(read_all())
    assert await asyncio.to_thread(entered.wait, 30)
    reading.cancel()
    await asyncio.sleep(0)  # the task now waits for the thread that runs the source
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading
    assert not closed.is_set()
    may_go_on.set()
    assert await asyncio.to_thread(closed.wait, 30)


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(2) as threads:
        yield threads


async def test_calls_run_in_order_in_the_background(pool: ThreadPoolExecutor) -> None:
    done: list[int] = []
    gate = threading.Event()

    def do(number: int) -> None:
        assert gate.wait(30)
        done.append(number)

    behind = OneBehind(pool)
    await behind.start(lambda: do(1))  # returns although nothing can be done yet
    second = asyncio.create_task(behind.start(lambda: do(2)))
    await asyncio.sleep(0)
    assert not second.done()
    gate.set()
    await second
    await behind.settle()
    assert done == [1, 2]


async def test_a_queued_call_starts_without_the_event_loop(pool: ThreadPoolExecutor) -> None:
    gate = threading.Event()
    second_done = threading.Event()
    behind = OneBehind(pool)
    await behind.start(lambda: gate.wait(30))
    second = asyncio.create_task(behind.start(second_done.set))
    await asyncio.sleep(0)
    gate.set()
    assert second_done.wait(30)  # blocks the event loop
    await second
    await behind.settle()


async def test_an_error_is_raised_by_the_next_start_and_is_silent_if_abandoned(
    pool: ThreadPoolExecutor, caplog: pytest.LogCaptureFixture
) -> None:
    done: list[int] = []

    def fail() -> None:
        raise OSError("the disk is gone")

    behind = OneBehind(pool)
    await behind.start(fail)
    with pytest.raises(OSError, match="gone"):
        await behind.start(lambda: done.append(1))
    await behind.settle()
    assert done == []  # the call queued after the failure did not run
    await behind.start(lambda: done.append(2))
    await behind.start(fail)
    await behind.abandon()
    await behind.settle()
    assert done == [2]
    del behind
    gc.collect()
    await asyncio.sleep(0)
    assert not caplog.records  # no "exception was never retrieved"


async def test_a_finished_call_is_not_referenced() -> None:
    class Chunk:
        pass

    with ThreadPoolExecutor(1) as one_thread:
        behind = OneBehind(one_thread)
        chunk = Chunk()
        gone = weakref.ref(chunk)
        await behind.start(partial(id, chunk))
        del chunk
        await asyncio.wrap_future(one_thread.submit(list))  # runs after the call; the sender may now be idle
        gc.collect()
        assert gone() is None
        await behind.abandon()


async def test_starting_in_a_closed_pool_raises() -> None:
    closed = ThreadPoolExecutor(1)
    closed.shutdown()
    behind = OneBehind(closed)
    await behind.start(list)
    with pytest.raises(RuntimeError, match="shutdown"):
        await behind.settle()


async def test_cancelling_the_caller_lets_the_call_finish(pool: ThreadPoolExecutor) -> None:
    gate = threading.Event()
    ended = threading.Event()

    def do() -> None:
        assert gate.wait(30)
        ended.set()

    behind = OneBehind(pool)
    await behind.start(do)
    waiting = asyncio.create_task(behind.settle())
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    gate.set()
    await behind.abandon()
    assert ended.is_set()


async def test_a_caller_cancelled_in_start_can_still_wait_for_both_calls(pool: ThreadPoolExecutor) -> None:
    gate = threading.Event()
    done = list[int]()

    def do(number: int) -> None:
        assert gate.wait(30)
        done.append(number)

    behind = OneBehind(pool)
    await behind.start(lambda: do(1))
    starting = asyncio.create_task(behind.start(lambda: do(2)))
    await asyncio.sleep(0)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    gate.set()
    await behind.abandon()
    assert done == [1, 2]


async def test_a_cancelled_wait_can_be_repeated(pool: ThreadPoolExecutor) -> None:
    gate = threading.Event()
    ended = threading.Event()

    def do() -> None:
        assert gate.wait(30)
        ended.set()

    behind = OneBehind(pool)
    await behind.start(do)
    waiting = asyncio.create_task(behind.abandon())
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    gate.set()
    await behind.abandon()
    assert ended.is_set()
