"""Retries with exponential backoff: each call to the coordinator is repeated until it is answered, and logged.

The clock and the random source are injected, so that tests can replace them.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import structlog
from tenacity import AsyncRetrying, retry_if_exception

from raflora.common.errors import RafloraError, TooBusy, Unavailable
from raflora.common.system.background import in_background
from raflora.worker.agent.auth.identity import touch_alive

FIRST_PAUSE_SECONDS = 0.5
LONGEST_PAUSE_SECONDS = 30.0
REMIND_SECONDS = 30.0
_DOUBLINGS = 10  # more than enough to get from the first delay to the longest
_DOCTOR_HINT = "; `raflora doctor --config FILE`, with this worker's settings, looks for the cause"


log = structlog.get_logger()


@dataclass(frozen=True)
class Clock:
    """The sources of time and randomness."""

    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    chance: Callable[[], float] = random.SystemRandom().random  # in [0, 1)
    wall_time: Callable[[], float] = time.time  # for timestamps; intervals use `now`


def pause_seconds(failures: int, chance: float) -> float:
    """Return a backoff delay with full jitter. Its upper bound doubles with each failure, up to a maximum."""
    longest = min(LONGEST_PAUSE_SECONDS, FIRST_PAUSE_SECONDS * (1 << min(failures, _DOUBLINGS)))
    return FIRST_PAUSE_SECONDS + chance * (longest - FIRST_PAUSE_SECONDS)


class Retrier:
    """A retrier that reports the coordinator's reachability in the log and in the state folder's liveness file."""

    def __init__(self, state_dir: Path, clock: Clock) -> None:
        self._state_dir = state_dir
        self._clock = clock
        self._lost_since: float | None = None
        self._logged_at = 0.0
        self._why = ""
        self._has_answered = False  # the last failure was a "too busy" response, not a lost connection

    def made(self) -> None:
        """Record that the coordinator responded."""
        touch_alive(self._state_dir, self._clock.wall_time())
        if self._lost_since is not None:
            ending = "the coordinator goes on" if self._has_answered else "the coordinator is back"
            log.info(ending, after_seconds=round(self._clock.now() - self._lost_since, 1))
            self._lost_since = None

    def lost(self, error: RafloraError) -> None:
        """Record a failed call. The failure is logged immediately and then periodically."""
        self._why = str(error)
        self._has_answered = isinstance(error, TooBusy)
        if self._lost_since is None:
            self._lost_since = self._clock.now()
            self._remind(_DOCTOR_HINT if type(error) is Unavailable else "")
        elif self._until_reminder() <= 0:
            self._remind()

    async def run[Answer](self, operation: Callable[[], Awaitable[Answer]]) -> Answer:
        """Run an operation until it succeeds.

        Transient errors (no connection, an overloaded coordinator, an internal error) are retried indefinitely. Any
        other error from the coordinator is raised.
        """
        retrying = AsyncRetrying(
            retry=retry_if_exception(lambda error: isinstance(error, RafloraError) and is_transient(error)),
            wait=lambda attempt: pause_seconds(attempt.attempt_number, self._clock.chance()),
            sleep=self._sleep,
        )
        return await retrying(self._attempt, operation)

    async def pause(self, failures: int) -> None:
        """Back off before the next attempt."""
        await self._sleep(pause_seconds(failures, self._clock.chance()))

    async def _attempt[Answer](self, operation: Callable[[], Awaitable[Answer]]) -> Answer:
        try:
            answer = await (operation() if self._lost_since is None else self._reminding(operation))
        except RafloraError as error:
            if is_transient(error):
                self.lost(error)
            else:
                self.made()
            raise
        self.made()
        return answer

    async def _sleep(self, left: float) -> None:
        """Wait so many seconds, logging periodic reminders while the coordinator is unreachable."""
        while self._lost_since is not None and left > (until := max(0.0, self._until_reminder())):
            await self._clock.sleep(until)
            left -= until
            self._remind()
        await self._clock.sleep(left)

    async def _reminding[Answer](self, operation: Callable[[], Awaitable[Answer]]) -> Answer:
        """Run one attempt, logging periodic reminders while it is unanswered."""
        async with in_background(operation()) as attempt:
            while not (await asyncio.wait({attempt}, timeout=REMIND_SECONDS))[0]:
                self._remind()
            return attempt.result()

    def _until_reminder(self) -> float:
        return self._logged_at + REMIND_SECONDS - self._clock.now()

    def _remind(self, advice: str = "") -> None:
        self._logged_at = self._clock.now()
        log.warning(f"{self._why}; trying again{advice}")


def is_transient(error: RafloraError) -> bool:
    """Return whether an error is transient: no response, an overloaded coordinator, or an unspecified error."""
    return isinstance(error, Unavailable | TooBusy) or type(error) is RafloraError
