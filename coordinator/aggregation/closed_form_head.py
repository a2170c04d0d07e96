"""The closed-form head: a calibrated linear discriminant (LDA), computed from the sum of the sites' head statistics.

With class means mu_c, overall mean mu, class shares p_c and the within-class covariance C of width d:

    w_c = t (C + shrinkage trace(C) / d I)^-1 (mu_c - mu)        b_c = -w_c . (mu_c + mu) / 2 + log p_c

The scale t is the inverse temperature. It minimizes the expected loss on new records if the classes are Gaussian.
If the classes are then far apart or few, w and b are scaled down together, which changes no prediction. A
confident head already fits the sites' records and leaves the adapter no gradient. Training restores the confidence.

- Known weakness: the classes share one covariance, which fits NER poorly. Training the adapter makes up for it.
- Prior work: Fed3R (arXiv 2406.01116), FedNCM (arXiv 2306.03937) and FedCOF (arXiv 2412.14326).
"""

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.head_statistics import HeadStatistics, Numbers, OutputLayer, label_impurity
from raflora.common.recipe.classifier import head_confidence, head_margin, rate_under_skew
from raflora.common.recipe.versions import FOURTH, Recipe
from raflora.common.system.threads import single_threaded_blas

_MIN_VARIANCE = 1e-6  # relative to the mean square; less is within the rounding error of the statistics
_SAMPLES = 4096  # simulated records on which the temperature is fitted
_SCALES = np.geomspace(1e-3, 1.0, 64)  # the candidates for t, relative to the largest allowed


def with_identity_hidden_layers(adapter: Adapter, layer: OutputLayer, recipe: Recipe = FOURTH) -> Adapter:
    """Return the adapter with the head's square hidden layers and normalization layers set to pass their input on.

    These layers stay frozen, and a random one would lose part of what the base model's features say about the class.
    """
    tensors = dict(adapter.tensors)
    for name, tensor in adapter.tensors.items():
        module, _, kind = name.rpartition(".")
        if kind != "weight" or module == layer.name:
            continue
        if tensor.ndim == 1:
            tensors[name] = np.ones_like(tensor)
        elif tensor.shape == (layer.num_features, layer.num_features):
            tensors[name] = np.float32(recipe.hidden_gain) * np.eye(layer.num_features, dtype=np.float32)
            if f"{module}.bias" in tensors:
                tensors[f"{module}.bias"] = np.full(layer.num_features, recipe.hidden_offset, np.float32)
    return Adapter(adapter.modules, tensors)


def with_closed_form_head(
    adapter: Adapter,
    layer: OutputLayer,
    statistics: HeadStatistics,
    skew: float = 1.0,
    *,
    of_tokens: bool = False,
    recipe: Recipe = FOURTH,
) -> Adapter | None:
    """Return the adapter with the computed output layer, or None if the statistics do not determine one.

    That is the case with fewer than two classes, or with features that do not vary. `skew` is the `skew_factor`.
    The result is deterministic.
    """
    counts = statistics.counts
    if np.count_nonzero(counts) < 2 or counts.sum() <= np.count_nonzero(counts):
        return None
    margin = head_margin(recipe, layer.num_classes, skew, of_tokens=of_tokens)
    with single_threaded_blas():
        found = _discriminant(
            statistics, recipe, max_margin=margin, confidence=head_confidence(recipe, layer.num_classes, skew)
        )
        if found is None:
            return None
        weight, bias = found
        if layer.has_bias:
            head = {f"{layer.name}.weight": weight, f"{layer.name}.bias": bias}
        else:
            head = {f"{layer.name}.weight": weight + np.outer(bias, _constant_direction(statistics))}
    return Adapter(adapter.modules, {**adapter.tensors, **{name: v.astype(np.float32) for name, v in head.items()}})


def skew_factor(site_impurities: float, counts: Numbers, recipe: Recipe = FOURTH) -> float:
    """Return the factor on the learning rate, from the sum of their `site_impurity` and the overall counts."""
    overall = label_impurity(counts)
    return rate_under_skew(recipe, site_impurities / overall) if overall else 1.0


