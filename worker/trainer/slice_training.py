"""The training of one rank slice, from the downloaded adapter to the update. The worker and the simulation share it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.drift import Drift
from raflora.common.lora.remainder import Remainder
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel, read_update, write_adapter
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training_options import TrainingOptions, WorkOutcome


@dataclass(frozen=True)
class SliceTask:
    """What a site starts from, what it trains on, and what its update holds."""

    adapter: Adapter  # the rank slice
    scaling: float
    remainder: Remainder
    drift: Drift
    plan: TrainingPlan
    examples: Sequence[Example]
    collator: Collator
    extra_core_rank: int  # of the core matrices in the update; 0: it has none
    uses_dp_sgd: bool  # it leaves the core matrices at zero


def train_slice(
    model: AdaptedModel,
    task: SliceTask,
    train: Callable[..., WorkOutcome],
    *,
    report: Report,
    options: TrainingOptions = TrainingOptions(),
) -> tuple[Adapter, WorkOutcome]:
    """Load the slice into the model, train it, and return the update. `train` is `training.train` or DP-SGD."""
    trains_core = bool(task.extra_core_rank) and not task.uses_dp_sgd
    write_adapter(
        model,
        task.adapter,
        scaling=task.scaling,
        remainder=task.remainder,
        has_extra_core=trains_core,
        drift=task.drift,
    )
    options = replace(options, shares_tokens=True)
    outcome = train(model, task.examples, task.plan, collator=task.collator, report=report, options=options)
    return read_update(model, extra_core_rank=task.extra_core_rank), outcome
