"""Metrics with 95 % intervals from class counts, beside those of the majority-class baseline.

A metric that cannot be measured is absent, never 0 or 1. Macro averages cover the classes that have examples. The
field names are those of raflora.v1.MetricsReport. This module uses only the standard library.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import fsum, hypot, sqrt

from raflora.common.reports.counts import CONFIDENCE_UNITS, ClassCounts
from raflora.common.reports.curves import Point, curves_of

MAX_CURVES = 8  # classes whose curves a report keeps: those with the lowest PR-AUC
MAX_CELLS = 4096  # cells of the confusion matrix that a report keeps: the largest
_Z = 1.959963984540054  # the 97.5 % quantile of the standard normal distribution


@dataclass(frozen=True)
class Estimate:
    """A metric and, if it has one, its 95 % interval."""

    value: float
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True)
class ClassMetrics:
    """The results of one class against the rest."""

    support: int  # examples of this class
    predicted: int  # predictions of this class
    metrics: Mapping[str, Estimate] = field(default_factory=dict)  # sensitivity, specificity, precision, f1, ...
    roc: tuple[Point, ...] = ()  # as in Curves
    pr: tuple[Point, ...] = ()


@dataclass(frozen=True)
class MetricsReport:
    """The metrics of a set of predictions."""

    num_examples: int  # records, or true entities
    metrics: Mapping[str, Estimate]
    baseline: Mapping[str, float]  # of always predicting `majority_class`; for entities, of predicting none
    classes: tuple[ClassMetrics, ...]
    confusion: tuple[tuple[int, int, int], ...]  # true class, predicted class, count
    majority_class: int
    positive_class: int | None  # of two classes, the rarer one, to which the overall AUROC and PR-AUC refer
    of_entities: bool
    is_reduced: bool


def report_of(counts: ClassCounts) -> MetricsReport:
    """Compute all metrics from the counts of one site or from their sum."""
    support = Counter[int]()
    predicted = Counter[int]()
    for (true, guess), count in counts.confusion.items():
        support[true] += count
        predicted[guess] += count
    indices = range(counts.num_classes)
    total = counts.total
    classes = [_class_metrics(counts, index, support[index], predicted[index], total) for index in indices]
    positive = int(support[1] <= support[0]) if counts.num_classes == 2 and not counts.of_entities else None
    if counts.of_entities:
        metrics = _entity_metrics(counts, classes)
        baseline = {"macro_f1": 0.0, "f1": 0.0, "recall": 0.0, "auroc": 0.5}
    else:
        metrics = _classifier_metrics(counts, classes, positive)
        baseline = _baseline(classes, positive)
    ranked = sorted((one.metrics["pr_auc"].value, index) for index, one in enumerate(classes) if one.pr)
    drawn = {index for _, index in ranked[:MAX_CURVES]} if positive is None else {positive}
    largest = sorted(counts.confusion.items(), key=lambda cell: (-cell[1], cell[0]))[:MAX_CELLS]
    return MetricsReport(
        num_examples=sum(one.support for one in classes),
        metrics=metrics,
        baseline={name: baseline[name] for name in metrics if name in baseline},
        classes=tuple(one if index in drawn else replace(one, roc=(), pr=()) for index, one in enumerate(classes)),
        confusion=tuple(sorted((*cell, count) for cell, count in largest)),
        majority_class=max(indices, key=lambda index: support[index]),
        positive_class=positive,
        of_entities=counts.of_entities,
        is_reduced=counts.is_reduced,
    )


def class_coverage(supports: Sequence[int], *, is_reduced: bool) -> str:
    """Return a label such as "over 2 of 4 classes" if whole classes may have been withheld, or else ""."""
    measured = sum(support > 0 for support in supports)
    return f"over {measured} of {len(supports)} classes" if is_reduced and measured < len(supports) else ""


def deciding_metric(*, of_entities: bool) -> str:
    """Return the name of the metric by which a model is compared with the baseline."""
    return "f1" if of_entities else "balanced_accuracy"


def beats_baseline(low: float, baseline: float) -> bool:
    """Return whether a 95 % interval with this lower end lies above the baseline, by more than rounding."""
    return low > baseline + 1e-9


def wilson(successes: float, trials: float) -> Estimate:
    """Return a proportion with its Wilson score interval, which stays valid for few trials and at 0 and 1."""
    share = successes / trials
    widening = _Z * _Z / trials
    center = (share + widening / 2) / (1 + widening)
    half = _Z * sqrt(max(0.0, share * (1 - share)) / trials + widening / (4 * trials)) / (1 + widening)
    return Estimate(share, min(share, max(0.0, center - half)), max(share, min(1.0, center + half)))


def _class_metrics(counts: ClassCounts, index: int, support: int, predicted: int, total: int) -> ClassMetrics:
    if not support:
        return ClassMetrics(0, predicted)
    right = counts.confusion.get((index, index), 0)
    others = total - support
    metrics = {"sensitivity": wilson(right, support), "f1": _f1(right, support + predicted)}
    if predicted:
        metrics["precision"] = wilson(right, predicted)
    if others and not counts.of_entities:
        metrics["specificity"] = wilson(others - (predicted - right), others)
    positives = counts.positives.get(index)
    negatives = counts.negatives.get(index)
    if not positives or not negatives:
        return ClassMetrics(support, predicted, metrics)
    curves = curves_of(positives, negatives)
    num_positive, num_negative = (sum(count for _, _, count in side) for side in (positives, negatives))
    if counts.of_entities:
        metrics["specificity"] = wilson(max(0, num_negative - counts.false_words.get(index, 0)), num_negative)
    metrics["auroc"] = auroc_estimate(curves.auroc, num_positive, num_negative)
    metrics["pr_auc"] = replace(wilson(curves.pr_auc * num_positive, num_positive), value=curves.pr_auc)
    return ClassMetrics(support, predicted, metrics, curves.roc, curves.pr)


def _f1(right: int, support_and_predicted: int) -> Estimate:
    """Return F1 with the Wilson interval of the Jaccard index J, transformed by F1 = 2 J / (1 + J)."""
    jaccard = wilson(right, support_and_predicted - right)
    low, high = (2 * bound / (1 + bound) for bound in _bounds(jaccard))
    return Estimate(2 * right / support_and_predicted, low, high)


def auroc_estimate(area: float, num_positive: float, num_negative: float) -> Estimate:
    """Return a Wilson interval for the number of trials that has the variance of Hanley and McNeil (1982)."""
    inflation = 1 + (num_positive - 1) * (1 - area) / (2 - area) + (num_negative - 1) * area / (1 + area)
    trials = num_positive * num_negative / inflation
    return replace(wilson(area * trials, trials), value=area)


def _bounds(estimate: Estimate) -> tuple[float, float]:
    assert estimate.low is not None and estimate.high is not None, "expected an interval"  # noqa: S101, PT018
    return estimate.low, estimate.high


def _macro(classes: Sequence[ClassMetrics], name: str, widening: float = 1.0) -> Estimate | None:
    """Average a metric over the classes that have it, and combine their intervals by squaring and adding (MOVER).

    The mean of many classes is symmetric even if each interval is not, so no side is below the combined half-width.
    Nor does the mean average out the bias of small classes, so the interval also covers that.
    """
    found = [one.metrics[name] for one in classes if name in one.metrics]
    if len(found) < 2:
        return found[0] if found else None
    mean = fsum(one.value for one in found) / len(found)
    half = hypot(*((high - low) / 2 for low, high in map(_bounds, found)))
    sides = (max(half, hypot(*(_bounds(one)[side] - one.value for one in found))) for side in (0, 1))
    below, above = (widening * side / len(found) for side in sides)
    bias = fsum(_bias(one, name) for one in classes if name in one.metrics) / len(found)
    return Estimate(mean, max(0.0, mean - below - max(bias, 0.0)), min(1.0, mean + above - min(bias, 0.0)))


def _bias(one: ClassMetrics, name: str) -> float:
    """Return by about how much a class's metric exceeds its true value on average, to first order in 1 / support."""
    value = one.metrics[name].value
    biases = {"f1": -value * (1 - value) / (one.support + one.predicted), "pr_auc": (1 - value) / (2 * one.support)}
    return biases.get(name, 0.0)


