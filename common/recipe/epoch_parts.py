"""Rounds that each train on a part of a site's examples, so that the updates are merged several times per epoch.

The parts are fixed and disjoint. If two overlapped, the difference of their sums could show single records.
"""

from dataclasses import replace
from itertools import pairwise
from math import ceil, sqrt

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.secure_aggregation.roster import MIN_BATCHES


def count_parts(num_examples: int, most: int, batch_size: int) -> int:
    """Return the number of parts, up to `most`, that each have as many batches as secure aggregation needs."""
    return max(1, min(most, ceil(num_examples / batch_size) // MIN_BATCHES))


def parts_of(num_examples: int, most: int, batch_size: int) -> list[range]:
    """Split an epoch between batches, into `count_parts` parts."""
    batches = ceil(num_examples / batch_size)
    count = count_parts(num_examples, most, batch_size)
    starts = [number * batches // count * batch_size for number in range(count)]
    return [range(start, stop) for start, stop in pairwise([*starts, num_examples])]


def examples_in_round(plan: TrainingPlan, num_examples: int) -> int:
    """Return how many of a site's examples the built-in trainer draws from in a round without DP-SGD."""
    return len(_current_part(plan, num_examples)) if plan.has_parts else num_examples


def part_indices(plan: TrainingPlan, num_examples: int) -> list[int]:
    """Return the indices of the examples that the plan's round trains on."""
    return sorted(shuffled(num_examples)[_current_part(plan, num_examples)].tolist())


def shuffled(num_examples: int) -> NDArray[np.int64]:
    """Return the fixed order of a site's examples, of which the parts are ranges."""
    return np.random.default_rng(0).permutation(num_examples)


def plan_for_site(plan: TrainingPlan, num_examples: int, min_examples: int = 1) -> TrainingPlan:
    """Return the plan with the site's own number of parts, which is 1 if any would be below `min_examples`.

    A site with fewer parts repeats its records. Its steps are shorter, or a chat model would lose general answers.
    """
    if not plan.has_parts:
        return replace(plan, epoch_parts=0)
    parts = parts_of(num_examples, plan.epoch_parts, plan.batch_size)
    count = len(parts) if min(map(len, parts)) >= min_examples else 1
    factor = sqrt(count / plan.epoch_parts)
    rate = factor * plan.learning_rate
    return replace(plan, learning_rate=rate, muon_step=factor * plan.muon_step, epoch_parts=count)


def _current_part(plan: TrainingPlan, num_examples: int) -> range:
    parts = parts_of(num_examples, plan.epoch_parts, plan.batch_size)
    return parts[plan.part_number % len(parts)]
