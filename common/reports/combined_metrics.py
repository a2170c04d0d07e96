"""Metrics of all sites' records together that are not means of the sites' values. Standard library only.

Each site reports its own value with the sums that weight it, so these need no class counts.
"""

from collections.abc import Mapping, Sequence
from math import fsum, hypot, sqrt

LABELS_PER_RECORD = "labels_per_record"  # true plus predicted labels, the denominator of micro-F1
REFERENCE_WORDS = "words_per_record"  # the denominator of the word error rate
TARGET_MEAN = "target_mean"
TARGET_SD = "target_sd"
RATIOS = {"f1": LABELS_PER_RECORD, "wer": REFERENCE_WORDS}


def combined_metrics(sites: Sequence[tuple[int, Mapping[str, float]]]) -> dict[str, float]:
    """Return micro-F1, the word error rate, RMSE and R², given each site's number of records and metrics."""
    found = {}
    sites = [(count, own) for count, own in sites if count > 0]
    for name, weight in RATIOS.items():
        parts = [(own[name], count * own[weight]) for count, own in sites if name in own and own.get(weight, 0) > 0]
        if parts:
            found[name] = _mean(parts)
    if errors := [(own["rmse"], count) for count, own in sites if "rmse" in own]:
        total = sum(count for _, count in errors)
        found["rmse"] = hypot(*(rmse * sqrt(count / total) for rmse, count in errors))  # a square could overflow
    if known := [(count, own) for count, own in sites if {"rmse", TARGET_MEAN, TARGET_SD} <= own.keys()]:
        mean = _mean([(own[TARGET_MEAN], count) for count, own in known])
        variance = _mean([(own[TARGET_SD] ** 2 + (own[TARGET_MEAN] - mean) ** 2, count) for count, own in known])
        error = _mean([(own["rmse"] ** 2, count) for count, own in known])
        found |= {TARGET_MEAN: mean, TARGET_SD: sqrt(variance)}
        if variance > 1e-30 * error:
            found["r2"] = 1 - error / variance
    return found


def _mean(weighted: Sequence[tuple[float, float]]) -> float:
    return fsum(value * weight for value, weight in weighted) / fsum(weight for _, weight in weighted)
