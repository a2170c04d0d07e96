"""Task leases, renewed by heartbeats. Losing the lease cancels the work; finishing the work stops the heartbeats."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from math import inf
from typing import Any, NoReturn

from raflora.common.errors import RafloraError, UnknownTask
from raflora.common.system.background import first_to_end, in_background
from raflora.worker.agent.messages import Progress, Task
from raflora.worker.agent.transport.client import CoordinatorClient
from raflora.worker.agent.transport.retry import Clock, Retrier, is_transient

HEARTBEAT_JITTER = 0.2
_SHORTEST_HEARTBEAT_SECONDS = 0.1
_LONGEST_HEARTBEAT_SECONDS = 3600.0


class LeaseLost(RafloraError):
    """The coordinator revoked the task and no longer expects a result."""

    reason = "lease_lost"


class Lease:
    """The lease and the current progress of one task."""

    def __init__(
        self, task: Task, client: CoordinatorClient, retrier: Retrier, clock: Clock, *, heartbeat_seconds: float
    ) -> None:
        self.progress = Progress("downloading")
        self._task = task
        self._client = client
        self._retrier = retrier
        self._clock = clock
        self._heartbeat_seconds = heartbeat_seconds
        self._activity_changed = asyncio.Event()  # set if the activity changed since the last heartbeat
        self._ends_at = clock.now() + task.deadline_seconds if task.deadline_seconds else 0.0
        self.upload_by = clock.now() + task.time_limit_seconds if task.time_limit_seconds else inf
        self._has_advanced = False  # since the last heartbeat

    def advance(self, progress: Progress) -> None:
        """Record that the work has moved on, so that the coordinator can tell a slow site from a hung one."""
        self.progress = progress
        self._has_advanced = True

    def set_activity(self, progress: Progress) -> None:
        """Start a new activity and report it with an immediate heartbeat."""
        self.progress = progress
        self._activity_changed.set()

    @property
    def seconds_left(self) -> float:
        """Seconds until the task's deadline, at least 1; 0 if the task has no deadline."""
        return max(1.0, self._ends_at - self._clock.now()) if self._ends_at else 0.0

    def wait_for(self, device: str, seconds: float) -> None:
        """Report that the task has been waiting for a time-shared device for `seconds`."""
        progress = Progress(f"waiting for the {device}", waiting_seconds=seconds)
        if progress.activity == self.progress.activity:
            self.progress = progress
        else:
            self.set_activity(progress)

    async def hold[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run `work` while renewing the lease. Cancels the work and raises LeaseLost if the task is revoked."""
        return await first_to_end(work, self._send_heartbeats())

    async def _send_heartbeats(self) -> NoReturn:
        """Send heartbeats until the coordinator says to stop: immediately, on each new activity, and periodically.

        The work continues while the coordinator is unreachable.
        """
        while True:
            self._activity_changed.clear()
            progress = replace(self.progress, is_advancing=self._has_advanced)
            self._has_advanced = False
            try:
                should_continue = await self._client.heartbeat(self._task.lease_token, progress)
            except UnknownTask:
                break
            except RafloraError as error:
                if not is_transient(error):
                    raise
                self._retrier.lost(error)
            else:
                self._retrier.made()
                if not should_continue:
                    break
            pause_seconds = heartbeat_pause_seconds(self._heartbeat_seconds, self._clock.chance())
            await first_to_end(self._clock.sleep(pause_seconds), self._activity_changed.wait())
        raise LeaseLost(f"round {self._task.round}: the coordinator revoked the task")


@asynccontextmanager
async def keep_alive(client: CoordinatorClient, clock: Clock, heartbeat_seconds: float | None) -> AsyncIterator[None]:
    """Send heartbeats while a worker loads its data again, so that no round goes on without it.

    `heartbeat_seconds` is None for a worker that has not joined.
    """

    async def beat() -> None:
        while heartbeat_seconds is not None:
            with suppress(RafloraError):  # the join that follows meets the same error, and handles it
                await client.heartbeat(0, Progress("loading"))
            await clock.sleep(heartbeat_pause_seconds(heartbeat_seconds, clock.chance()))

    async with in_background(beat()):
        yield


def heartbeat_pause_seconds(heartbeat_seconds: float, chance: float) -> float:
    """Return the delay before the next heartbeat, with jitter so that many workers do not synchronize."""
    within = min(max(heartbeat_seconds, _SHORTEST_HEARTBEAT_SECONDS), _LONGEST_HEARTBEAT_SECONDS)
    return within * (1 + HEARTBEAT_JITTER * (2 * chance - 1))
