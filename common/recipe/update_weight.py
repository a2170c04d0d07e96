"""The weight of a site's update, in plain, secure and simulated rounds alike. Pure.

    examples = num_examples * rounds that the update covers         (skipping.py)
    weight   = examples * sqrt(4 / max(4, steps on those examples))  (adapter_steps.py)

The `num_examples` of a partial update are already reduced (partial_training.py).
"""

from dataclasses import dataclass

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.adapter_steps import step_weight
from raflora.common.recipe.round_plan import blocks_per_part
from raflora.common.recipe.skipping import covered_examples, rounds_per_update


@dataclass(frozen=True)
class UpdateWeight:
    """What an update counts as."""

    examples: int  # that it stands for; its steps, and so its clipping and a secure sum's range, follow from them
    weight: int  # in the mean of the updates


def update_weight(plan: TrainingPlan, num_examples: int, rounds_covered: float | None = None) -> UpdateWeight:
    """Return what the update of a site with so many examples counts as.

    The coordinator passes the `rounds_covered` that it recorded with the update. A secure sum's members derive them
    from the plan, which raises a weight only to that of a site with one block per round, so that none dominates.
    """
    if rounds_covered is None:
        rounds_covered = _planned_rounds_covered(plan, num_examples)
    examples = covered_examples(num_examples, rounds_covered)
    return UpdateWeight(examples, step_weight(plan, examples))


def _planned_rounds_covered(plan: TrainingPlan, num_examples: int) -> float:
    if not plan.skips_rounds:
        return 1.0
    return rounds_per_update(blocks_per_part(num_examples, plan.epoch_parts or 1, plan.batch_size), plan.local_epochs)