def _widening(counts: ClassCounts, classes: Sequence[ClassMetrics]) -> float:
    """Return the factor on the standard error of a macro average because one error lowers two classes' scores.

    This is the delta method for F1, whose derivative by an error of its class is F1 / (support + predicted).
    """
    sizes = {index: one.support + one.predicted for index, one in enumerate(classes) if one.support}
    slopes = {index: classes[index].metrics["f1"].value / size for index, size in sizes.items()}
    variance = covariance = 0.0
    for (true, guess), count in counts.confusion.items():
        one = slopes.get(true, 0.0)
        other = slopes.get(guess, 0.0)
        if true != guess:
            variance = variance + count * (one**2 + other**2)
            covariance = covariance + 2 * count * one * other
        elif true in sizes:
            variance += count * (2 / sizes[true] - 2 * one) ** 2
    return sqrt(1 + covariance / variance) if variance else 1.0


def _classifier_metrics(
    counts: ClassCounts, classes: Sequence[ClassMetrics], positive: int | None
) -> dict[str, Estimate]:
    if not counts.confusion:
        return {}
    right = sum(count for (true, guess), count in counts.confusion.items() if true == guess)
    found: dict[str, Estimate | None] = {"accuracy": wilson(right, counts.total)}
    if sum(one.support > 0 for one in classes) > 1:  # on one class, a constant answer would get full marks
        ranked = classes if positive is None else [classes[positive]]
        widening = _widening(counts, classes)
        found |= {"balanced_accuracy": _macro(classes, "sensitivity"), "macro_f1": _macro(classes, "f1", widening)}
        found |= {"auroc": _macro(ranked, "auroc", widening), "pr_auc": _macro(ranked, "pr_auc", widening)}
    found["calibration_error"] = _calibration_error(counts)
    return {name: estimate for name, estimate in found.items() if estimate is not None}


