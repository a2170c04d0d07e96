"""Selection of the adapter that a site keeps: the global or the personalized one.

A site's model gives up only what the site can measure. So it is never the local-only adapter, which knows nothing of
the other sites, and it is the global one unless the site's test records can show a loss on every class, or in
every quarter of a regression's range.

The personalized adapter is the fine-tuned one, or the one with the site's class prior if that scores higher.

Small test splits are noisy: in simulations, always keeping the personalized adapter beat keeping the highest score.
The global one therefore wins only if its lead exceeds one standard error of a paired comparison. A 95% confidence
interval would be too strict for a choice: on a small split it ignores leads of twenty points.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import zip_longest
from statistics import stdev

FEW_RECORDS = 10  # with this many test records or fewer, no comparison is made
_FEW_LOSSES = 6  # the same for a language model, which chooses by three of seven and compares its loss on four
MIN_CLEAR_VALUES = 4  # `mean_difference` of fewer is never clear
PSEUDO_RECORDS = 2  # that `difference` adds
_QUANTILE = 1.96  # normal quantile for a 95% confidence interval
_LOST_DEGREES = 2.5  # widens the normal interval to within 1 % of Student's, from four values on


class Adapter(StrEnum):
    """The three candidate adapters."""

    ALONE = "alone"  # local-only: trained from the base model on this site's records only
    TOGETHER = "together"  # the federation's global adapter
    HOME = "home"  # personalized: the global adapter, adapted to this site's records


class Personalization(StrEnum):
    """The ways of making the personalized adapter."""

    FINE_TUNING = "fine-tuning"
    CLASS_PRIOR = "class-prior"  # see class_prior.py


@dataclass(frozen=True)
class Outcomes:
    """Each candidate's per-record scores, whose mean is `metric`, on the same test records in the same order."""

    alone: Sequence[float]  # empty if the local-only baseline was not trained
    together: Sequence[float]
    home: Sequence[float]
    num_classes: int | None = None  # number of classes among these records; None if the task has no classes
    is_paired: bool = True  # False if only the number of correct records is known, not which ones
    untold: str = ""  # the reason why there are no scores, if any
    personalization: Personalization = Personalization.FINE_TUNING  # how the adapter behind `home` was made
    metric: str = ""  # empty if a custom script defines the scores
    record_weight: float = 0.0  # how far one record can move the sum of the scores; 0: not known
    kept: Adapter | None = None  # the choice, if these scores may not make it

    def of(self, adapter: Adapter) -> Sequence[float]:
        """Return the scores of one candidate."""
        return {Adapter.ALONE: self.alone, Adapter.TOGETHER: self.together, Adapter.HOME: self.home}[adapter]

    @property
    def tell_something(self) -> bool:
        """Whether a comparison is meaningful: there are enough records, and they are not all of one class."""
        return len(self.home) > FEW_RECORDS and self.num_classes != 1

    def difference(self, outcomes: Sequence[float], than: Sequence[float]) -> Difference:
        """Return the lead of `outcomes` over `than`, using a paired comparison if possible."""
        if self.is_paired:
            return difference(outcomes, than, self.record_weight)
        return difference_of_counts(outcomes, than)


@dataclass(frozen=True)
class Difference:
    """The difference between the mean scores of two adapters."""

    mean: float
    give_or_take: float  # half-width of the 95% confidence interval

    @property
    def is_clear(self) -> bool:
        """Whether the confidence interval excludes zero."""
        return abs(self.mean) > self.give_or_take

    @property
    def standard_error(self) -> float:
        """The standard error of `mean`."""
        return self.give_or_take / _QUANTILE


def too_few_to_compare(*, has_local_pass: bool) -> int:
    """Return the largest number of held-out records with which a site reports no comparison."""
    return _FEW_LOSSES if has_local_pass else FEW_RECORDS


def share(outcomes: Sequence[float]) -> float:
    """Return the mean score, which is the accuracy if all scores are 0 or 1."""
    return math.fsum(outcomes) / len(outcomes)


def difference(outcomes: Sequence[float], than: Sequence[float], record_weight: float = 0.0) -> Difference:
    """Return the paired difference, in which records that are equally hard for both adapters add no variance.

    Uses the Bonett-Price interval for paired proportions. It adds two pseudo-records, one in favor of each adapter, so
    that adapters which agree on a small sample do not get an interval of zero width. They weigh at least
    `record_weight`, because the scores of a class that is always or never found show no variance.
    """
    pairs = [one - other for one, other in zip(outcomes, than, strict=True)]
    largest = max(max(map(abs, pairs), default=0.0) or 1.0, record_weight)
    count = len(pairs) + PSEUDO_RECORDS
    total = math.fsum(pairs)
    squares = math.fsum(pair * pair for pair in pairs) + PSEUDO_RECORDS * largest**2
    variance = squares / count - (total / count) ** 2
    return Difference(total / max(1, len(pairs)), _QUANTILE * math.sqrt(variance / count))


def mean_difference(values: Sequence[float], than: Sequence[float]) -> Difference:
    """Return the paired difference of values without bounds, such as losses, with about Student's interval."""
    pairs = [one - other for one, other in zip(values, than, strict=True)]
    count = len(pairs)
    if count < MIN_CLEAR_VALUES:
        return Difference(share(pairs), max(map(abs, pairs)))
    return Difference(share(pairs), _QUANTILE * stdev(pairs) / math.sqrt(count - _LOST_DEGREES))


def difference_of_counts(right: Sequence[float], than: Sequence[float]) -> Difference:
    """Return the unpaired difference with the wider Agresti-Caffo interval, for when only counts are known."""
    variance = 0.0
    for outcomes in (right, than):
        count = len(outcomes) + 2
        part = (math.fsum(outcomes) + 1) / count
        variance += part * (1 - part) / count
    return Difference(share(right) - share(than), _QUANTILE * math.sqrt(variance))


def with_better_personalization(outcomes: Outcomes, class_prior: Sequence[float]) -> Outcomes:
    """Replace the fine-tuned adapter's scores with those of the class prior if they are higher.

    Without evidence, fine-tuning stays, because a class prior ruins a model that is not calibrated.
    """
    if not (class_prior and outcomes.tell_something and share(class_prior) > share(outcomes.home)):
        return outcomes
    return replace(outcomes, home=class_prior, personalization=Personalization.CLASS_PRIOR)


def is_better_baseline(outcomes: Outcomes, attempt: Sequence[float]) -> bool:
    """Return whether another local-only attempt leads by more than one standard error.

    The same records give the gain, so taking the highest score would favor the baseline by chance.
    """
    lead = outcomes.difference(attempt, than=outcomes.alone)
    return lead.mean > lead.standard_error


def unmeasured_classes(trained: Sequence[int], tested: Sequence[int]) -> list[int]:
    """Return the classes that a site does not train, or has too few test records of to see that they are lost."""
    counts = enumerate(zip_longest(trained, tested, fillvalue=0))
    return [number for number, (in_train, in_test) in counts if not in_train or in_test < MIN_CLEAR_VALUES]


def choose(outcomes: Outcomes) -> Adapter:
    """Return the personalized adapter, unless it cannot be compared or the global one leads by a standard error."""
    if outcomes.kept or outcomes.untold:  # a script that cannot be scored has asked for its own adapter
        return outcomes.kept or Adapter.HOME
    if not outcomes.tell_something:
        return Adapter.TOGETHER
    lead = outcomes.difference(outcomes.together, than=outcomes.home)
    return Adapter.TOGETHER if lead.mean > lead.standard_error else Adapter.HOME
