"""An idle coordinator does little work. The event loop's clock is simulated, and steps are counted, not seconds."""

import asyncio
import selectors
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from memory_journal import MemoryJournal
from rounds import EVERYBODY, RULES, claims, joins

import raflora.coordinator.engine
from raflora.coordinator.engine import Engine, FederationClock
from raflora.coordinator.federation.requests import Initialize, Request
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.step import Transition, step

HOURS_SECONDS = 3 * 3600.0
LONGEST_NAP_SECONDS = 5.0
PATIENT = replace(RULES, lease_ttl_seconds=90.0)


class VirtualSelector(selectors.DefaultSelector):  # type: ignore[misc, valid-type]
    """Advances the loop's clock instead of sleeping. It still waits for threads, so that time cannot overtake them."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.is_working: Callable[[], bool] = lambda: False

    def select(self, timeout: float | None = None) -> Any:
        must_wait = timeout is None or (timeout > 0 and self.is_working())
        ready = super().select(None if must_wait else 0)
        if not ready and timeout:
            self.now += timeout
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock stands still until the results of its threads have arrived."""

    def __init__(self) -> None:
        self.selector = VirtualSelector()
        self.working: set[asyncio.Future[Any]] = set()
        self.selector.is_working = lambda: bool(self.working)
        super().__init__(self.selector)

    def time(self) -> float:
        return self.selector.now

    def run_in_executor(self, *arguments: Any) -> asyncio.Future[Any]:
        future = super().run_in_executor(*arguments)
        self.working.add(future)
        future.add_done_callback(self.working.discard)
        return future


@pytest.fixture
def counted(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """How often the engine has stepped."""
    steps: Counter[str] = Counter()

    def counting(state: State, request: Request, *when: float) -> Transition:
        steps[type(request).__name__] += 1
        return step(state, request, *when)

    monkeypatch.setattr(raflora.coordinator.engine, "step", counting)
    return steps


def test_hours_without_anybody_cost_a_few_steps_a_minute(counted: Counter[str]) -> None:
    loop = VirtualLoop()

    async def some_hours() -> State:
        engine = Engine("digits", MemoryJournal(), lambda _: None, lambda at: FederationClock(at, loop.time))
        running = asyncio.create_task(engine.run())
        await engine.submit(Initialize(PATIENT, "manifest", "adapter-0"))
        for client_id in EVERYBODY:
            await engine.submit(joins(client_id))
        for client_id in EVERYBODY:
            await engine.submit(claims(client_id)(engine.state))
        counted.clear()
        await asyncio.sleep(HOURS_SECONDS)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return engine.state

    try:
        state = loop.run_until_complete(some_hours())
    finally:
        loop.close()
    assert state.phase is Phase.WAITING_FOR_CLIENTS
    assert not state.active_clients
    assert "only 0 of 2 updates" in state.last_abandoned
    assert state.attempt == 1, "an absent client fails no further attempt"
    assert counted["NoteSilence"] <= 2 * len(EVERYBODY)
    assert counted.total() <= HOURS_SECONDS / LONGEST_NAP_SECONDS + 20
