"""Small sites that train in only some rounds, so that they do not set everybody's rounds. Pure.

A site trains at least one block (cursor.py). If a round's share of its records is less, it skips rounds until its next
block is due, and its update stands for all those rounds (update_weight.py). Its passes stay the same.
"""

from math import ceil

_TOLERANCE = 1e-6


def rounds_per_update(blocks: int, local_epochs: float) -> float:
    """Return how many rounds one update stands for, at a site with so many blocks per unit of work."""
    return max(1.0, round(1 / (blocks * local_epochs), 6))


def is_due(blocks: int, *, work_done: float, local_epochs: float) -> bool:
    """Return whether a block begins in the round after this much work. One always begins in round 1."""
    before, after = (ceil(blocks * work - _TOLERANCE) for work in (work_done, work_done + local_epochs))
    return after > before


def covered_examples(num_examples: int, rounds_covered: float) -> int:
    """Return the examples that an update stands for, if it covers so many rounds."""
    return round(num_examples * rounds_covered)