def _discriminant(
    statistics: HeadStatistics, recipe: Recipe, *, max_margin: float, confidence: float
) -> tuple[Numbers, Numbers] | None:
    """Return the weight [classes, width] and the bias [classes]."""
    counts = statistics.counts
    total = statistics.counts.sum()
    is_known = statistics.counts > 0
    sizes = np.maximum(counts, 1.0)
    means = statistics.sums / sizes[:, None]
    center = statistics.sums.sum(axis=0) / total
    scatter = statistics.second_moment - means.T @ statistics.sums
    if np.trace(scatter) <= _MIN_VARIANCE * np.trace(statistics.second_moment):
        return None
    variances, axes = np.linalg.eigh(scatter / (total - is_known.sum()))
    variances = np.maximum(variances, 0.0)
    shrunk = variances + recipe.head_shrinkage * variances.mean()
    whitening = axes / np.sqrt(shrunk)
    centroids = _with_unknown_classes((means - center) @ whitening, is_known, variances / shrunk)
    if not centroids.any():
        return None
    log_shares = np.log(sizes / total)
    scale, margin = _calibrated(centroids, variances / shrunk, counts, log_shares, recipe.calibrated_margin)
    weight = scale * centroids @ whitening.T
    bias = log_shares - scale * np.sum(centroids**2, axis=1) / 2 - weight @ center
    damping = min(confidence, max_margin / margin)
    # Like the weights, the centered bias sums to zero under the class shares, which lets sites infer these shares.
    return damping * weight, damping * (bias - bias @ counts / total)


def _with_unknown_classes(centroids: Numbers, is_known: np.typing.NDArray[np.bool_], variances: Numbers) -> Numbers:
    """Give each class without records a random centroid at the typical distance, which LoRA can learn to use."""
    drawn = np.random.default_rng(0).standard_normal(centroids.shape) * np.sqrt(variances)
    distance = np.median(np.linalg.norm(centroids[is_known], axis=1))
    return np.where(is_known[:, None], centroids, distance * drawn / np.linalg.norm(drawn, axis=1, keepdims=True))


def _calibrated(
    centroids: Numbers, variances: Numbers, counts: Numbers, log_shares: Numbers, max_margin: float
) -> tuple[float, float]:
    """Return t and its margin, fitted on records simulated from the classes' Gaussians in whitened coordinates."""
    shares = counts / counts.sum()
    freedom = variances.sum()
    logits = centroids @ centroids.T - np.sum(centroids**2, axis=1) / 2  # [true class, class], at the class means
    largest = max_margin / (shares @ (np.diag(logits) - logits.mean(axis=1)))
    # New records vary more than those that the head was fitted on, and did not pull their class mean toward themselves.
    inflation = 1.0 / max(1.0 - freedom / counts.sum(), 0.1)
    logits -= np.diag(freedom * inflation / np.maximum(counts, 1.0))
    generator = np.random.default_rng(0)
    labels = generator.choice(len(counts), _SAMPLES, p=shares)
    noise = inflation * np.sqrt(variances) * generator.standard_normal((_SAMPLES, len(variances)))
    simulated = logits[labels] + noise @ centroids.T
    losses = [_cross_entropy(scale * simulated + log_shares, labels) for scale in largest * _SCALES]
    best = float(_SCALES[np.argmin(losses)])
    return float(largest * best), max_margin * best


def _cross_entropy(logits: Numbers, labels: np.typing.NDArray[np.int64]) -> float:
    shifted = logits - logits.max(axis=1, keepdims=True)
    return float(np.mean(np.log(np.exp(shifted).sum(axis=1)) - shifted[np.arange(len(labels)), labels]))


def _constant_direction(statistics: HeadStatistics) -> Numbers:
    """Return the least-squares solution u of u . x = 1, which stands in for the bias in a layer that has none."""
    moment = statistics.second_moment
    ridge = _MIN_VARIANCE * np.trace(moment) * np.eye(len(moment))
    return np.asarray(np.linalg.solve(moment + ridge, statistics.sums.sum(axis=0)), np.float64)
