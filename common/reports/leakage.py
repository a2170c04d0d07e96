"""The leakage test: how well attacks tell training records from test records, and the verdict on that. Pure.

An attack gives each person or record a score that tends to be higher if it was trained on. `loss` takes the model's
confidence, and `calibrated` subtracts that of the base model (arXiv 2111.08440). Everything follows from counts by
score, so the same functions serve one site and the sum over all sites.
"""

from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass
from enum import StrEnum
from math import exp, floor, lgamma, sqrt
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from raflora.common.reports.report import Estimate, auroc_estimate, wilson

Numbers = NDArray[np.float64]

ATTACKS = ("loss", "calibrated")
FALSE_ALARMS = 0.05  # the largest share of models without leakage that are flagged, over all tests together
FALSE_POSITIVES = 0.01
MIN_TEST_UNITS = 100  # with fewer, no attack can be held to 1 % false positives
MIN_SITE_UNITS = 5 * MIN_TEST_UNITS  # a smaller site cannot spare so many, nor learn under a privacy budget
MAX_PASSING_AUC = 0.6  # a pass needs a 95 % interval below this
PASSAGE_TOKENS = 8
# A site bins its scores by their rank among its own, so no loss leaves it, and sites of unlike losses add up fairly.
_EDGES = (*(step / 20 for step in range(1, 19)), 0.93, 0.95, 0.97, 0.98, 0.985, 0.99, 0.995, 0.998)
_BINS = len(_EDGES) + 1
SIZE = 2 * (len(ATTACKS) * _BINS + 4)
UNTRAINED_RECORDS = "Any records that they left out count as training records, which understates the leakage."


class Verdict(StrEnum):
    """The outcome of a leakage test, beginning with the worst.

    Only a site's own test has INCOMPLETE, and only its test of identifiers has RECITES and CLEARED.
    """

    RECITES = "identifiers given away"
    LEAKS = "leakage found"
    REVIEW = "review needed"
    INCOMPLETE = "not fully tested"
    TOO_SMALL = "too few test records to tell"
    PASSED = "no leakage found"
    CLEARED = "no identifiers given away"


@dataclass(frozen=True)
class Attack:
    """The success of one attack. Guessing has an AUC of 0.5 and finds 1 %."""

    auc: Estimate
    found: Estimate | None  # the true-positive rate at 1 % false positives; None: the test split is too small
    p_value: float  # of the better of the two, if training made no difference


@dataclass(frozen=True)
class Verbatim:
    """How many persons or records of one split have a passage that a model continues verbatim."""

    units: int = 0
    by_model: int = 0
    by_base_model: int = 0
    rare: int = 0  # by the model, about a person, shared by few others, and very unlikely under the base model


@dataclass(frozen=True)
class Findings:
    """The result of a leakage test, by person where the data says who that is and otherwise by record."""

    verdict: Verdict
    num_train: int
    num_test: int
    attacks: Mapping[str, Attack]
    verbatim: tuple[Verbatim, Verbatim] | None = None  # of the training and the test split; None: not measured


def counts_by_score(train: Numbers, test: Numbers) -> Numbers:
    """Return how often each split has each distinct score, in ascending order, [2, scores]."""
    scores, places = np.unique(np.concatenate([train, test]), return_inverse=True)
    return np.array([np.bincount(some, minlength=len(scores)) for some in np.split(places, [len(train)])], float)


