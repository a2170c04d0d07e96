"""The private closed-form head, computed from three noised sums (common/privacy/head_sums.py). Deterministic.

The first sum gives the features' center. The second gives their strongest directions, as far as these stand out from
the noise. The third gives the class means of the whitened features, which are shrunk by the share that is noise:

    w_c = mu_c / v        b_c = -|mu_c|^2 / (2 v) + log p_c

v is the variance of a whitened direction. Counts that the noise hides are taken as equal, and the means of such classes
get a common length, because dividing by a noisy count would decide the prediction.
"""

from dataclasses import dataclass
from math import sqrt

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.head_statistics import Numbers, OutputLayer
from raflora.common.privacy import head_sums as sums
from raflora.common.privacy.head_sums import Whitening
from raflora.common.privacy.queries import LENGTH_BINS, Query, matrix_shape
from raflora.common.recipe.versions import Recipe
from raflora.common.tasks import Target

_TYPICAL_SPREAD = 0.05  # the squared length of a class mean of unit vectors
_VISIBLE = 3.0  # standard deviations of the noise, above which a bin of the histogram counts
_MAX_WEIGHT = 999.0  # from 1,000 on, the coordinator rejects an adapter as diverged


@dataclass(frozen=True, eq=False)
class NoisedSum:
    """One of the head's sums, without the weights of its parts."""

    matrix: Numbers
    noise: float  # the standard deviation of an entry
    total: float  # the number of feature vectors, each weighted by the share that clipping kept
    length: float  # their typical length before they were scaled


def read_sum(values: Numbers, variance: float, query: Query, layer: OutputLayer) -> NoisedSum:
    """Split an unmasked sum whose noise has this variance."""
    matrix = values[:-LENGTH_BINS].reshape(matrix_shape(query, layer))
    bins = values[-LENGTH_BINS:]
    is_seen = np.convolve((bins > _VISIBLE * sqrt(variance)) | (bins == bins.max()), np.ones(3), "same") > 0
    is_seen &= np.abs(np.arange(LENGTH_BINS) - bins.argmax()) <= LENGTH_BINS // 8
    weights = np.maximum(bins, 1e-9) * is_seen
    length = float(np.exp(weights @ np.log(sums.BIN_LENGTHS) / weights.sum()))
    total = max(1.0, float(weights.sum()) / sums.LENGTH_WEIGHT)
    return NoisedSum(matrix / sums.MATRIX_WEIGHT, sqrt(variance) / sums.MATRIX_WEIGHT, total, length)


def centering(mean: NoisedSum) -> Whitening:
    """Return the map that subtracts the center."""
    direction = mean.matrix[0]
    square = float(direction @ direction)
    signal = max(0.0, square - len(direction) * mean.noise**2)
    # The directions nearly coincide, so the sum's length counts them better than the histogram does.
    center = mean.length * direction * signal / max(square, 1e-30) / max(mean.total, sqrt(signal))
    return Whitening(center, np.zeros((0, len(center))), np.zeros(0))


