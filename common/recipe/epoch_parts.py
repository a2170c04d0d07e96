"""Rounds that each train on a part of a site's examples, so that the updates are merged several times per epoch.

The parts follow each other in one fixed, shuffled order. Independent samples would miss some examples.
"""

from dataclasses import replace
from math import ceil, sqrt

import numpy as np

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.secure_aggregation.roster import MIN_BATCHES

MAX_EPOCH_PARTS = 4  # with more, a coordinator could shorten some sites' updates until they no longer hide the others


def part_size(num_examples: int, parts: int, batch_size: int) -> int:
    """Return the number of examples in a round: whole batches, and as many as secure aggregation needs."""
    batches = max(MIN_BATCHES, ceil(num_examples / parts / batch_size))
    return min(num_examples, batches * batch_size)


def examples_in_round(plan: TrainingPlan, num_examples: int) -> int:
    """Return how many of a site's examples the built-in trainer draws from in a round without DP-SGD."""
    return part_size(num_examples, plan.epoch_parts, plan.batch_size) if plan.has_parts else num_examples


def part_indices(plan: TrainingPlan, num_examples: int) -> list[int]:
    """Return the indices of the examples that the plan's round trains on."""
    size = examples_in_round(plan, num_examples)
    order = np.random.default_rng(0).permutation(num_examples)
    start = plan.part_number * size % num_examples
    return sorted(np.roll(order, -start)[:size].tolist())


def plan_for_part(plan: TrainingPlan, num_examples: int) -> TrainingPlan:
    """Return the plan with shorter steps for a small site, whose parts overlap and which would otherwise overfit."""
    factor = sqrt(num_examples / plan.epoch_parts / examples_in_round(plan, num_examples))
    return replace(plan, learning_rate=factor * plan.learning_rate, muon_step=factor * plan.muon_step)
