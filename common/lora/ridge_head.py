"""The closed-form head for label sets and numbers: a ridge regression, from the sums of x x^T and x y^T.

With the features' covariance C of width d and their covariance c with a target:

    w = (C + shrinkage trace(C) / d I)^-1 c        b = mean(y) - w . mean(x)

For a label, this fit is rescaled to the log-odds of two Gaussians, those of its records and of the others. As for the
linear discriminant, a confident head is then damped, which changes no decision and leaves the adapter a gradient.

A label's c and mean(y) are means over the records in which it is known. The number of the others is the amount by which
the label's entry on the diagonal of the second moment exceeds the sum of all labels, so it adds up over sites.
"""

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.head_statistics import HeadStatistics, Numbers, OutputLayer
from raflora.common.recipe.versions import FOURTH, Recipe
from raflora.common.system.threads import single_threaded_blas

_MIN_VARIANCE = 1e-6  # relative to the mean square; less is within the rounding error of the statistics


def with_ridge_head(
    adapter: Adapter, layer: OutputLayer, sums: HeadStatistics, *, of_labels: bool, recipe: Recipe = FOURTH
) -> Adapter | None:
    """Return the adapter with the computed output layer, or None if the features do not vary. Deterministic."""
    total = float(sums.counts.sum())
    width = layer.num_features
    means = sums.sums[0] / max(total, 1.0)
    moment = sums.second_moment[:width] / max(total, 1.0)
    if of_labels:
        unknown = np.rint(np.diag(sums.second_moment)[width:] - sums.sums[0, width:].sum()).clip(0, total)
        scale = max(total, 1.0) / np.maximum(total - unknown, 1.0)
        means[width:] *= scale
        moment[:, width:] *= scale
    covariance, cross = np.hsplit(moment - np.outer(means[:width], means), [width])
    if np.trace(covariance) <= _MIN_VARIANCE * np.trace(moment):
        return None
    with single_threaded_blas():  # the result can depend on the number of threads
        weight = np.linalg.solve(
            covariance + recipe.head_shrinkage * np.trace(covariance) / width * np.eye(width), cross
        ).T
        offset = means[width:]
        if of_labels:
            weight, offset = _log_odds(weight, covariance, cross, offset, total, max_gap=recipe.label_gap)
        bias = offset - weight @ means[:width]
        if not layer.has_bias:  # the direction u with u . x = 1 stands in for the bias
            ridged = moment[:, :width] + _MIN_VARIANCE * np.trace(moment) * np.eye(width)
            weight = weight + np.outer(bias, np.linalg.solve(ridged, means[:width]))
    head = {f"{layer.name}.weight": weight, **({f"{layer.name}.bias": bias} if layer.has_bias else {})}
    return Adapter(adapter.modules, {**adapter.tensors, **{name: v.astype(np.float32) for name, v in head.items()}})


def without_small_groups(
    sums: HeadStatistics, layer: OutputLayer, min_records: int, unknown: Numbers | None = None
) -> HeadStatistics:
    """Return a site's statistics of label sets without what the head does not need or a few records would reveal.

    A label that fewer than `min_records` records have, or lack, counts as if none, or all, had it. How often two labels
    occur together is replaced by an upper bound. For each label, `unknown` [labels, features + 1] holds the sum of the
    features of the records in which it is unknown, and their number.
    """
    width = layer.num_features
    total = sums.counts[0]
    first = sums.sums.copy()
    second = sums.second_moment.copy()
    unknown = np.zeros((layer.num_targets, width + 1)) if unknown is None else unknown
    known = np.where(total - unknown[:, -1] < min(min_records, total), 0.0, total - unknown[:, -1])
    mean = first[0, :width] / max(total, 1.0)
    for place, count, others in zip(range(width, layer.width), known, unknown[:, :-1], strict=True):
        if not count or min(first[0, place], count - first[0, place]) < min_records:
            first[0, place] = float(2 * first[0, place] > count) * count
            second[place, :width] = first[0, place] * mean
        elif count < total:  # the coordinator subtracts the mean of all records, not that of the known ones
            second[place, :width] += first[0, place] * (mean - (first[0, :width] - others) / count)
        second[:width, place] = second[place, :width]
    second[width:, width:] = np.diag(first[0, width:].sum() + total - known)
    return HeadStatistics(sums.counts, first, second)


def _log_odds(
    weight: Numbers, covariance: Numbers, cross: Numbers, shares: Numbers, total: float, *, max_gap: float
) -> tuple[Numbers, Numbers]:
    """Return the weight of each label's logit, and the logit at the mean of the features."""
    is_known = (shares * total >= 0.5) & ((1 - shares) * total >= 0.5)
    shares = shares.clip(0.5 / total, 1 - 0.5 / total)
    spread = shares * (1 - shares)
    distance = is_known * np.sum(weight * cross.T, axis=1) / spread  # between the mean fits of the two groups
    within = np.sum((weight @ covariance) * weight, axis=1) - distance**2 * spread
    slope = distance / np.maximum(within, _MIN_VARIANCE * spread)
    offset = np.log(shares / (1 - shares)) - slope * distance * (0.5 - shares)
    damping = max_gap / np.maximum(max_gap, slope * distance)
    # A label without records gets a random direction, which LoRA can learn to use.
    drawn = np.random.default_rng(0).standard_normal(weight.shape) / np.sqrt(np.trace(covariance))
    return np.where(is_known[:, None], (damping * slope)[:, None] * weight, drawn), damping * offset