def whitening(moments: NoisedSum, earlier: Whitening, recipe: Recipe) -> Whitening:
    """Return the map that also shortens the directions whose eigenvalues lie above the noise's spectrum."""
    width = len(earlier.center)
    values, axes = np.linalg.eigh((moments.matrix + moments.matrix.T) / 2)
    edge = moments.noise * sqrt(2 * width)
    count = min(int(np.sum(values > edge)), sums.MAX_WHITENING_BYTES // (4 * width + 4) - 1)
    seen = values[width - count :]
    true = (seen + np.sqrt(seen**2 - edge**2)) / 2  # noise moves an eigenvalue t to t + edge^2 / (4 t)
    floor = recipe.whitening_floor * (moments.total / width + edge / 2)
    return Whitening(earlier.center, axes[:, width - count :].T, np.sqrt(floor / (true + floor)))


def with_private_head(
    adapter: Adapter, layer: OutputLayer, classes: NoisedSum, used: Whitening, *, target: Target, recipe: Recipe
) -> Adapter:
    """Return the adapter with the output layer for the class sums of features that were whitened by `used`."""
    directions = classes.matrix[:, :-1] / sums.DIRECTION_WEIGHT
    counts = classes.matrix[:, -1] / sums.COUNT_WEIGHT
    noise = classes.noise / sums.DIRECTION_WEIGHT, classes.noise / sums.COUNT_WEIGHT
    if layer.num_targets:
        weight, bias = _per_target(directions, counts, noise, target, recipe)
    else:
        weight, bias = _discriminant(directions, counts, noise, classes.total, recipe)
    weight = used.shortened(weight) / classes.length
    bias = bias - weight @ used.center
    head = {f"{layer.name}.weight": weight, f"{layer.name}.bias": bias}
    if not layer.has_bias:  # the component along the center is nearly constant, and stands in for the bias
        constant = used.center / max(float(used.center @ used.center), 1e-30)
        head = {f"{layer.name}.weight": weight + np.outer(bias, constant)}
    # If the noise hides the features' length, the head can have any scale. Another attempt would only cost budget.
    scale = _MAX_WEIGHT / max(_MAX_WEIGHT, *(float(np.abs(values).max()) for values in head.values()))
    scaled = {name: (scale * values).astype(np.float32) for name, values in head.items()}
    return Adapter(adapter.modules, {**adapter.tensors, **scaled})


def _discriminant(
    directions: Numbers, counts: Numbers, noise: tuple[float, float], total: float, recipe: Recipe
) -> tuple[Numbers, Numbers]:
    """Return the weight and the bias for whitened directions."""
    (classes, width) = directions.shape
    equal = total / len(directions)
    kept = max(0.0, 1 - noise[1] ** 2 / max(float(np.mean((counts - equal) ** 2)), 1e-30))
    counts = np.maximum(equal + kept * (counts - equal), min(equal, max(0.5, noise[1])))
    overall = _denoised(directions.sum(axis=0, keepdims=True), classes * noise[0] ** 2)[0] / counts.sum()
    offsets = directions - np.outer(counts, overall)
    lengths = np.maximum(np.linalg.norm(offsets, axis=1), 1e-30)
    error = width * noise[0] ** 2
    # The typical squared length of a class mean, mostly from the classes in which the noise leaves it visible.
    certainty = 1 / (2 / width * (error / counts**2) ** 2 + _TYPICAL_SPREAD**2)
    spread = max(float(np.average((lengths**2 - error) / counts**2, weights=certainty)), _TYPICAL_SPREAD / 100)
    own = lengths * spread * counts / (spread * counts**2 + error)
    trust = 1 / (1 + (recipe.count_margin * np.hypot(noise[1], 1e-9) / counts) ** 2)
    common = np.average(own, weights=1 - trust + 1e-9)
    means = offsets * ((trust * own + (1 - trust) * common) / lengths)[:, None]
    weight = means * width / recipe.direction_variance
    shares = counts / counts.sum()
    damping = recipe.private_margin / max(recipe.private_margin, float(shares @ np.sum(weight * means, axis=1)))
    return damping * weight, damping * (np.log(shares) - np.sum(weight * (means / 2 + overall), axis=1))


def _per_target(
    directions: Numbers, counts: Numbers, noise: tuple[float, float], target: Target, recipe: Recipe
) -> tuple[Numbers, Numbers]:
    """Return the weight and the bias of a regression, or of each label's log-odds against the other records."""
    total = max(1.0, counts[-1] / sums.TOTAL_WEIGHT)
    width = directions.shape[1]
    overall = _denoised(directions[-1:], noise[0] ** 2)[0] / sums.TOTAL_WEIGHT / total
    found, unknown = np.split(counts[:-1] / sums.TARGET_WEIGHT, 2)
    offsets = directions[: len(found)] / sums.TARGET_WEIGHT - np.outer(found, overall)
    offsets = _denoised(offsets, (noise[0] / sums.TARGET_WEIGHT) ** 2)
    precision = width / recipe.direction_variance
    if target is Target.NUMBER:
        weight = 2 * precision * offsets / total
        return weight, 2 * found / total - weight @ overall
    least = min(total / 2, max(0.5, noise[1]))
    known = np.maximum(total - unknown * (unknown > _VISIBLE * noise[1]), 2 * least)
    found = np.clip(found, least, known - least)
    with_label = offsets / found[:, None]
    without = -offsets / np.maximum(total - found, least)[:, None]
    weight = precision * (with_label - without)
    return weight, np.log(found / (known - found)) - np.sum(weight * ((with_label + without) / 2 + overall), axis=1)


def _denoised(rows: Numbers, variance: float) -> Numbers:
    """Shrink each row by the share of its squared length that is noise (James and Stein)."""
    squares = np.maximum(np.sum(rows**2, axis=1, keepdims=True), 1e-30)
    return np.asarray(rows * np.maximum(1 - rows.shape[1] * variance / squares, 1e-3), np.float64)
