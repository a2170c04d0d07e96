"""The weight of a site's update, in plain, secure and simulated rounds alike. Pure.

    weight = size * rounds that the update covers * sqrt(4 / max(4, steps))

A site that skips rounds covers several (skipping.py). Beyond a short round, a site moves with the root of its steps.
Step weights undo that, as in FedNova (arXiv 2007.07481), so that it moves the global adapter in proportion to its size.

The size is its number of examples, or with balanced weights the root of that number. Muon's step does not grow with the
gradient, so without the root a small site's topic is hardly learned. No weight depends on a site's loss, which would
reward wrong labels. The `num_examples` of a partial update are already reduced (partial_training.py), so it counts like
the whole update of a smaller site.
"""

from dataclasses import dataclass
from math import sqrt

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.chat import length_factor
from raflora.common.recipe.round_plan import blocks_per_part
from raflora.common.recipe.skipping import covered_examples, rounds_per_update

# With balanced weights, of a site that skips rounds over one that does not. Three of those are in every round.
MAX_WEIGHT_RATIO = 2.0


@dataclass(frozen=True)
class UpdateWeight:
    """What an update counts as."""

    examples: int  # that it stands for; its steps, and so its clipping and a secure sum's range, follow from them
    weight: int  # in the mean of the updates


def update_weight(plan: TrainingPlan, num_examples: int, rounds_covered: float | None = None) -> UpdateWeight:
    """Return what the update of a site with so many examples counts as.

    The coordinator passes the `rounds_covered` that it recorded with the update. A secure sum's members derive them
    from the plan, so that no coordinator can make one of them dominate it.
    """
    if rounds_covered is None:
        rounds_covered = _planned_rounds_covered(plan, num_examples)
    examples = covered_examples(num_examples, rounds_covered)
    if not plan.has_step_weights:
        return UpdateWeight(examples, examples)
    weight = examples * length_factor(plan.recipe, _steps(plan, examples))
    if plan.balances_sites:
        usual = plan.recipe.full_round_steps / _steps(plan, 1)  # the examples of a short round, and their weight
        weight = min(MAX_WEIGHT_RATIO * usual, weight * sqrt(usual / max(1, num_examples)))
    return UpdateWeight(examples, max(1, round(weight)))


def _steps(plan: TrainingPlan, num_examples: int) -> float:
    return num_examples / plan.batch_size * plan.local_epochs / (plan.epoch_parts or 1)


def _planned_rounds_covered(plan: TrainingPlan, num_examples: int) -> float:
    if not plan.skips_rounds:
        return 1.0
    return rounds_per_update(blocks_per_part(num_examples, plan.epoch_parts or 1, plan.batch_size), plan.local_epochs)
