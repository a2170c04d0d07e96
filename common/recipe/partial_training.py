"""Partial updates: when a site that runs out of time stops, and the weight of what it then uploads."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import ceil

from raflora.common.recipe.round_plan import MAX_EPOCH_PARTS
from raflora.common.secure_aggregation.roster import MIN_BATCHES

CHECKPOINT_SECONDS = 300.0  # between two checkpoints of a round at a site
_RESERVE = 0.1  # of the time limit, for writing the update and for delays
_UPLOAD_MARGIN = 1.5


@dataclass(frozen=True)
class TimeLimit:
    """How long a site may train in a round."""

    seconds: float
    min_steps: int = MIN_BATCHES  # an update from fewer records reveals more of each
    is_masked: bool = False  # the update goes into a secure sum


def training_seconds(time_limit: float, *, left: float, upload_seconds: float) -> float:
    """Return how long a site may train that has so much `left` of a task's time limit, and expects this upload."""
    return max(0.0, left - _RESERVE * time_limit - _UPLOAD_MARGIN * upload_seconds)


def stopping_points(limit: TimeLimit, planned: int, block_ends: Sequence[int] = ()) -> Mapping[int, int]:
    """Return the numbers of steps after which training may end early, each with the steps from it to the next end.

    A round of blocks (cursor.py) ends only between two. Any round leaves out at least MIN_BATCHES. Otherwise, the
    difference from a complete round's sums over the same records would describe only a few of them. In a
    secure sum, a site takes a share of its steps, or a coordinator could shorten all updates but one until they no
    longer hide it.
    """
    fewest = max(limit.min_steps, planned / MAX_EPOCH_PARTS if limit.is_masked else 0)
    ends = [done for done in block_ends or range(planned) if fewest <= done <= planned - MIN_BATCHES]
    return {done: following - done for done, following in pairwise([*ends, planned])}


def partial_weight(num_examples: int, done: int, planned: int, batch_size: int) -> int:
    """Return the `num_examples` of a partial update: the site's, in proportion to the steps that it took.

    At its full weight, a large site that has hardly moved would hold all others back. Step weights, clipping and the
    range of a secure sum all derive a site's steps from this number. It is never below the records that were trained.
    """
    return min(num_examples, max(ceil(num_examples * done / planned), done * batch_size))
