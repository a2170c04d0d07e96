"""An executor with one thread per concurrent run, in which all runs share a pool of trainers.

It sends the runner the same events as run_processes.py, where each process executes a whole run. Only this process
writes journals and adapters, so no state is lost when a trainer dies.
"""

import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from operator import methodcaller
from typing import Any, Protocol, Self

import threadpoolctl

from raflora.common.errors import RafloraError
from raflora.common.lora.remainder import NO_REMAINDER, Remainder
from raflora.simulation.clients.local_work import BaseChange, LocalTask, StatisticsTask, SumTask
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
from raflora.simulation.executors.trainer import CallWork, Load, Loaded, MapFunction, TrainerRequest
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


@dataclass
class ThreadExecutor:
    """An executor with as many concurrent runs as there are trainers. Leaving its context stops all of them."""

    place: ExperimentPaths
    backend: Backend
    observer: Observer

    def __enter__(self) -> Self:
        # Floating-point results can depend on the number of threads, and each run already has its own thread.
        self._one_thread = threadpoolctl.threadpool_limits(1)
        self._events: queue.SimpleQueue[tuple[Request, Event]] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._loaded: dict[str, tuple[tuple[Input, ...], Loaded]] = {}  # by resource key
        self._pool = Pool(self.backend)
        self._size = 1
        self._busy = 0  # requests whose last event `news` has not yielded yet
        self._last_scan = 0.0
        self._last_report = 0.0
        self._poll_pool()
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.close()
        for thread in self._threads:
            thread.join(END_SECONDS)
        self._one_thread.restore_original_limits()

    def idle(self) -> Self | None:
        """Return what takes the next request, or None if there is already one busy thread per trainer."""
        return self if self._busy < self._size else None

    def news(self) -> Iterator[tuple[Request, Event]]:
        """Yield the next event with its request, if one arrives within a short wait."""
        self._poll_pool()
        try:
            order, event = self._events.get(timeout=POLL_SECONDS)
        except queue.Empty:
            return
        if isinstance(event, Ready | RunRow | RequestFailed):
            self._busy -= 1
        yield order, event

    def give(self, order: Request) -> None:
        """Execute a request in a new thread."""
        self._busy += 1
        thread = threading.Thread(target=self._execute, args=(order,), daemon=True, name="run")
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

    def _execute(self, order: Request) -> None:
        try:
            event: Event = self._prepare(order) if isinstance(order, Prepare) else self._execute_run(order)
        except Exception as error:  # a bug in one run must not affect the others
            event = RequestFailed(describe_error(error))
        self._events.put((order, event))

    def _prepare(self, order: Prepare) -> Ready:
        inputs = inputs_of(order.experiment, self.place.experiment_folder) if self.backend.is_far else ()
        load = Load(order.experiment, inputs)
        encoded: EncodingCallback = lambda done, total: self._events.put((order, EncodingProgress(done, total)))  # noqa: E731
        self._loaded[load.material] = inputs, self._pool.submit(Job(load, load, encoded=encoded)).result()
        return Ready()

    def _execute_run(self, plan: RunPlan) -> RunRow:
        inputs, loaded = self._loaded[resource_key(plan.experiment)]
        load = Load(plan.experiment, inputs)
        material = RunResources(**vars(loaded.described), work=lambda _: PooledWork(self._pool, load, loaded))
        return execute_run(plan, material, self.place.of_run(plan), lambda news: self._events.put((plan, news)))


class PooledWork:
    """A LocalWork that submits its jobs to a trainer pool. It holds only the model's shapes, not the model."""

    def __init__(self, pool: Pool, load: Load, loaded: Loaded) -> None:
        self.spec = loaded.spec
        self.base_model_digest = loaded.base_model_digest
        self._pool = pool
        self._load = load
        self._base: BaseChange = {}
        self._submitted: dict[int, tuple[LocalTask | SumTask, Future[Any]]] = {}  # by the task's identity

    def expect(self, tasks: Sequence[LocalTask | SumTask]) -> None:
        """Submit all these tasks, and cancel earlier ones whose results were never requested."""
        for _, answer in self._submitted.values():
            answer.cancel()
        self._submitted = {id(task): (task, self._submit(task)) for task in tasks}

    def train(self, task: LocalTask | SumTask) -> Any:
        """Return the result of a task, which may have been submitted before."""
        _, answer = self._submitted.pop(id(task), (task, None))
        return (answer or self._submit(task)).result()

    clipped_sum = train

    def collect(self, task: StatisticsTask) -> Any:
        """See StatisticsWork."""
        return self._apply(methodcaller("collect", task))

    def _apply(self, function: Callable[[Any], Any], /) -> Any:
        return self._submit(CallWork(function)).result()

    def run[Given, Result](self, function: Callable[[Given], Result], each: Sequence[Given], /) -> Iterable[Result]:
        """Map a function over the trainers, or locally if any may be remote: sending all updates would be slower."""
        size = min(self._pool.size, len(each))
        if self._pool.is_far or size < 2:  # computing locally is at least as fast
            return map(function, each)
        try:
            parts = [self._submit(MapFunction(function, each[first::size]), is_urgent=True) for first in range(size)]
            results = [part.result() for part in parts]
        except RafloraError:  # no trainer is left, or the function failed and will fail here as it does without a pool
            return map(function, each)
        return [results[number % size][number // size] for number in range(len(each))]

    def evaluate(self, *given: Any, scaling: float, remainder: Remainder = NO_REMAINDER) -> Any:
        """See LocalWork."""
        return self._apply(methodcaller("evaluate", *given, scaling=scaling, remainder=dict(remainder)))

    def judge(self, *given: Any, scaling: float, remainder: Remainder = NO_REMAINDER) -> Any:
        """See LocalWork."""
        return self._apply(methodcaller("judge", *given, scaling=scaling, remainder=dict(remainder)))

    def put_base(self, change: BaseChange) -> None:
        """Set the base model change, which each trainer receives with its next request."""
        self._base = change

    def _submit(self, order: TrainerRequest, *, is_urgent: bool = False) -> Future[Any]:
        return self._pool.submit(Job(self._load, order, self._base), is_urgent=is_urgent)
