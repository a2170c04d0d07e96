"""The rules of a private federation: the shares of its budget, and the size of its steps. Pure."""

from dataclasses import dataclass
from math import sqrt

_ONE_BLOCK = 6 * 32 * 32 + 2  # the size of the gradients with which the private step's constants were chosen


@dataclass(frozen=True)
class PrivateConstants:
    """The constants of a private federation (common/privacy/)."""

    # Shares of the budget are measured in 1 / noise^2.
    mean_share: float = 0.05  # of the head's share, for the center;
    moments_share: float = 0.2  # for the whitening; the class sums get the rest
    whitening_floor: float = 0.3  # added to the eigenvalues, relative to their mean plus half the noise's largest
    direction_variance: float = 1.5  # along a class mean, relative to the mean over all directions
    private_margin: float = 4.0  # the means of many classes share the directions that whitening misses
    count_margin: float = 5.0  # a class's noised count is half trusted at this many standard deviations
    head_signal: float = 9.0  # the head gets the share at which a class's sum is this many times its noise,
    min_head_share: float = 0.2  # but within these limits
    max_head_share: float = 0.95
    private_step: float = 450.0  # a step's Frobenius norm at a slope of 1, over the learning rate
    slope_power: float = 0.35  # it falls with this power of the slope; at 1, steep models hardly learn
    max_private_step: float = 100.0  # its largest root mean square singular value, over the learning rate
    half_step_signal: float = 5.0  # the step halves when the sum of all steps is this many times its noise
    size_power: float = 0.5  # beyond one block, the harm of a step's noise grows with this power of its size
    min_step_signal: float = 3.0  # below it, the rounds add nothing to a head, which then gets its largest share

    # `aggregation.private_step = "orthogonal"`. docs/decisions/0049 has the reasons.
    orthogonal_step: float = 90.0  # a step's spectral norm at a slope of 1, over the learning rate
    orthogonal_slope_power: float = 0.8  # the best step falls almost in proportion to the slope
    orthogonal_half_signal: float = 1.0  # takes the place of `half_step_signal`


def head_signal(records: float, classes: int, width: int, variance: float) -> float:
    """Return a private head's largest class sum over its noise. `variance`: in a sum that spends the whole budget."""
    return records / classes / sqrt(width * max(variance, 1e-12))


def head_share(recipe: PrivateConstants, signal: float) -> float:
    """Return the share of the budget that a private head with this `head_signal` needs."""
    return min(recipe.max_head_share, max(recipe.min_head_share, (recipe.head_signal / signal) ** 2))


def head_shares(recipe: PrivateConstants, signal: float, *, rounds_gain: bool = True) -> tuple[float, float, float]:
    """Return the share of the remaining budget that each of the private head's sums takes, for a `head_signal`."""
    whole = head_share(recipe, signal) if rounds_gain else recipe.max_head_share
    mean = whole * recipe.mean_share
    moments = whole * recipe.moments_share
    return mean, moments / (1 - mean), (whole - mean - moments) / (1 - mean - moments)


def noisy_size(recipe: PrivateConstants, size: int) -> float:
    """Return how many of a gradient's values count toward its noise. With many layers, most hardly affect the loss."""
    return float(size * min(1.0, _ONE_BLOCK / size) ** (1 - recipe.size_power))


def step_signal(records: float, size: float, variance: float) -> float:
    """Return the largest sum of gradients of `size` values over its noise. `variance`: of all steps as one sum."""
    return records / sqrt(size * max(variance, 1e-12))


def private_step(
    recipe: PrivateConstants, learning_rate: float, signal: float, slope: float, *, directions: int
) -> float:
    """Return the Frobenius norm of a private federation's step, for cores with so many singular values in all.

    The noise beyond `noisy_size` comes on top of it.
    """
    without_noise = learning_rate * min(
        recipe.private_step / slope**recipe.slope_power, recipe.max_private_step * sqrt(directions)
    )
    return float(without_noise / (1 + (recipe.half_step_signal / signal) ** 2))


def orthogonal_step(recipe: PrivateConstants, learning_rate: float, signal: float, slope: float) -> float:
    """Return the largest spectral norm of a private federation's orthogonalized step."""
    without_noise = min(recipe.orthogonal_step / slope**recipe.orthogonal_slope_power, recipe.max_private_step)
    return float(learning_rate * without_noise / (1 + recipe.orthogonal_half_signal / signal))
