"""A work queue for trainer processes. If a trainer dies, its job is queued again.

Each trainer has a thread that waits for its responses. A response does not depend on which trainer computes it, so
scheduling never affects the results.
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
from raflora.simulation.data.feature_files import EncodingCallback
from raflora.simulation.executors.inputs import MissingInputs
from raflora.simulation.executors.resources import describe_error
from raflora.simulation.executors.trainer import (
    Hello,
    Load,
    Loaded,
    PutBase,
    StoreFiles,
    TrainerRequest,
    TrainerRequestFailed,
)

MAX_DEATHS = 3  # a job fails after this many trainers have died while executing it
MAX_FAILED_STARTS = 3  # a device is no longer used after this many trainers have failed to start on it
NO_TRAINER_SECONDS = 600.0  # how long jobs wait while no trainer is ready
END_SECONDS = 10.0  # how long a thread may take to notice that its trainer has stopped


class TrainerLost(RafloraError):
    """A trainer no longer responds."""

    reason = "trainer_gone"


class TrainerMismatch(TrainerLost):
    """A trainer would compute different results than the other trainers."""


@dataclass(frozen=True, order=True)
class Device:
    """A CPU core or GPU reserved for one trainer."""

    address: str  # the backend's identifier of the machine
    number: int  # the index on that machine
    kind: str  # "core" or "GPU"
    node: str = field(compare=False)  # the display name of the machine


class RemoteTrainer(Protocol):
    """A handle to a trainer in another process."""

    def ask(self, order: TrainerRequest, encoded: EncodingCallback = lambda *_: None) -> Any:
        """Send a request and wait for the response, reporting progress to `encoded`. Raises TrainerLost."""

    def end(self) -> None:
        """Stop the trainer immediately. A pending `ask` raises TrainerLost."""


class Backend(Protocol):
    """A source of devices and of trainers that run on them."""

    @property
    def is_far(self) -> bool:
        """Whether some trainers may run on machines that lack this machine's files."""

    def devices(self) -> Sequence[Device]:
        """Return the devices that are currently available."""

    def trouble(self) -> str:
        """Return a warning, with advice, about a problem that may soon stop this process; empty if there is none."""

    def start(self, device: Device) -> RemoteTrainer:
        """Start a trainer on the device. It may still be loading when this returns."""

    def close(self) -> None:
        """Release the backend's resources."""


@dataclass(eq=False)
class Job:
    """A trainer request, with the model, data and base model change that it requires."""

    load: Load
    order: TrainerRequest
    base: BaseChange = field(default_factory=dict)
    encoded: EncodingCallback = lambda *_: None  # receives the progress of encoding records for this job
    answer: Future[Any] = field(default_factory=Future)
    deaths: int = 0


@dataclass(eq=False)
class _TrainerSlot:
    """A trainer, its device, and the model and data that it has loaded."""

    device: Device
    trainer: RemoteTrainer
    material: str = ""
    rank: int = 0
    base: BaseChange | None = None  # None: unknown
    is_ready: bool = False
    job: Job | None = None


@dataclass(frozen=True)
class NodeView:
    """The status of one node's trainers."""

    devices: int
    kind: str
    busy: int


