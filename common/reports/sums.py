"""The values of quantities (quantities.py), as far as the state machine needs them. Standard library only."""

from collections.abc import Mapping, Sequence
from math import fsum

type Sums = Mapping[str, tuple[float, ...]]  # by the name of a quantity
LEAKAGE = "leakage"  # the quantity of a leakage test
ANSWER_SCORES = "answer_scores"  # the quantity of the round that scores generated answers
CHRF_SCORES = "chrf_scores"  # comes beside it


def add_sums(parts: Sequence[Sums]) -> Sums:
    """Add up each quantity over the parts that have it."""
    names = sorted({name for part in parts for name in part})
    return {name: tuple(map(fsum, zip(*(one[name] for one in parts if name in one), strict=True))) for name in names}


def joined_scores(sums: Sums) -> tuple[float, ...]:
    """Return the quantities of a scoring of answers as one vector."""
    return (*sums[ANSWER_SCORES], *sums.get(CHRF_SCORES, ()))
