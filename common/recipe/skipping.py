"""Small sites that train in only some rounds, so that they do not set everybody's rounds. Pure.

A site trains at least one block (cursor.py). If a round's share of its records is less, it skips rounds until its next
block is due, and its update has the weight of all those rounds. Its passes and its share of the weight stay the same.
"""

from math import ceil

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.round_plan import blocks_per_part

_TOLERANCE = 1e-6


def rounds_per_update(blocks: int, local_epochs: float) -> float:
    """Return how many rounds one update stands for, at a site with so many blocks per unit of work."""
    return max(1.0, round(1 / (blocks * local_epochs), 6))


def is_due(blocks: int, *, work_done: float, local_epochs: float) -> bool:
    """Return whether a block begins in the round after this much work. One always begins in round 1."""
    before, after = (ceil(blocks * work - _TOLERANCE) for work in (work_done, work_done + local_epochs))
    return after > before


def round_weight(plan: TrainingPlan, num_examples: int) -> int:
    """Return the weight of a site's update.

    It is raised only to that of a site with one block per round, so no plan lets one site dominate a secure sum.
    """
    if not plan.skips_rounds:
        return num_examples
    blocks = blocks_per_part(num_examples, plan.epoch_parts or 1, plan.batch_size)
    return round(num_examples * rounds_per_update(blocks, plan.local_epochs))