def _entity_metrics(counts: ClassCounts, classes: Sequence[ClassMetrics]) -> dict[str, Estimate]:
    widening = _widening(counts, classes)
    macro_f1 = _macro(classes, "f1", widening)
    if macro_f1 is None:
        return {}
    right = sum(count for (true, guess), count in counts.confusion.items() if true == guess)
    support = sum(one.support for one in classes)
    predicted = sum(one.predicted for one in classes)
    found = {
        "macro_f1": macro_f1,
        "f1": _f1(right, support + predicted),
        "recall": wilson(right, support),
        "precision": wilson(right, predicted) if predicted else None,
        "auroc": _macro(classes, "auroc", widening),
        "pr_auc": _macro(classes, "pr_auc", widening),
        "calibration_error": None if counts.of_label_sets else _calibration_error(counts),
        "micro_f1": _f1(right, support + predicted) if counts.of_label_sets else None,
    }
    return {name: estimate for name, estimate in found.items() if estimate is not None}


def _calibration_error(counts: ClassCounts) -> Estimate | None:
    """Return the expected calibration error of the predicted class."""
    if not counts.num_scored:
        return None
    return Estimate(sum(map(abs, counts.calibration)) / CONFIDENCE_UNITS / counts.num_scored)


def _baseline(classes: Sequence[ClassMetrics], positive: int | None) -> dict[str, float]:
    """Return the metrics of a model that gives every record the same scores and predicts the majority class."""
    supports = [one.support for one in classes if one.support]
    if not supports:
        return {}
    total = sum(supports)
    share = max(supports) / sum(supports)
    return {
        "accuracy": share,
        "balanced_accuracy": 1 / len(supports),
        "macro_f1": 2 * share / (1 + share) / len(supports),
        "auroc": 0.5,
        "pr_auc": 1 / len(supports) if positive is None else classes[positive].support / total,
    }
