"""Retries of calls to the coordinator and their log messages, tested with a fake clock."""

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from itertools import pairwise
from pathlib import Path

import pytest
import structlog
from structlog.testing import capture_logs

import raflora.worker.agent.transport.retry
from raflora.common.errors import InvalidRequest, RafloraError, TooBusy, Unavailable
from raflora.worker.agent.auth.identity import is_alive
from raflora.worker.agent.lease import heartbeat_pause_seconds
from raflora.worker.agent.transport.retry import REMIND_SECONDS, Clock, Retrier, pause_seconds

DOWN = Unavailable("coordinator 10.0.0.5:7070 cannot be reached: connection refused")


class FakeClock:
    """A clock that advances only in `sleep`."""

    def __init__(self) -> None:
        self.seconds = 0.0

    async def sleep(self, seconds: float) -> None:
        self.seconds += seconds

    @property
    def clock(self) -> Clock:
        return Clock(now=lambda: self.seconds, sleep=self.sleep, chance=lambda: 1.0, wall_time=lambda: 500.0)


def failing(*errors: RafloraError) -> Callable[[], Awaitable[str]]:
    waiting = list(errors)

    async def operation() -> str:
        if waiting:
            raise waiting.pop(0)
        return "answer"

    return operation


def test_pauses_double_from_half_a_second_to_thirty_with_full_jitter() -> None:
    assert [pause_seconds(failures, 1.0) for failures in range(8)] == [0.5, 1, 2, 4, 8, 16, 30, 30]
    assert [pause_seconds(failures, 0.0) for failures in (0, 3, 1_000_000)] == [0.5, 0.5, 0.5]


def test_heartbeat_pauses_have_twenty_percent_jitter_and_are_bounded() -> None:
    assert [heartbeat_pause_seconds(30, chance) for chance in (0.0, 0.5, 1.0)] == [24, 30, 36]
    assert heartbeat_pause_seconds(0, 0.5) == 0.1
    assert heartbeat_pause_seconds(float("inf"), 0.5) == 3600


async def test_an_outage_is_logged_at_once_every_thirty_seconds_and_when_it_ends(tmp_path: Path) -> None:
    retrier = Retrier(tmp_path, FakeClock().clock)
    with capture_logs() as logs:
        assert await retrier.run(failing(*[DOWN] * 8)) == "answer"
    # The attempts are at 0, 1, 3, 7, 15, 31, 61 and 91 seconds; the answer comes at 121.
    first, *reminders, end = [line["event"] for line in logs]
    assert first.startswith(f"{DOWN}; trying again; `raflora doctor")
    assert reminders == [f"{DOWN}; trying again"] * 4
    assert end == "the coordinator is back"
    assert logs[-1]["after_seconds"] == 121


async def test_a_coordinator_that_was_only_busy_is_not_logged_as_back(tmp_path: Path) -> None:
    with capture_logs() as logs:
        await Retrier(tmp_path, FakeClock().clock).run(failing(TooBusy("no room")))
    assert [line["event"] for line in logs] == ["no room; trying again", "the coordinator goes on"]


async def test_reminders_are_also_logged_during_a_long_backoff(tmp_path: Path) -> None:
    fake = FakeClock()
    said_at = list[float]()

    def note(_logger: object, _method: str, line: MutableMapping[str, object]) -> MutableMapping[str, object]:
        said_at.append(fake.seconds)
        return line

    structlog.configure(processors=[note, structlog.testing.LogCapture()])
    try:
        await Retrier(tmp_path, fake.clock).run(failing(*[DOWN] * 12))
    finally:
        structlog.reset_defaults()
    assert said_at[-1] == 241
    assert max(later - earlier for earlier, later in pairwise(said_at)) <= REMIND_SECONDS


async def test_reminders_are_logged_while_an_attempt_is_unanswered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(raflora.worker.agent.transport.retry, "REMIND_SECONDS", 0.01)
    reminders = 0

    def count(_logger: object, _method: str, line: MutableMapping[str, object]) -> MutableMapping[str, object]:
        nonlocal reminders
        reminders += 1
        if reminders == 3:
            answered.set()
        return line

    answered = asyncio.Event()
    attempts = iter((False, True))

    async def operation() -> str:
        if not next(attempts):
            raise DOWN
        await answered.wait()  # set by the third line in the log
        return "answer"

    structlog.configure(processors=[count, structlog.testing.LogCapture()])
    try:
        assert await asyncio.wait_for(Retrier(tmp_path, FakeClock().clock).run(operation), 30) == "answer"
    finally:
        structlog.reset_defaults()


async def test_transient_errors_are_retried(tmp_path: Path) -> None:
    retrier = Retrier(tmp_path, FakeClock().clock)
    assert await retrier.run(failing(TooBusy("8 uploads"), RafloraError("a bug over there"))) == "answer"


async def test_a_rejection_counts_as_contact_and_is_not_retried(tmp_path: Path) -> None:
    retrier = Retrier(tmp_path, FakeClock().clock)
    with pytest.raises(InvalidRequest):
        await retrier.run(failing(InvalidRequest("no")))
    assert is_alive(tmp_path, max_age_seconds=10, now=505)


async def test_a_worker_without_contact_is_not_alive(tmp_path: Path) -> None:
    retrier = Retrier(tmp_path, FakeClock().clock)
    retrier.lost(DOWN)
    assert not is_alive(tmp_path, max_age_seconds=10, now=500)
    retrier.made()
    assert is_alive(tmp_path, max_age_seconds=10, now=510)
    assert not is_alive(tmp_path, max_age_seconds=10, now=511)
