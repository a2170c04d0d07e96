"""Engines for tests, with a manual clock and a journal that can block or fail."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager

from memory_journal import MemoryJournal
from rounds import EVERYBODY, RULES, Act, joins

from raflora.coordinator.engine import Engine, FederationClock
from raflora.coordinator.federation.requests import Initialize
from raflora.coordinator.federation.step import Command
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.journal import Journal

FOUND = Initialize(RULES, "manifest", "adapter-0")


class Monotonic:
    """A monotonic clock that the test sets."""

    def __init__(self, seconds: float = 5000.0) -> None:
        self.seconds = seconds

    def __call__(self) -> float:
        return self.seconds


class WatchedJournal(MemoryJournal):
    """A journal that records its commits and reads, and can block or fail."""

    def __init__(self) -> None:
        super().__init__()
        self.commits: list[int] = []
        self.read_after: list[int] = []
        self.begun = threading.Event()
        self.may_go_on = threading.Event()
        self.may_go_on.set()
        self.failure: Exception | None = None

    def append(self, federation: str, entries: Sequence[Entry]) -> None:
        self.begun.set()
        assert self.may_go_on.wait(timeout=30)
        if self.failure is not None:
            raise self.failure
        super().append(federation, entries)
        self.commits.append(len(entries))

    def read(self, federation: str, after: int = 0) -> Iterator[Entry]:
        self.read_after.append(after)
        return super().read(federation, after)


class Bench:
    """Creates successive engines on one journal."""

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.monotonic = Monotonic()
        self.commands: list[Command] = []

    def engine(self) -> Engine:
        return Engine("digits", self.journal, self.commands.append, lambda at: FederationClock(at, self.monotonic))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Engine]:
        engine = self.engine()
        task = asyncio.create_task(engine.run())
        try:
            yield engine
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def play(engine: Engine, *acts: Act) -> None:
    for act in acts:
        await engine.submit(act(engine.state) if callable(act) else act)


ROUND_ONE = (FOUND, *map(joins, EVERYBODY))
