"""An executor with one thread per concurrent run, in which all runs share a pool of trainers.

It sends the runner the same events as run_processes.py, where each process executes a whole run. Only this process
writes journals and adapters, so no state is lost when a trainer dies.
"""

import queue
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import TracebackType
from typing import Protocol, Self

import threadpoolctl

from raflora.simulation.data.feature_files import EncodingCallback
from raflora.simulation.engine.run import RunResources, execute_run
from raflora.simulation.executors.inputs import Input, inputs_of
from raflora.simulation.executors.pool import Backend, Job, NodeView, Pool
from raflora.simulation.executors.resources import ExperimentPaths, describe_error, resource_key
from raflora.simulation.executors.run_processes import (
    POLL_SECONDS,
    EncodingProgress,
    Event,
    Prepare,
    Ready,
    Request,
    RequestFailed,
)
from raflora.simulation.executors.trainer import Load, Loaded
from raflora.simulation.executors.work import PooledWork
from raflora.simulation.results import RunRow
from raflora.simulation.schedule import RunPlan

SCAN_SECONDS = 2.0  # interval between scans for new devices
REPORT_SECONDS = 0.25  # interval between trainer status reports; small clients produce hundreds of events per second
END_SECONDS = 30.0  # how long each run's thread may take to finish its current step at shutdown


class Observer(Protocol):
    """A receiver of the trainer pool's status reports."""

    def staffed(self, nodes: Mapping[str, NodeView]) -> None:
        """Report the trainers on each node. Called repeatedly."""

    def warned(self, sentence: str) -> None:
        """Report a lost trainer and its consequence, or a problem that may soon stop the experiment."""


@dataclass(eq=False)
class RunThread:
    """A thread that executes one run at a time, or has a trainer prepare the model and data."""

    executor: "ThreadExecutor"
    order: Request | None = None

    def give(self, order: Request) -> None:
        """Start the next request. The previous one must have finished."""
        assert self.order is None, "one request at a time"  # noqa: S101
        self.order = order
        self.executor.begin(self, order)


@dataclass
class ThreadExecutor:
    """An executor with as many concurrent runs as there are trainers. Leaving its context stops all of them."""

    place: ExperimentPaths
    backend: Backend
    observer: Observer
    members: list[RunThread] = field(default_factory=list)

    def __enter__(self) -> Self:
        # Floating-point results can depend on the number of threads, and each run already has its own thread.
        self._one_thread = threadpoolctl.threadpool_limits(1)
        self._events: queue.SimpleQueue[tuple[RunThread, Request, Event]] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._loaded: dict[str, tuple[tuple[Input, ...], Loaded]] = {}  # by resource key
        self._pool = Pool(self.backend)
        self._size = 1
        self._last_scan = 0.0
        self._last_report = 0.0
        self._poll_pool()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._pool.close()
        for thread in self._threads:
            thread.join(END_SECONDS)
        self._one_thread.restore_original_limits()

    def idle(self) -> RunThread | None:
        """Return a thread that can take a request, or None if there is already one busy thread per trainer."""
        for member in self.members:
            if member.order is None:
                return member
        if len(self.members) < self._size:
            self.members.append(RunThread(self))
            return self.members[-1]
        return None

    def news(self) -> Iterator[tuple[Request, Event]]:
        """Yield the next event with its request, if one arrives within a short wait."""
        self._poll_pool()
        try:
            member, order, event = self._events.get(timeout=POLL_SECONDS)
        except queue.Empty:
            return
        if isinstance(event, Ready | RunRow | RequestFailed):
            member.order = None
        yield order, event

    def begin(self, player: RunThread, order: Request) -> None:
        """Execute a request in a new thread."""
        thread = threading.Thread(target=self._execute, args=(player, order), daemon=True, name="run")
        self._threads = [each for each in self._threads if each.is_alive()] + [thread]
        thread.start()

    def _poll_pool(self) -> None:
        if self._pool.has_lost or time.monotonic() - self._last_scan > SCAN_SECONDS:
            if trouble := self.backend.trouble():  # before the device scan, which may never return
                self.observer.warned(trouble)
            self._size = max(1, self._pool.look())
            self._last_scan = time.monotonic()
        if time.monotonic() - self._last_report > REPORT_SECONDS:
            self.observer.staffed(self._pool.nodes())
            self._last_report = time.monotonic()
        while not self._pool.complaints.empty():
            self.observer.warned(f"{self._pool.complaints.get()}; other trainers take over")

    def _execute(self, slot: RunThread, order: Request) -> None:
        try:
            event: Event = self._prepare(slot, order) if isinstance(order, Prepare) else self._execute_run(slot, order)
        except Exception as error:  # a bug in one run must not affect the others
            event = RequestFailed(describe_error(error))
        self._events.put((slot, order, event))

    def _prepare(self, slot: RunThread, order: Prepare) -> Ready:
        inputs = inputs_of(order.experiment, self.place.experiment_folder) if self.backend.is_far else ()
        load = Load(order.experiment, inputs)
        encoded: EncodingCallback = lambda done, total: self._events.put((slot, order, EncodingProgress(done, total)))  # noqa: E731
        self._loaded[load.material] = inputs, self._pool.submit(Job(load, load, encoded=encoded)).result()
        return Ready()

    def _execute_run(self, slot: RunThread, plan: RunPlan) -> RunRow:
        inputs, loaded = self._loaded[resource_key(plan.experiment)]
        load = Load(plan.experiment, inputs)
        material = RunResources(
            model=loaded.model,
            target_modules=loaded.target_modules,
            modules_to_save=loaded.modules_to_save,
            train_labels=loaded.train_labels,
            train_groups=loaded.train_groups,
            contents=loaded.contents,
            work=lambda _: PooledWork(self._pool, load, loaded),
        )
        return execute_run(plan, material, self.place.of_run(plan), lambda news: self._events.put((slot, plan, news)))
