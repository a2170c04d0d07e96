"""A worker's turns: it waits for the device, has it while it works, and keeps it until somebody else wants it."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from time import monotonic

import structlog

from raflora.common.telemetry.metrics import Reading, gauge
from raflora.common.text.formatting import plain
from raflora.worker.config import WorkerConfig
from raflora.worker.gpu_sharing.devices import Device, devices_of
from raflora.worker.gpu_sharing.queue import Claim, Ticket

LOOK_SECONDS = 0.25  # between two looks at the queue
JOIN_SECONDS = 1.0  # after a model was loaded: the first task often comes at once, and needs it
_LONGEST_NAME = 100

LOAD = "load"  # the kind of work that is done before anybody can have a task
OnWait = Callable[[str, float], None]  # what is waited for, and for how many seconds already

log = structlog.get_logger()


@dataclass(frozen=True)
class DeviceRequest:
    """What a device is wanted for."""

    kind: str  # of work: how long the last one took says how long the next one will
    federation: str = ""
    seconds_left: float = 0.0  # until its deadline; 0: it has none


class Turns:
    """The devices of one worker, which others may want, too. Without any (a CPU, mostly) nobody ever waits."""

    def __init__(self, config: WorkerConfig | None = None) -> None:
        self._config = config
        self._devices: tuple[Device, ...] | None = None if config else ()  # None: not asked for yet
        self._tickets: list[Ticket] = []
        self.has_turn = False  # for a piece of work that is under way
        self._working = asyncio.Lock()
        self._giving_way: asyncio.Task[None] | None = None
        self._took: dict[str, float] = {}  # seconds, by kind of work

    @property
    def descriptors(self) -> tuple[int, ...]:
        """Of the devices' locks, which a trainer inherits."""
        return tuple(ticket.descriptor for ticket in self._tickets if ticket.descriptor is not None)

    @property
    def is_at_work(self) -> bool:
        """Whether the devices are used, or waited for, now."""
        return self._working.locked()

    @property
    def is_free(self) -> bool:
        """Whether nobody else has or wants the devices: this worker may use them for what no one waits for."""
        if self._tickets:
            return not self._are_wanted()
        queues = [device.queue for device in self._devices or ()]
        return not any(queue.holder() or queue.waiting() for queue in queues)

    @asynccontextmanager
    async def acquire(
        self, wish: DeviceRequest, on_wait: OnWait, free: Callable[[], Awaitable[None]]
    ) -> AsyncIterator[None]:
        """The devices for one piece of work, as soon as it is this worker's turn.

        `free` empties their memory. It is called at the end of the work, or later, as soon as somebody else waits.
        """
        async with self._working:
            await self._take(wish, on_wait)
            began, self.has_turn = monotonic(), True
            try:
                yield
                self._took[wish.kind] = monotonic() - began
            finally:
                self.has_turn = False
                if self._are_wanted() and wish.kind != LOAD:
                    await self._pass_on(free)
                elif self._tickets and self._giving_way is None:
                    self._giving_way = asyncio.create_task(self._give_way(free))

    one = acquire  # the name in release 0.3.0

    def read(self) -> list[Reading]:
        """Who has the devices, for the site's own Prometheus; asked from another thread."""
        return readings_of(self._devices, _name_of(self._config)) if self._devices and self._config else []

    def give_back(self) -> None:
        """Ends the turn, if there is one; the memory is free by now."""
        if self.descriptors:
            log.info(f"gives the {self._devices[0].kind if self._devices else 'device'} back")
        for ticket in self._tickets:
            ticket.give_back()
        self._tickets = []
        giving_way, self._giving_way = self._giving_way, None
        if giving_way is not None and giving_way is not asyncio.current_task():
            giving_way.cancel()

    async def _take(self, wish: DeviceRequest, on_wait: OnWait) -> None:
        if self._tickets or self._config is None:
            return
        if self._devices is None:
            self._devices = await devices_of(self._config)
        now = monotonic()
        claim = Claim(
            worker=_name_of(self._config),
            federation=plain(wish.federation, _LONGEST_NAME),
            pid=os.getpid(),
            since=now,
            deadline_at=now + wish.seconds_left if wish.seconds_left else 0.0,
            needs_seconds=self._took.get(wish.kind, 0.0),
        )
        try:
            for device in self._devices:
                self._tickets.append(Ticket(device.queue, claim))
                await _until_called(device, self._tickets[-1], on_wait)
        except OSError as error:
            self.give_back()
            self._devices = ()
            log.warning("no turns are taken; turns.folder names another place to meet", why=str(error))
        except BaseException:
            self.give_back()
            raise

    async def _give_way(self, free: Callable[[], Awaitable[None]]) -> None:
        """While there is nothing to do."""
        await asyncio.sleep(JOIN_SECONDS)
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            if self._are_wanted() and not self._working.locked():
                async with self._working:
                    await self._pass_on(free)
                return

    async def _pass_on(self, free: Callable[[], Awaitable[None]]) -> None:
        await free()
        self.give_back()

    def _are_wanted(self) -> bool:
        return bool(self._tickets) and any(device.queue.waiting() for device in self._devices or ())


def _name_of(config: WorkerConfig) -> str:
    return str(config.state_dir.absolute())


async def _until_called(device: Device, ticket: Ticket, on_wait: OnWait) -> None:
    began, is_told = monotonic(), False
    while not ticket.is_called(monotonic()):
        if not is_told:
            is_told, holder = True, device.queue.holder()
            has_it = {} if holder is None else {"federation_there": holder.federation, "worker_there": holder.worker}
            log.info(f"waiting for the {device.kind}", device=device.name, **has_it)
        on_wait(device.kind, monotonic() - began)
        await asyncio.sleep(LOOK_SECONDS)
    if is_told:
        log.info(f"has the {device.kind}", device=device.name, waited_seconds=round(monotonic() - began, 1))


def readings_of(devices: Sequence[Device], worker: str) -> list[Reading]:
    """As it stands; `worker` is the one that tells it, by its state folder."""
    now, waiting_seconds = monotonic(), 0.0
    held: dict[tuple[str, ...], float] = {}
    queues: dict[tuple[str, ...], float] = {}
    for device in devices:
        holder, waiting = device.queue.holder(), device.queue.waiting()
        queues[device.name,] = len(waiting)
        if holder is not None:
            held[device.name, holder.federation] = now - holder.since
        waiting_seconds = max([waiting_seconds, *(now - claim.since for claim in waiting if claim.worker == worker)])
    return [
        Reading(
            "raflora_device_held_seconds",
            "For how long this federation's worker has had the device.",
            held,
            ("device", "federation"),
        ),
        Reading("raflora_device_waiting", "Workers that wait for their turn on the device.", queues, ("device",)),
        gauge("raflora_worker_waiting_seconds", "Of this worker, for its turn; 0: it does not wait.", waiting_seconds),
    ]
