"""Per-record scores whose mean is the task's metric, for the paired comparison of two adapters. No I/O.

Every metric here is a mean over classes of a ratio of two sums over the records, R = sum(a_i) / sum(b_i). A record's
score is the ratio's linearization (the delta method):

    R + (a_i - R b_i) / mean(b)

The scores average to R exactly, and their variance gives R's standard error. For accuracy they are 0 or 1. A text with
nothing to find has a_i = b_i = 0, so it neither raises nor lowers an F1.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from raflora.common.reports.counts import entity_types

Numbers = NDArray[np.float64]
Entity = tuple[int, int, int]  # first word, end word, type
_CLASS_AWARE = ("balanced_accuracy", "auroc", "pr_auc")  # the last two are no ratios, so the first stands in for them


@dataclass(frozen=True)
class RecordScores:
    """The scores of one adapter."""

    metric: str
    scores: Numbers
    others: dict[str, float] = field(default_factory=dict)  # figures that qualify the metric
    missed_classes: tuple[int, ...] = ()  # the classes or entity types that occur but are never found
    record_weight: float = 0.0  # how far one case of the rarest class moves the sum of the scores; 0: not known
    range_counts: tuple[int, ...] = ()  # of a regression: the records in each quarter of its range


def linearized(numerators: Numbers, denominators: Numbers) -> Numbers:
    """Return the scores for the terms a and b, both [records, classes]. Without any b, they are zero."""
    is_counted = denominators.sum(axis=0) > 0
    if not is_counted.any():
        return np.zeros(len(numerators))
    above = numerators[:, is_counted]
    below = denominators[:, is_counted]
    ratios = above.sum(axis=0) / below.sum(axis=0)
    return np.asarray((ratios + (above - ratios * below) / below.mean(axis=0)).mean(axis=1), np.float64)


def _record_weight(true: Numbers) -> float:
    """Return n / (classes * smallest support) for the true cases [records, classes], or 0 without any."""
    supports = true.sum(axis=0)
    supports = supports[supports > 0]
    return len(true) / (len(supports) * float(supports.min())) if len(supports) else 0.0


def class_scores(predicted: NDArray[np.int64], labels: NDArray[np.int64], metric: str) -> RecordScores:
    """Score a classifier by the federation's `metric`, or by accuracy if that is not a metric of classes."""
    classes = np.unique(labels)
    true, found = (np.equal.outer(each, classes).astype(np.float64) for each in (labels, predicted))
    hits = true * found
    scores = {
        "accuracy": hits.sum(axis=1),
        "balanced_accuracy": linearized(hits, true),
        "macro_f1": linearized(2 * hits, true + found),
    }
    name = "balanced_accuracy" if metric in _CLASS_AWARE else metric if metric in scores else "accuracy"
    others = {each: float(values.mean()) for each, values in scores.items()}
    others["majority_accuracy"] = float(true.mean(axis=0).max())
    weight = 1.0 if name == "accuracy" else _record_weight(true)
    return RecordScores(name, scores[name], others, tuple(classes[~hits.any(axis=0)].tolist()), weight)


def entities_in(tags: Sequence[int], labels: Sequence[str]) -> list[Entity]:
    """Return the entities in the words' tags, which index IOB2 `labels`. An I- tag after another type begins one."""
    kinds = entity_types(labels)
    found = list[Entity]()
    for place, tag in enumerate(tags):
        letter, _, name = labels[tag].partition("-")
        if name:
            kind = kinds.index(name)
            continues = letter == "I" and bool(found) and found[-1][1:] == (place, kind)
            found.append((found.pop()[0] if continues else place, place + 1, kind))
    return found


def entity_scores(
    texts: Sequence[tuple[Collection[Entity], Collection[Entity]]], num_types: int, metric: str
) -> RecordScores:
    """Score each text's (true, predicted) entities by the F1 over all entities, or by macro-F1 if that is `metric`."""
    true, found, hits = np.zeros((3, len(texts), num_types))
    for number, (wanted, given) in enumerate(texts):
        for counts, entities in ((true, wanted), (found, given), (hits, set(wanted) & set(given))):
            for *_, kind in entities:
                counts[number, kind] += 1
    return match_scores(true, found, hits, metric)


def match_scores(true: Numbers, found: Numbers, hits: Numbers, metric: str, micro: str = "f1") -> RecordScores:
    """Score counts [records, labels] by macro-F1 if that is `metric`, or else by the overall F1, named `micro`."""
    occurs = true.any(axis=0)
    missed = tuple(np.flatnonzero(occurs & ~hits.any(axis=0)).tolist())
    if metric == "macro_f1":
        scores = linearized(2 * hits[:, occurs], (true + found)[:, occurs])
        return RecordScores(metric, scores, {}, missed, _record_weight(true))
    above, below = (each.sum(axis=1, keepdims=True) for each in (2 * hits, true + found))
    return RecordScores(micro, linearized(above, below), {}, missed, _record_weight(true.sum(axis=1, keepdims=True)))


def token_scores(right: Numbers, lengths: Numbers, metric: str) -> RecordScores:
    """Score a language model from each answer's number of correct tokens and its length."""
    if metric == "whole_answers":
        return RecordScores(metric, (right == lengths).astype(np.float64))
    return RecordScores("token_accuracy", linearized(right[:, None], lengths[:, None]))