def attack_of(counts: Numbers, independent: tuple[float, float] | None = None) -> Attack:
    """Return an attack's success. `independent`: how many independent draws each split amounts to, if not all."""
    (train, test) = counts
    (num_train, num_test) = counts.sum(axis=1).tolist()
    auc = float(train @ (np.cumsum(test) - test / 2)) / (num_train * num_test)
    members, others = independent or (num_train, num_test)
    p_value = NormalDist().cdf((0.5 - auc) / sqrt((members + others + 1) / (12 * members * others)))

    def found_with(false_positives: float) -> float:
        return float(train[::-1][np.cumsum(test[::-1]) <= false_positives].sum())

    allowed = floor(FALSE_POSITIVES * num_test)
    above = found_with(allowed)
    p_value = min(1.0, 2 * min(p_value, _fisher(above, above + allowed, num_train, num_test)))
    if num_test < MIN_TEST_UNITS:
        return Attack(auroc_estimate(auc, members, others), None, p_value)
    # The test split gives the threshold only roughly, so each bound also takes the least favorable one.
    slack = 1.96 * num_test * sqrt(FALSE_POSITIVES / others)
    low, high = (wilson(found_with(allowed + each) * members / num_train, members) for each in (-slack, slack))
    return Attack(auroc_estimate(auc, members, others), Estimate(above / num_train, low.low, high.high), p_value)


def findings_of(counts: Mapping[str, Numbers], verbatim: tuple[Verbatim, Verbatim] | None) -> Findings:
    """Return the findings for each attack's counts by score. All tests share FALSE_ALARMS equally."""
    attacks = {name: attack_of(own) for name, own in counts.items()}
    num_train, num_test = (round(total) for total in next(iter(counts.values())).sum(axis=1).tolist())
    p_values = [attack.p_value for attack in attacks.values()]
    if verbatim:
        train, test = verbatim
        p_values.append(_fisher(train.rare, train.rare + test.rare, train.units, test.units))
    if min(p_values) * len(p_values) <= FALSE_ALARMS:
        verdict = Verdict.LEAKS
    elif verbatim and verbatim[0].rare * verbatim[1].units > 2 * verbatim[1].rare * verbatim[0].units:
        verdict = Verdict.REVIEW  # too few to be significant, but each may be a secret
    elif num_test < MIN_TEST_UNITS or any((each.auc.high or 1) >= MAX_PASSING_AUC for each in attacks.values()):
        verdict = Verdict.TOO_SMALL
    else:
        verdict = Verdict.PASSED
    return Findings(verdict, num_train, num_test, attacks, verbatim)


def leakage_vector(counts: Mapping[str, Numbers], verbatim: tuple[Verbatim, Verbatim] | None) -> tuple[float, ...]:
    """Return what a site adds to the sum over sites: each attack's histograms, then the verbatim counts."""
    histograms = []
    for name in ATTACKS:
        both = counts[name].sum(axis=0)
        bins = np.searchsorted(_EDGES, (np.cumsum(both) - both / 2) / both.sum())
        histograms += [np.bincount(bins, split, _BINS) for split in counts[name]]
    texts = (float(count) for split in verbatim or (Verbatim(), Verbatim()) for count in astuple(split))
    return (*np.concatenate(histograms).tolist(), *texts)


def findings_from(values: Sequence[float]) -> Findings | None:
    """Return the findings for a sum of `leakage_vector`, or None if it is empty or no honest sites' sum."""
    if len(values) != SIZE:
        return None
    histograms, texts = np.split(np.rint(values), [2 * len(ATTACKS) * _BINS])
    counts = histograms.reshape(len(ATTACKS), 2, _BINS)
    train, test = (Verbatim(*map(int, split)) for split in texts.reshape(2, -1))
    if not counts.sum(axis=2).all() or train.rare > train.units or test.rare > test.units:
        return None
    return findings_of(dict(zip(ATTACKS, counts, strict=True)), (train, test) if train.units else None)


def _fisher(found: float, drawn: float, num_train: float, num_test: float) -> float:
    """Return the probability that at least `found` of `drawn` random units are of the training split."""

    def log_choose(total: float, some: float) -> float:
        return lgamma(total + 1) - lgamma(some + 1) - lgamma(total - some + 1)

    others = range(round(max(0.0, drawn - num_train)), round(drawn - found) + 1)
    whole = log_choose(num_train + num_test, drawn)
    return sum(exp(log_choose(num_train, drawn - each) + log_choose(num_test, each) - whole) for each in others)
