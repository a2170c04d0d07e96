"""The recipe's rules for learning rates, heads, private steps and the local pass. See also step_size.py."""

from math import sqrt

import numpy as np

from raflora.common.recipe.versions import WITH_ADAPTER_MUON, Recipe, recipe_named
from raflora.common.tasks import task_spec

_ONE_BLOCK = 6 * 32 * 32 + 2  # the size of the gradients with which the private step's constants were chosen


def has_local_pass(task: str, recipe: Recipe) -> bool:
    """Return whether a site with the built-in trainer personalizes by one more pass of the rounds' task."""
    return task_spec(task).writes_answers and recipe.ends_with_local_pass


def personalizes_with_muon(task: str) -> bool:
    """Return whether a site whose rounds use Muon keeps it afterwards. AdamW needs the memory for one more moment."""
    return has_local_pass(task, recipe_named(WITH_ADAPTER_MUON))


def slice_rate(recipe: Recipe, *, corrects_drift: bool) -> float:
    """Return the share of the learning rate at which the slice is trained beside Muon."""
    return recipe.corrected_slice_rate if corrects_drift else recipe.slice_rate


def rate_under_skew(recipe: Recipe, mix: float) -> float:
    """Return the factor on all sites' learning rates. One factor for all keeps their mean unbiased."""
    return float(np.interp(mix, (recipe.skewed_mix, recipe.even_mix), (recipe.min_skew_factor, 1.0)))


def rate_below_head(recipe: Recipe, skew: float, num_layers: int) -> float:
    """Return the factor on AdamW's learning rate beside Muon and below a frozen head. `skew` is `rate_under_skew`.

    The steps of all layers add up. The slope bounds that sum for Muon, but not for the slices.
    """
    return max(recipe.min_skew_factor, skew * min(1.0, recipe.full_rate_layers / num_layers))


def rate_in_long_run(recipe: Recipe, factor: float, num_rounds: int) -> float:
    """Return this factor on the learning rate, lowered for a run of many rounds."""
    if num_rounds <= recipe.full_rate_rounds:
        return factor
    return max(recipe.min_skew_factor, factor * sqrt(recipe.full_rate_rounds / num_rounds))


def head_margin(recipe: Recipe, num_classes: int, skew: float, *, of_tokens: bool) -> float:
    """Return the largest margin of the published head. The less the sites will train, the more it keeps."""
    classes = (recipe.few_classes, recipe.many_classes)
    margins = (recipe.few_classes_margin, recipe.many_classes_margin)
    return float((recipe.token_margin if of_tokens else np.interp(num_classes, classes, margins)) / skew**0.5)


def head_confidence(recipe: Recipe, num_classes: int, skew: float) -> float:
    """Return the largest share of its calibrated logits that the published head keeps, whatever its margin."""
    share = np.interp(num_classes, (2, recipe.few_classes), (recipe.two_classes_confidence, 1.0))
    return min(1.0, float(share / skew**0.5))


def head_signal(records: float, classes: int, width: int, variance: float) -> float:
    """Return a private head's largest class sum over its noise. `variance`: in a sum that spends the whole budget."""
    return records / classes / sqrt(width * max(variance, 1e-12))


def head_share(recipe: Recipe, signal: float) -> float:
    """Return the share of the budget that a private head with this `head_signal` needs."""
    return min(recipe.max_head_share, max(recipe.min_head_share, (recipe.head_signal / signal) ** 2))


def head_shares(recipe: Recipe, signal: float, *, rounds_gain: bool = True) -> tuple[float, float, float]:
    """Return the share of the remaining budget that each of the private head's sums takes, for a `head_signal`."""
    whole = head_share(recipe, signal) if rounds_gain else recipe.max_head_share
    mean = whole * recipe.mean_share
    moments = whole * recipe.moments_share
    return mean, moments / (1 - mean), (whole - mean - moments) / (1 - mean - moments)


def noisy_size(recipe: Recipe, size: int) -> float:
    """Return how many of a gradient's values count toward its noise. With many layers, most hardly affect the loss."""
    return float(size * min(1.0, _ONE_BLOCK / size) ** (1 - recipe.size_power))


def step_signal(records: float, size: float, variance: float) -> float:
    """Return the largest sum of gradients of `size` values over its noise. `variance`: of all steps as one sum."""
    return records / sqrt(size * max(variance, 1e-12))


def private_step(recipe: Recipe, learning_rate: float, signal: float, slope: float, *, directions: int) -> float:
    """Return the Frobenius norm of a private federation's step, for cores with so many singular values in all.

    The noise beyond `noisy_size` comes on top of it.
    """
    without_noise = learning_rate * min(
        recipe.private_step / slope**recipe.slope_power, recipe.max_private_step * sqrt(directions)
    )
    return float(without_noise / (1 + (recipe.half_step_signal / signal) ** 2))


def orthogonal_step(recipe: Recipe, learning_rate: float, signal: float, slope: float) -> float:
    """Return the largest spectral norm of a private federation's orthogonalized step."""
    without_noise = min(recipe.orthogonal_step / slope**recipe.orthogonal_slope_power, recipe.max_private_step)
    return float(learning_rate * without_noise / (1 + recipe.orthogonal_half_signal / signal))
