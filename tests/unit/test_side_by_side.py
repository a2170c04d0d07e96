"""Blocking work beside the event loop: one piece ahead, one behind, never more."""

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
    """A blocking source that says how far it was asked."""

    def __init__(self, number: int, fails_at: int = -1) -> None:
        self.made, self.is_closed, self._number, self._fails_at = 0, False, number, fails_at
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


async def test_nothing_is_made_more_than_one_piece_ahead() -> None:
    pieces = Pieces(50)
    async with aclosing(one_ahead(pieces.generate())) as ahead:
        async for piece in ahead:
            assert pieces.made <= piece + 2
            if piece == 20:
                break
    assert pieces.is_closed
    assert pieces.made <= 22


@pytest.mark.parametrize("fails_at", [0, 1, 2, 5])
async def test_an_error_of_the_source_comes_out_where_it_belongs(fails_at: int) -> None:
    got: list[int] = []

    async def read_all() -> None:
        async for piece in one_ahead(Pieces(9, fails_at).generate()):
            got.append(piece)

    with pytest.raises(OSError, match="gone"):
        await read_all()
    assert got == list(range(fails_at)) or (fails_at == 1 and not got)  # the first two are made together


async def test_a_source_is_closed_by_its_own_thread_when_nobody_waits_for_it_any_more() -> None:
    entered, may_go_on, closed = threading.Event(), threading.Event(), threading.Event()

    def held() -> Generator[int]:
        try:
            entered.set()
            assert may_go_on.wait(timeout=30)
            yield from range(9)
        finally:
            closed.set()

    source = held()  # kept, so that it is not closed for want of owners

    async def read_all() -> None:
        async for _ in one_ahead(source):
            pass

    reading = asyncio.create_task(read_all())
    assert await asyncio.to_thread(entered.wait, 30)
    reading.cancel()
    await asyncio.sleep(0)  # it waits now for the thread that is in the source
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


async def test_one_thing_is_done_after_another_beside_the_caller(pool: ThreadPoolExecutor) -> None:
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


async def test_what_waits_behind_follows_without_the_event_loop(pool: ThreadPoolExecutor) -> None:
    gate, second_done = threading.Event(), threading.Event()
    behind = OneBehind(pool)
    await behind.start(lambda: gate.wait(30))
    second = asyncio.create_task(behind.start(second_done.set))
    await asyncio.sleep(0)
    gate.set()
    assert second_done.wait(30)  # while the loop stands still
    await second
    await behind.settle()


async def test_what_went_wrong_comes_out_of_the_next_start_and_what_is_abandoned_is_silent(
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
    assert done == []  # what waited behind it was not done
    await behind.start(lambda: done.append(2))
    await behind.start(fail)
    await behind.abandon()
    await behind.settle()
    assert done == [2]
    del behind
    gc.collect()
    await asyncio.sleep(0)
    assert not caplog.records  # no "exception was never retrieved"


async def test_nothing_is_held_of_what_is_done() -> None:
    class Chunk:
        pass

    with ThreadPoolExecutor(1) as one_thread:
        behind, chunk = OneBehind(one_thread), Chunk()
        gone = weakref.ref(chunk)
        await behind.start(partial(id, chunk))
        del chunk
        await asyncio.wrap_future(one_thread.submit(list))  # after it; a sender may be silent for long now
        gc.collect()
        assert gone() is None
        await behind.abandon()


async def test_what_is_started_in_a_closed_pool_is_told() -> None:
    closed = ThreadPoolExecutor(1)
    closed.shutdown()
    behind = OneBehind(closed)
    await behind.start(list)
    with pytest.raises(RuntimeError, match="shutdown"):
        await behind.settle()


async def test_a_caller_that_is_cancelled_leaves_the_work_to_its_end(pool: ThreadPoolExecutor) -> None:
    gate, ended = threading.Event(), threading.Event()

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


async def test_a_caller_that_is_cancelled_while_it_starts_can_still_wait_for_both(pool: ThreadPoolExecutor) -> None:
    gate, done = threading.Event(), list[int]()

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


async def test_what_a_cancelled_caller_no_longer_waits_for_can_be_waited_for_again(pool: ThreadPoolExecutor) -> None:
    gate, ended = threading.Event(), threading.Event()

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
