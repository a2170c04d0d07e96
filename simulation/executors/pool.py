"""A queue of orders before several trainers: whoever is free takes the next one, and who dies has it given to another.

One thread a trainer waits for its answers. Who trains changes no answer, so nothing here decides what is computed.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, Protocol

from raflora.common.errors import RafloraError
from raflora.common.version import software_version
from raflora.simulation.clients.local_work import BaseChange
from raflora.simulation.data.feature_files import Told
from raflora.simulation.executors.inputs import Missing
from raflora.simulation.executors.materials import sentence_of
from raflora.simulation.executors.trainer import Hello, LayDown, Load, Loaded, Order, OrderRefused, PutBase

MAX_DEATHS = 3  # of trainers over one order, which is then to blame itself
MAX_FALSE_STARTS = 3  # of trainers on one device, which is then left alone
NOBODY_SECONDS = 600.0  # that orders wait for the first trainer, or for another when all are gone
END_SECONDS = 10.0  # that a thread gets to see that its trainer has ended


class TrainerLost(RafloraError):
    """A trainer answers no more."""

    reason = "trainer_gone"


class TrainerMismatch(TrainerLost):
    """A trainer would compute something else than the others."""


@dataclass(frozen=True, order=True)
class Device:
    """What one trainer has for itself."""

    address: str  # of the machine, as its fleet knows it
    number: int  # on that machine
    kind: str  # "core" or "GPU"
    node: str = field(compare=False)  # the machine, as people call it


class RemoteTrainer(Protocol):
    """A trainer's near end."""

    def ask(self, order: Order, encoded: Told = lambda *_: None) -> Any:
        """Its answer, however long it takes; `encoded` may hear of records meanwhile. Raises TrainerGone."""
        ...

    def end(self) -> None:
        """Ends it at once; who waits for an answer is told that it has gone."""
        ...


class Backend(Protocol):
    """Where trainers come from."""

    @property
    def is_far(self) -> bool:
        """Whether some may be on machines that have not this one's files."""
        ...

    def devices(self) -> Sequence[Device]:
        """That there are now."""
        ...

    def trouble(self) -> str:
        """What may soon end this process, and what to do then; empty: nothing."""
        ...

    def start(self, device: Device) -> RemoteTrainer:
        """A new trainer there, which may still have to load itself."""
        ...

    def close(self) -> None:
        """Nobody is needed any more."""
        ...


@dataclass(eq=False)
class Job:
    """An order with what it takes for granted."""

    load: Load
    order: Order
    base: BaseChange = field(default_factory=dict)
    encoded: Told = lambda *_: None  # told of records that are encoded for it
    answer: Future[Any] = field(default_factory=Future)
    deaths: int = 0


@dataclass(eq=False)
class _Seat:
    """A trainer on its device, with what it has loaded."""

    device: Device
    trainer: RemoteTrainer
    material: str = ""
    rank: int = 0
    base: BaseChange | None = None  # None: whatever it was before
    is_ready: bool = False
    job: Job | None = None


@dataclass(frozen=True)
class NodeView:
    """One machine of those that train."""

    devices: int
    kind: str
    busy: int


