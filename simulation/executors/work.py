"""The local work of a run whose clients are trained by whoever is free; see LocalWork."""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import Any

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.remainder import NO_REMAINDER, Remainder
from raflora.simulation.clients.local_work import (
    BaseChange,
    EvaluationSet,
    Given,
    Judged,
    LocalEvaluation,
    LocalTask,
    LocalUpdate,
    Result,
)
from raflora.simulation.data.partition import Indices
from raflora.simulation.executors.pool import Job, Pool
from raflora.simulation.executors.trainer import Evaluate, Judge, Load, Loaded, Order, Run


class SpreadWork:
    """See LocalWork. Knows nothing of the model but its shapes."""

    def __init__(self, pool: Pool, load: Load, loaded: Loaded) -> None:
        self.spec = loaded.spec
        self.base_model_digest = loaded.base_model_digest
        self._pool = pool
        self._load = load
        self._base: BaseChange = {}
        self._begun: dict[int, tuple[LocalTask, Future[Any]]] = {}  # by the task's identity

    def expect(self, tasks: Sequence[LocalTask]) -> None:
        """Begins with all of them; what was expected before and never asked for is not wanted any more."""
        for _, answer in self._begun.values():
            answer.cancel()
        self._begun = {id(task): (task, self._ask(task)) for task in tasks}

    def train(self, task: LocalTask) -> LocalUpdate:
        """See LocalWork."""
        _, answer = self._begun.pop(id(task), (task, None))
        update: LocalUpdate = (answer or self._ask(task)).result()
        return update

    def run(self, function: Callable[[Given], Result], each: Sequence[Given], /) -> Iterable[Result]:
        """See WorksAhead. Where some trainers are on other machines, to send all updates there would take longer."""
        size = min(self._pool.size, len(each))
        if self._pool.is_far or size < 2:  # then it is as soon done here
            return map(function, each)
        try:
            parts = [self._ask(Run(function, each[first::size]), is_urgent=True) for first in range(size)]
            results = [part.result() for part in parts]
        except RafloraError:  # nobody is left, or it cannot be done: then it fails here as it does without them
            return map(function, each)
        return [results[number % size][number // size] for number in range(len(each))]

    def evaluate(
        self, adapter: Adapter, examples: EvaluationSet, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> LocalEvaluation:
        """See LocalWork."""
        found: LocalEvaluation = self._ask(Evaluate(adapter, examples, scaling, dict(remainder))).result()
        return found

    def judge(
        self, adapter: Adapter, examples: Indices, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> Judged:
        """See LocalWork."""
        judged: Judged = self._ask(Judge(adapter, examples, scaling, dict(remainder))).result()
        return judged

    def put_base(self, change: BaseChange) -> None:
        """See LocalWork. Each trainer hears of it with its next order."""
        self._base = change

    def _ask(self, order: Order, *, is_urgent: bool = False) -> Future[Any]:
        return self._pool.submit(Job(self._load, order, self._base), is_urgent=is_urgent)
