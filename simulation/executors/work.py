"""Local training and evaluation for one run, delegated to a pool of trainers."""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from operator import methodcaller
from typing import Any

from raflora.common.errors import RafloraError
from raflora.common.lora.remainder import NO_REMAINDER, Remainder
from raflora.simulation.clients.local_work import (
    BaseChange,
    Given,
    LocalTask,
    Result,
    SketchTask,
    StatisticsTask,
    SumTask,
)
from raflora.simulation.executors.pool import Job, Pool
from raflora.simulation.executors.trainer import CallWork, Load, Loaded, MapFunction, TrainerRequest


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
        return self._call("collect", task)

    def sketch(self, task: SketchTask) -> Any:
        """See SketchWork."""
        return self._call("sketch", task)

    def run(self, function: Callable[[Given], Result], each: Sequence[Given], /) -> Iterable[Result]:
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
        return self._call("evaluate", *given, scaling=scaling, remainder=dict(remainder))

    def judge(self, *given: Any, scaling: float, remainder: Remainder = NO_REMAINDER) -> Any:
        """See LocalWork."""
        return self._call("judge", *given, scaling=scaling, remainder=dict(remainder))

    def put_base(self, change: BaseChange) -> None:
        """Set the base model change, which each trainer receives with its next request."""
        self._base = change

    def _call(self, method: str, *given: Any, **named: Any) -> Any:
        return self._submit(CallWork(methodcaller(method, *given, **named))).result()

    def _submit(self, order: TrainerRequest, *, is_urgent: bool = False) -> Future[Any]:
        return self._pool.submit(Job(self._load, order, self._base), is_urgent=is_urgent)