class Pool:
    """All trainers of a fleet."""

    def __init__(self, fleet: Backend) -> None:
        self._fleet = fleet
        self._jobs: deque[Job] = deque()
        self._changed = threading.Condition()
        self._seats: dict[Device, _Seat] = {}
        self._threads: list[threading.Thread] = []
        self._false_starts: Counter[Device] = Counter()
        self._complaint = ""  # the last one of a device that has none to offer
        self._known: dict[str, Loaded] = {}  # by material, as the first trainer has it
        self.complaints: SimpleQueue[str] = SimpleQueue()  # why trainers have gone, for people
        self._seen = time.monotonic()  # when somebody was last ready
        self._is_closed = False
        self.has_lost = False  # somebody since the last look

    @property
    def is_far(self) -> bool:
        """See Fleet."""
        return self._fleet.is_far

    @property
    def size(self) -> int:
        """How many trainers there are; at least 1, who may still have to come."""
        return max(1, len(self._seats_now()))

    def submit(self, job: Job, *, is_urgent: bool = False) -> Future[Any]:
        """Its answer will be there; an error that the order came to is raised there. An urgent job is the next one."""
        with self._changed:
            if self._is_closed:
                raise TrainerLost("the trainers were sent home")
            (self._jobs.appendleft if is_urgent else self._jobs.append)(job)
            self._changed.notify()
        return job.answer

    def look(self) -> int:
        """Takes on a trainer for every device that has none, and says how many there are. Call it now and then."""
        self.has_lost = False
        taken = {seat.device for seat in self._seats_now()}
        for device in self._fleet.devices():
            if device not in taken and self._false_starts[device] < MAX_FALSE_STARTS:
                seat = _Seat(device, self._fleet.start(device))
                with self._changed:
                    self._seats[device] = seat
                thread = threading.Thread(target=self._serve, args=(seat,), daemon=True, name=f"trainer {device}")
                self._threads.append(thread)
                thread.start()
        seats = self._seats_now()
        if any(seat.is_ready for seat in seats):
            self._seen = time.monotonic()
        elif (not seats and self._complaint) or time.monotonic() - self._seen > NOBODY_SECONDS:
            why = self._complaint or f"no device was free for {NOBODY_SECONDS:.0f} s"
            self._give_up(OrderRefused(f"nobody can train: {why}"))
        return len(seats)

    def nodes(self) -> Mapping[str, NodeView]:
        """Who is ready, by machine."""
        views: dict[str, NodeView] = {}
        for seat in sorted(self._seats_now(), key=lambda seat: seat.device):
            if seat.is_ready:
                view = views.get(seat.device.node, NodeView(0, seat.device.kind, 0))
                views[seat.device.node] = NodeView(view.devices + 1, view.kind, view.busy + (seat.job is not None))
        return views

    def close(self) -> None:
        """Ends every trainer; whoever still waits for an answer gets an error."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        error = TrainerLost("the trainers were sent home")
        for seat in self._seats_now():
            if (job := seat.job) is not None:
                _answer(job, error)
            seat.trainer.end()
        self._give_up(error)
        for thread in self._threads:
            thread.join(END_SECONDS)
        self._fleet.close()

    def _seats_now(self) -> list[_Seat]:
        with self._changed:
            return list(self._seats.values())

    def _give_up(self, error: RafloraError) -> None:
        with self._changed:
            jobs = list(self._jobs)
            self._jobs.clear()
        for job in jobs:
            _answer(job, error)

    # ------------------------------------------------------------ in a trainer's thread

    def _serve(self, seat: _Seat) -> None:
        try:
            version = seat.trainer.ask(Hello())
            if version != software_version():
                raise TrainerLost(f"has raflora {version}, and this machine {software_version()}")
            seat.is_ready = True
            while (job := self._next(seat)) is not None:
                try:
                    answer = _asked(seat, job, self._known)
                except TrainerLost:
                    raise
                except Exception as error:  # what cannot be sent at all must not cost the trainer
                    answer = OrderRefused(sentence_of(error))
                seat.job = None
                _answer(job, answer)
        except TrainerLost as error:
            self._gone(seat, error)
        finally:
            seat.trainer.end()
            with self._changed:
                del self._seats[seat.device]
                self.has_lost = self.has_lost or seat.is_ready

    def _next(self, seat: _Seat) -> Job | None:
        """Waits for something to do; None when there will be nothing more."""
        with self._changed:
            self._changed.wait_for(lambda: self._jobs or self._is_closed)
            seat.job = None if self._is_closed else self._jobs.popleft()
            return seat.job

    def _gone(self, seat: _Seat, error: TrainerLost) -> None:
        """Gives what it was doing to another; a device that is of no use is left alone after a while."""
        if self._is_closed:
            return
        job, complaint = seat.job, f"{seat.device.node}: {error}"
        self.complaints.put(complaint)
        if isinstance(error, TrainerMismatch) or not seat.is_ready:
            self._false_starts[seat.device] += MAX_FALSE_STARTS if seat.is_ready else 1
            self._complaint = complaint
        elif job is not None:
            job.deaths += 1
        if job is not None and job.deaths >= MAX_DEATHS:
            _answer(job, OrderRefused(f"{job.deaths} trainers died over it, the last on {complaint}"))
        elif job is not None:
            with self._changed:
                self._jobs.appendleft(job)
                self._changed.notify()


def _asked(seat: _Seat, job: Job, known: dict[str, Loaded]) -> Any:
    """The answer to an order, after what it takes for granted. Raises TrainerGone."""
    if job.answer.cancelled():
        return None
    load = job.load
    if job.order is load or seat.material != load.material or seat.rank < load.rank:
        loaded = _loaded(seat.trainer, load, job.encoded)
        if isinstance(loaded, Exception):
            return loaded
        first = known.setdefault(load.material, loaded)
        if (loaded.contents, loaded.base_model_digest) != (first.contents, first.base_model_digest):
            raise TrainerMismatch(
                "has another base model than the first trainer, other data or other versions of libraries"
            )
        seat.material, seat.rank, seat.base = load.material, load.rank, None
        if job.order is load:
            return loaded
    if seat.base is None or (seat.base is not job.base and (seat.base or job.base)):
        refused = seat.trainer.ask(PutBase(job.base))
        if isinstance(refused, Exception):
            return refused
        seat.base = job.base
    return seat.trainer.ask(job.order)


def _loaded(trainer: RemoteTrainer, load: Load, encoded: Told) -> Any:
    """Loaded or an error, after the trainer was sent the files that it lacks."""
    loaded = trainer.ask(load, encoded)
    if not isinstance(loaded, Missing):
        return loaded
    for each in loaded.inputs:
        for name in each.files:
            refused = trainer.ask(LayDown(each, {name: (each.root / name).read_bytes()}))
            if isinstance(refused, Exception):
                return refused
    loaded = trainer.ask(load, encoded)
    if isinstance(loaded, Missing):
        changed = loaded.inputs[0]
        path = changed.root / changed.name
        return OrderRefused(f"{changed.setting}: {path} has changed since the start; give the same command again")
    return loaded


def _answer(job: Job, answer: Any) -> None:
    with suppress(InvalidStateError):  # nobody waits for it any more
        if isinstance(answer, Exception):
            job.answer.set_exception(answer)
        else:
            job.answer.set_result(answer)
