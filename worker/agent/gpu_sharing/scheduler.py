"""A worker's side of GPU time-sharing, and its Prometheus metrics.

The worker waits for the device, holds it while it works, and keeps it afterwards until another worker needs it.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from time import monotonic

import structlog

from raflora.common.telemetry.metrics import Reading, gauge
from raflora.common.text.formatting import plain
from raflora.worker.agent.gpu_sharing.devices import Device, devices_of
from raflora.worker.agent.gpu_sharing.queue import Claim, Ticket
from raflora.worker.config import WorkerConfig

POLL_SECONDS = 0.25  # interval between polls of the queue
JOIN_SECONDS = 1.0  # grace period after loading a model, because the first task often follows immediately
_LONGEST_NAME = 100

LOAD = "load"  # the kind of work that precedes all tasks: loading the model
OnWait = Callable[[str, float], None]  # called with the device kind and the seconds waited so far

log = structlog.get_logger()


@dataclass(frozen=True)
class DeviceRequest:
    """A request to use the devices for one piece of work."""

    kind: str  # the kind of work; the last duration of each kind is the estimate for the next
    federation: str = ""
    seconds_left: float = 0.0  # until the deadline; 0: no deadline


class DeviceScheduler:
    """Exclusive access to a worker's time-shared devices. With none (usually on a CPU), the worker never waits."""

    def __init__(self, config: WorkerConfig | None = None) -> None:
        self._config = config
        self._devices: tuple[Device, ...] | None = None if config else ()  # None: not discovered yet
        self._tickets: list[Ticket] = []
        self.has_turn = False  # true while a piece of work holds the devices
        self._working = asyncio.Lock()
        self._release_task: asyncio.Task[None] | None = None
        self._last_seconds: dict[str, float] = {}  # last duration in seconds, by kind of work

    @property
    def descriptors(self) -> tuple[int, ...]:
        """The file descriptors of the device locks, which a trainer inherits."""
        return tuple(ticket.descriptor for ticket in self._tickets if ticket.descriptor is not None)

    @property
    def is_at_work(self) -> bool:
        """Whether this worker is currently using or waiting for the devices."""
        return self._working.locked()

    @property
    def is_free(self) -> bool:
        """Whether no other worker holds or waits for the devices, so that background work may use them."""
        if self._tickets:
            return not self._are_wanted()
        queues = [device.queue for device in self._devices or ()]
        return not any(queue.holder() or queue.waiting(monotonic()) for queue in queues)

    @asynccontextmanager
    async def acquire(
        self, wish: DeviceRequest, on_wait: OnWait, free: Callable[[], Awaitable[None]]
    ) -> AsyncIterator[None]:
        """Wait for the devices and hold them for one piece of work.

        `free` releases their memory. It is called once another worker is waiting: at the end of the work, or later.
        """
        async with self._working:
            await self._lock_devices(wish, on_wait)
            began = monotonic()
            self.has_turn = True
            try:
                yield
                self._last_seconds[wish.kind] = monotonic() - began
            finally:
                self.has_turn = False
                if self._are_wanted() and wish.kind != LOAD:
                    await self._release(free)
                elif self._tickets and self._release_task is None:
                    self._release_task = asyncio.create_task(self._release_when_wanted(free))

    def read(self) -> list[Reading]:
        """Return the time-sharing metrics for the site's Prometheus. Called from another thread."""
        return readings_of(self._devices, _name_of(self._config)) if self._devices and self._config else []

    def give_back(self) -> None:
        """Release the devices, if held. Their memory must already be free."""
        if self.descriptors:
            log.info(f"gives the {self._devices[0].kind if self._devices else 'device'} back")
        for ticket in self._tickets:
            ticket.give_back()
        self._tickets = []
        release_task = self._release_task
        self._release_task = None
        if release_task is not None and release_task is not asyncio.current_task():
            release_task.cancel()

    async def _lock_devices(self, request: DeviceRequest, on_wait: OnWait) -> None:
        if self._tickets or self._config is None:
            return
        if self._devices is None:
            self._devices = await devices_of(self._config)
        now = monotonic()
        claim = Claim(
            worker=_name_of(self._config),
            federation=plain(request.federation, _LONGEST_NAME),
            pid=os.getpid(),
            since=now,
            deadline_at=now + request.seconds_left if request.seconds_left else 0.0,
            needs_seconds=self._last_seconds.get(request.kind, 0.0),
        )
        try:
            for device in self._devices:
                self._tickets.append(Ticket(device.queue, claim))
                await _wait_for_device(device, self._tickets[-1], on_wait)
        except OSError as error:
            self.give_back()
            self._devices = ()
            log.warning("no turns are taken; turns.folder names another place to meet", why=str(error))
        except BaseException:
            self.give_back()
            raise

    async def _release_when_wanted(self, free: Callable[[], Awaitable[None]]) -> None:
        """While idle, release the devices as soon as another worker waits for them."""
        await asyncio.sleep(JOIN_SECONDS)
        while True:
            await asyncio.sleep(POLL_SECONDS)
            # A stopped waiter counts here, since nothing is interrupted and it may resume at any time.
            if any(device.queue.waiting() for device in self._devices or ()) and not self._working.locked():
                async with self._working:
                    await self._release(free)
                return

    async def _release(self, free: Callable[[], Awaitable[None]]) -> None:
        await free()
        self.give_back()

    def _are_wanted(self) -> bool:
        return bool(self._tickets) and any(device.queue.waiting(monotonic()) for device in self._devices or ())


def _name_of(config: WorkerConfig) -> str:
    return str(config.state_dir.absolute())


async def _wait_for_device(device: Device, ticket: Ticket, on_wait: OnWait) -> None:
    began = monotonic()
    is_logged = False
    while not ticket.is_called(monotonic()):
        if not is_logged:
            is_logged = True
            holder = device.queue.holder()
            there = {"federation_there": holder.federation, "worker_there": holder.worker} if holder else {}
            log.info(f"waiting for the {device.kind}", device=device.name, **there)
        on_wait(device.kind, monotonic() - began)
        await asyncio.sleep(POLL_SECONDS)
    if is_logged:
        log.info(f"has the {device.kind}", device=device.name, waited_seconds=round(monotonic() - began, 1))


def readings_of(devices: Sequence[Device], worker: str) -> list[Reading]:
    """Return the current queue metrics. `worker` is the state folder of the reporting worker."""
    now = monotonic()
    waiting_seconds = 0.0
    held: dict[tuple[str, ...], float] = {}
    queues: dict[tuple[str, ...], float] = {}
    for device in devices:
        holder = device.queue.holder()
        waiting = device.queue.waiting()
        queues[device.name,] = len(waiting)
        if holder is not None:
            held[device.name, holder.federation] = now - holder.since
        waiting_seconds = max([waiting_seconds, *(now - claim.since for claim in waiting if claim.worker == worker)])
    return [
        Reading(
            "raflora_device_held_seconds",
            "Seconds for which this federation's worker has held the device.",
            held,
            ("device", "federation"),
        ),
        Reading("raflora_device_waiting", "Number of workers waiting for the device.", queues, ("device",)),
        gauge(
            "raflora_worker_waiting_seconds",
            "Seconds for which this worker has been waiting for a device; 0 if it is not waiting.",
            waiting_seconds,
        ),
    ]
