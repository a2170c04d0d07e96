"""Which adapter a site keeps: the one trained alone, the federation's, or the federation's trained on at home.

Small held-out parts mislead: always taking the last was better in simulations than taking the highest number. So
another one needs a difference beyond its uncertainty, measured in pairs, on the same records.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

FEW_RECORDS = 10  # so many held-out records or fewer say nothing
_QUANTILE = 1.96  # of the normal distribution: the uncertainty holds 19 times of 20


class Adapter(StrEnum):
    """The three that a site can keep."""

    ALONE = "alone"  # from the untouched base, on this site's records only
    TOGETHER = "together"  # the federation's
    HOME = "home"  # the federation's, and some steps on this site's records


@dataclass(frozen=True)
class Outcomes:
    """How right each adapter was on the same held-out records, in the same order: from 0 to 1 a record."""

    alone: Sequence[float]  # empty: it was not trained
    together: Sequence[float]
    home: Sequence[float]
    num_classes: int | None = None  # that occur among these records; None: there are no classes
    is_paired: bool = True  # else only how many are right is known, and not which
    untold: str = ""  # why there are none

    def of(self, adapter: Adapter) -> Sequence[float]:
        """Those of one adapter."""
        return {Adapter.ALONE: self.alone, Adapter.TOGETHER: self.together, Adapter.HOME: self.home}[adapter]

    @property
    def tell_something(self) -> bool:
        """Whether there are enough records, and more than one class to tell apart."""
        return len(self.home) > FEW_RECORDS and self.num_classes != 1

    def difference(self, outcomes: Sequence[float], than: Sequence[float]) -> "Difference":
        """How much better the first are, as certain as it can be known."""
        return (difference if self.is_paired else difference_of_counts)(outcomes, than)


@dataclass(frozen=True)
class Difference:
    """By how much one adapter is better than another."""

    mean: float
    give_or_take: float  # the true one lies within, 19 times of 20

    @property
    def is_clear(self) -> bool:
        """Whether it is more than its uncertainty."""
        return abs(self.mean) > self.give_or_take


def share(outcomes: Sequence[float]) -> float:
    """The mean: of right and wrong answers, the accuracy."""
    return math.fsum(outcomes) / len(outcomes)


def difference(outcomes: Sequence[float], than: Sequence[float]) -> Difference:
    """How much better the first is, from pairs: what is easy or hard for both adds no uncertainty.

    Bonett and Price's interval for paired shares: two more records, one in favour of each, so that adapters which
    agree on all of a few records are not taken for equal.
    """
    pairs = [one - other for one, other in zip(outcomes, than, strict=True)]
    largest = max(map(abs, pairs), default=0.0) or 1.0
    count = len(pairs) + 2
    total, squares = math.fsum(pairs), math.fsum(pair * pair for pair in pairs) + 2 * largest**2
    variance = squares / count - (total / count) ** 2
    return Difference(total / max(1, len(pairs)), _QUANTILE * math.sqrt(variance / count))


def difference_of_counts(right: Sequence[float], than: Sequence[float]) -> Difference:
    """The same where nobody knows which records are right: Agresti and Caffo's interval, which is wider."""
    variance = 0.0
    for outcomes in (right, than):
        count = len(outcomes) + 2
        part = (math.fsum(outcomes) + 1) / count
        variance += part * (1 - part) / count
    return Difference(share(right) - share(than), _QUANTILE * math.sqrt(variance))


def choose(outcomes: Outcomes) -> Adapter:
    """The adapter that was trained on at home, unless another one is clearly better."""
    if not outcomes.tell_something:
        return Adapter.HOME
    others = [adapter for adapter in (Adapter.TOGETHER, Adapter.ALONE) if outcomes.of(adapter)]
    found = {adapter: outcomes.difference(outcomes.of(adapter), than=outcomes.home) for adapter in others}
    better = [adapter for adapter in others if found[adapter].mean > 0 and found[adapter].is_clear]
    return max(better, key=lambda adapter: share(outcomes.of(adapter)), default=Adapter.HOME)