class Pool:
    """The trainers of one backend and their job queue."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.is_far = backend.is_far
        self._jobs: deque[Job] = deque()
        self._changed = threading.Condition()
        self._slots: dict[Device, _TrainerSlot] = {}
        self._threads: list[threading.Thread] = []
        self._false_starts: Counter[Device] = Counter()
        self._last_failure = ""  # the latest reason why a device was unusable
        self._known: dict[str, Loaded] = {}  # by resource key, as loaded by the first trainer
        self.complaints: SimpleQueue[str] = SimpleQueue()  # messages for the user about lost trainers
        self._last_ready = time.monotonic()  # when a trainer was last seen ready
        self._is_closed = False
        self.has_lost = False  # whether a trainer was lost since the last call of `look`

    @property
    def size(self) -> int:
        """The number of trainers; at least 1, even if none has started yet."""
        return max(1, len(self._current_slots()))

    def submit(self, job: Job, *, is_urgent: bool = False) -> Future[Any]:
        """Queue a job, at the front if it is urgent, and return a future for its response or error."""
        with self._changed:
            if self._is_closed:
                raise TrainerLost("the trainer pool was shut down")
            (self._jobs.appendleft if is_urgent else self._jobs.append)(job)
            self._changed.notify()
        return job.answer

    def look(self) -> int:
        """Start a trainer on every device that has none, and return the number of trainers. Call it periodically."""
        self.has_lost = False
        taken = {slot.device for slot in self._current_slots()}
        for device in self._backend.devices():
            if device not in taken and self._false_starts[device] < MAX_FAILED_STARTS:
                slot = _TrainerSlot(device, self._backend.start(device))
                with self._changed:
                    self._slots[device] = slot
                thread = threading.Thread(target=self._serve, args=(slot,), daemon=True, name=f"trainer {device}")
                self._threads.append(thread)
                thread.start()
        slots = self._current_slots()
        if any(slot.is_ready for slot in slots):
            self._last_ready = time.monotonic()
        elif (not slots and self._last_failure) or time.monotonic() - self._last_ready > NO_TRAINER_SECONDS:
            why = self._last_failure or f"no device was free for {NO_TRAINER_SECONDS:.0f} s"
            self._fail_queued(TrainerRequestFailed(f"no trainer is available: {why}"))
        return len(slots)

    def nodes(self) -> Mapping[str, NodeView]:
        """Return the status of the ready trainers, by node."""
        views: dict[str, NodeView] = {}
        for slot in sorted(self._current_slots(), key=lambda slot: slot.device):
            if slot.is_ready:
                view = views.get(slot.device.node, NodeView(0, slot.device.kind, 0))
                views[slot.device.node] = NodeView(view.devices + 1, view.kind, view.busy + (slot.job is not None))
        return views

    def close(self) -> None:
        """Stop every trainer and fail all pending jobs."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        error = TrainerLost("the trainer pool was shut down")
        for slot in self._current_slots():
            if (job := slot.job) is not None:
                _resolve(job, error)
            slot.trainer.end()
        self._fail_queued(error)
        for thread in self._threads:
            thread.join(END_SECONDS)
        self._backend.close()

    def _current_slots(self) -> list[_TrainerSlot]:
        with self._changed:
            return list(self._slots.values())

    def _fail_queued(self, error: RafloraError) -> None:
        with self._changed:
            jobs = list(self._jobs)
            self._jobs.clear()
        for job in jobs:
            _resolve(job, error)

    # ------------------------------------------------------------ in a trainer's thread

    def _serve(self, slot: _TrainerSlot) -> None:
        try:
            version = slot.trainer.ask(Hello())
            if version != software_version():
                raise TrainerLost(f"has raflora {version}, but this machine has {software_version()}")
            slot.is_ready = True
            while (job := self._next(slot)) is not None:
                try:
                    answer = _execute_job(slot, job, self._known)
                except TrainerLost:
                    raise
                except Exception as error:  # a request that cannot be sent must not stop the trainer
                    answer = TrainerRequestFailed(describe_error(error))
                slot.job = None
                _resolve(job, answer)
        except TrainerLost as error:
            self._handle_lost(slot, error)
        finally:
            slot.trainer.end()
            with self._changed:
                del self._slots[slot.device]
                self.has_lost = self.has_lost or slot.is_ready

    def _next(self, slot: _TrainerSlot) -> Job | None:
        """Wait for the next job. Return None once the pool is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._jobs or self._is_closed)
            slot.job = None if self._is_closed else self._jobs.popleft()
            return slot.job

    def _handle_lost(self, slot: _TrainerSlot, error: TrainerLost) -> None:
        """Queue a lost trainer's job again, and count the failure against the device or the job."""
        if self._is_closed:
            return
        job = slot.job
        complaint = f"{slot.device.node}: {error}"
        self.complaints.put(complaint)
        if isinstance(error, TrainerMismatch) or not slot.is_ready:
            self._false_starts[slot.device] += MAX_FAILED_STARTS if slot.is_ready else 1
            self._last_failure = complaint
        elif job is not None:
            job.deaths += 1
        if job is not None and job.deaths >= MAX_DEATHS:
            _resolve(job, TrainerRequestFailed(f"{job.deaths} trainers died during this job, the last on {complaint}"))
        elif job is not None:
            with self._changed:
                self._jobs.appendleft(job)
                self._changed.notify()


def _execute_job(slot: _TrainerSlot, job: Job, known: dict[str, Loaded]) -> Any:
    """Load what the job requires, then send its request and return the response. Raises TrainerLost."""
    if job.answer.cancelled():
        return None
    load = job.load
    if job.order is load or slot.material != load.material or slot.rank < load.rank:
        loaded = _load_on_trainer(slot.trainer, load, job.encoded)
        if isinstance(loaded, Exception):
            return loaded
        first = known.setdefault(load.material, loaded)
        if (loaded.described.contents, loaded.base_model_digest) != (first.described.contents, first.base_model_digest):
            raise TrainerMismatch("its base model, data or library versions differ from those of the first trainer")
        slot.material = load.material
        slot.rank = load.rank
        slot.base = None
        if job.order is load:
            return loaded
    if slot.base is None or (slot.base is not job.base and (slot.base or job.base)):
        refused = slot.trainer.ask(PutBase(job.base))
        if isinstance(refused, Exception):
            return refused
        slot.base = job.base
    return slot.trainer.ask(job.order)


def _load_on_trainer(trainer: RemoteTrainer, load: Load, encoded: EncodingCallback) -> Any:
    """Have the trainer load the model and data, sending any files it lacks. Return Loaded or an error."""
    loaded = trainer.ask(load, encoded)
    if not isinstance(loaded, MissingInputs):
        return loaded
    for each in loaded.inputs:
        for name in each.files:
            refused = trainer.ask(StoreFiles(each, {name: (each.root / name).read_bytes()}))
            if isinstance(refused, Exception):
                return refused
    loaded = trainer.ask(load, encoded)
    if isinstance(loaded, MissingInputs):
        changed = loaded.inputs[0]
        path = changed.root / changed.name
        return TrainerRequestFailed(
            f"{changed.setting}: {path} has changed since the start; run the same command again"
        )
    return loaded


def _resolve(job: Job, answer: Any) -> None:
    with suppress(InvalidStateError):  # the future is already canceled or resolved
        if isinstance(answer, Exception):
            job.answer.set_exception(answer)
        else:
            job.answer.set_result(answer)
