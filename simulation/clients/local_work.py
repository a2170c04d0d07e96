"""The interface through which a simulated federation trains and evaluates its clients.

The state machine, slicing and aggregation do not depend on the implementation; the main one is in torch_work.py. This
module does not import torch.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.drift import Drift
from raflora.common.lora.head_statistics import MIN_CLASS_RECORDS, HeadStatistics, OutputLayer
from raflora.common.lora.remainder import NO_REMAINDER, Remainder
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.privacy.queries import SumRequest
from raflora.common.recipe.cursor import RoundBlocks
from raflora.common.reports.knowledge import Knowledge
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.simulation.data.partition import Indices
from raflora.simulation.data.population import SimulatedClient
from raflora.worker.trainer_protocol import Privacy

BaseChange = Mapping[str, NDArray[np.float64]]  # by module: the delta added to the frozen weight, [out, in]


@dataclass(frozen=True)
class LocalTask:
    """One client's training task in a round."""

    client: SimulatedClient
    adapter: Adapter  # the client's rank slice
    scaling: float
    plan: TrainingPlan
    method: MethodOptions  # for methods that affect local training
    remainder: Remainder = field(default_factory=dict)  # the frozen directions above the slice, if downloaded
    extra_core_rank: int = 0  # the rank of the core matrix trained alongside the slice; 0: no core matrix
    privacy: Privacy | None = None  # None: without differential privacy
    decays: bool = False  # the learning rate decays to zero within the task, as in local fine-tuning
    drift: Drift = field(default_factory=dict)  # for the core matrices, if the client trained in the round before
    checkpoint_steps: tuple[int, ...] = ()  # the steps after which a copy of the adapter is kept
    blocks: RoundBlocks | None = None  # of a client that continues where it stopped
    uses_flashcards: bool = False  # as in a federation that counts facts


@dataclass(frozen=True)
class StatisticsTask:
    """One client's task in the exchange of head statistics."""

    client: SimulatedClient
    adapter: Adapter  # the client's rank slice, of which only the head is used
    layer: OutputLayer
    min_records: int = MIN_CLASS_RECORDS  # a class with fewer records is left out


@dataclass(frozen=True)
class SumTask:
    """One client's task in a private federation."""

    client: SimulatedClient
    adapter: Adapter  # the core matrices and the head
    scaling: float
    request: SumRequest


@dataclass(frozen=True)
class LocalUpdate:
    """The result of a client's local training."""

    adapter: Adapter
    train_loss: float
    metrics: Mapping[str, float] = field(default_factory=dict)
    seconds: float = 0.0
    checkpoints: tuple[Adapter, ...] = ()  # one for each of the task's checkpoint_steps


@dataclass(frozen=True)
class EvaluationSet:
    """A set of held-out examples, or the training examples whose facts are asked."""

    split: Literal["validation", "test", "facts"]
    indices: Indices | None = None  # into the training data; None: the whole test set


@dataclass(frozen=True)
class LocalEvaluation:
    """An adapter's metrics on an evaluation set."""

    accuracy: float  # or its substitute: entity-level F1 for NER, exact match for language models
    loss: float
    num_examples: int
    tempered_losses: tuple[float, ...] = ()  # for a classifier (common/reports/calibration.py)
    metrics: Mapping[str, float] = field(default_factory=dict, kw_only=True)  # all that a worker would report
    knowledge: Knowledge = field(default_factory=Knowledge, kw_only=True)  # all that the split "facts" gives


@dataclass(frozen=True)
class ExampleScores:
    """An adapter's per-example scores."""

    outcomes: NDArray[np.float64]  # from 0 to 1, in the order of the examples
    num_classes: int | None  # the number of classes among the examples; None if the task has no classes
    losses: tuple[float, ...] = ()  # of a language model; their mean is the loss per token


class LocalWork(Protocol):
    """A frozen base model on which any client's adapter can be trained. Not thread-safe."""

    @property
    def spec(self) -> AdapterSpec:
        """The adapted modules and their shapes."""

    @property
    def base_model_digest(self) -> str:
        """The digest of the base model's weights."""

    def train(self, task: LocalTask) -> LocalUpdate:
        """Train the client's slice on its examples; the same task gives the same bytes. Raises Diverged."""

    def evaluate(
        self, adapter: Adapter, examples: EvaluationSet, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> LocalEvaluation:
        """Evaluate an adapter. Raises Diverged."""

    def judge(
        self, adapter: Adapter, examples: Indices, *, scaling: float, remainder: Remainder = NO_REMAINDER
    ) -> ExampleScores:
        """Score an adapter on each of these examples of the training data. Raises Diverged."""

    def put_base(self, change: BaseChange) -> None:
        """Set the frozen weights to the original weights plus `change`. An empty change restores them exactly."""


@runtime_checkable
class StatisticsWork(LocalWork, Protocol):
    """A LocalWork that can collect the statistics for a closed-form head."""

    def collect(self, task: StatisticsTask) -> HeadStatistics:
        """Return the client's head statistics."""


@runtime_checkable
class SumWork(LocalWork, Protocol):
    """A LocalWork that can take part in a private federation."""

    def clipped_sum(self, task: SumTask) -> NDArray[np.float64]:
        """Return the exact values of the client's noised sum."""


@runtime_checkable
class ParallelWork(LocalWork, Protocol):
    """A LocalWork that can train several clients in parallel."""

    def expect(self, tasks: Sequence[LocalTask | SumTask]) -> None:
        """Announce the tasks that `train` or `clipped_sum` will get, in this order, unless the round is aborted."""

    def run[Given, Result](self, function: Callable[[Given], Result], each: Sequence[Given], /) -> Iterable[Result]:
        """Map a function in parallel, using the trainers, which are idle while a round is aggregated."""
