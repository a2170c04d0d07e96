"""What a simulated federation asks of whoever trains and evaluates for all of its clients, one after the other.

The state machine, the slices and the aggregation do not know what stands behind it: torch_work.py is the real one.
Nothing here imports torch.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol, TypeVar, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.remainder import NO_REMAINDER, Remainder
from raflora.common.lora.training_plan import TrainingPlan
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.simulation.data.partition import Indices
from raflora.simulation.data.population import SimulatedClient
from raflora.worker.trainer_protocol import Privacy

Given = TypeVar("Given")
Result = TypeVar("Result")
BaseChange = Mapping[str, NDArray[np.float64]]  # by module: what is added to the frozen weight, [out, in]


class WorkDiverged(RafloraError):
    """Training or evaluating came to a number that is not finite; a smaller learning rate may help."""

    reason = "diverged"


@dataclass(frozen=True)
class LocalTask:
    """One client's part of a round."""

    client: SimulatedClient
    adapter: Adapter  # the slice that it was handed
    scaling: float
    plan: TrainingPlan
    method: MethodOptions  # for what a method asks of the training itself
    remainder: Remainder = field(default_factory=dict)  # the frozen directions above it, where it was handed them
    core_beside: int = 0  # the rank of the core that is trained beside the slice; 0: none is
    privacy: Privacy | None = None  # None: without differential privacy
    decays: bool = False  # the learning rate sinks to nothing within the task, as in steps at home


@dataclass(frozen=True)
class LocalUpdate:
    """What a client sends back."""

    adapter: Adapter
    train_loss: float
    metrics: Mapping[str, float] = field(default_factory=dict)
    seconds: float = 0.0


@dataclass(frozen=True)
class EvaluationSet:
    """Examples that nobody trains on."""

    split: Literal["validation", "test"]
    indices: Indices | None = None  # of the training data (validation); None: the whole test set


@dataclass(frozen=True)
class LocalEvaluation:
    """How an adapter does on an evaluation set."""

    accuracy: float  # or what stands for it: F1 of entities, exact match of a language model
    loss: float
    num_examples: int


@dataclass(frozen=True)
class Judged:
    """How an adapter does on one example after the other."""

    outcomes: NDArray[np.float64]  # from 0 to 1, in the order of the examples
    num_classes: int | None  # that occur among them; None: there are no classes


class LocalWork(Protocol):
    """One frozen base model that trains any client's adapter. Not to be used from two threads."""

    @property
    def spec(self) -> AdapterSpec:
        """What is adapted."""
        ...

    @property
    def base_model_digest(self) -> str:
        """Which weights."""
        ...

    def train(self, task: LocalTask) -> LocalUpdate:
        """Trains the client's slice on its examples; the same task gives the same bytes. Raises WorkDiverged."""
        ...

    def evaluate(
        self, adapter: Adapter, examples: EvaluationSet, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> LocalEvaluation:
        """Evaluates an adapter. Raises WorkDiverged."""
        ...

    def judge(
        self, adapter: Adapter, examples: Indices, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> Judged:
        """How right an adapter is on each of these examples of the training data. Raises WorkDiverged."""
        ...

    def put_base(self, change: BaseChange) -> None:
        """Makes the frozen weights the original ones plus this; without any change exactly the original ones."""
        ...


@runtime_checkable
class WorksAhead(LocalWork, Protocol):
    """One that can train several clients at a time."""

    def expect(self, tasks: Sequence[LocalTask]) -> None:
        """These will be asked for with `train`, in this order, unless the round is given up."""
        ...

    def run(self, function: Callable[[Given], Result], each: Sequence[Given], /) -> Iterable[Result]:
        """What map does; those who train have nothing else to do while a round is merged."""
        ...
