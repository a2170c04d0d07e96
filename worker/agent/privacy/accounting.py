"""Privacy accounting for DP-SGD with privacy loss distributions (PLD): epsilon from noise, and noise from epsilon.

Two datasets are neighbors if one has a record that the other lacks. Each DP-SGD step is then a Poisson-subsampled
Gaussian mechanism, whose privacy loss has a known distribution. Losses add up over steps, so their distributions are
convolved (Koskela et al., "Computing tight differential privacy guarantees using FFT"). Each distribution is
discretized pessimistically ("connect the dots", Doroshenko et al. 2022), so the reported epsilon is an upper bound.

The module needs only NumPy. The dp-accounting library would add scipy, dm-tree and attrs<24 to every site.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, cast

import numpy as np

from raflora.common.errors import InvalidRequest

MIN_NOISE = 0.3  # below this noise multiplier, a single full-batch step costs an epsilon above 10
MAX_NOISE = 1000.0  # above this noise multiplier, the model learns nothing
MIN_DELTA = 1e-10  # the smallest delta that floating-point convolutions can distinguish from zero
_NOISE_LEVELS = 2048  # geometric steps between the two noise limits; the result is at most 1.004 times the optimum
_TAIL = 9.5  # standard deviations beyond which a Gaussian has less than 1e-20 of its mass
_FINENESS = 0.05  # grid spacing, in standard deviations of an average step's loss
_MOST_POINTS = 1 << 19  # maximum grid size; a coarser grid overestimates epsilon and never underestimates it
_NEGLIGIBLE = 1e-4  # fraction of delta reserved for mass outside the grid, which counts as infinite loss
_LARGEST_EXPONENT = 300.0  # well below floating-point overflow
_NEAR = 100  # the grid is dense for this many points on each side of 0; beyond, the spacing is loss / _NEAR

type Array = np.ndarray[Any, np.dtype[np.float64]]
type GridIndices = np.ndarray[Any, np.dtype[np.int64]]
type Spectrum = np.ndarray[Any, np.dtype[np.complex128]]
_POWERS: Array = np.geomspace(1e-2, 1e3, 21)  # orders of the exponential moments used in the Chernoff bound


@dataclass(frozen=True)
class Steps:
    """A number of DP-SGD steps with the same noise multiplier and sampling rate."""

    noise: float  # noise multiplier: the standard deviation in units of the clipping norm
    sampling_rate: float  # independent probability that a record is in a batch (Poisson sampling)
    count: int

    def __post_init__(self) -> None:
        if not (self.noise > 0 and 0 < self.sampling_rate <= 1 and self.count >= 1):
            raise InvalidRequest(f"privacy: {self}; expected noise > 0, 0 < sampling_rate <= 1 and count >= 1")


def compute_epsilon(steps: Sequence[Steps], delta: float) -> float:
    """Return the epsilon of the composition of these steps at `delta`; 0 if there are no steps."""
    if not MIN_DELTA <= delta < 1:
        raise InvalidRequest(f"privacy: delta {delta:g}; {MIN_DELTA:g} up to 1 is expected")
    return _cost_of((), _merged(steps), delta)


def noise_for(epsilon: float, delta: float, *, spent: Sequence[Steps], planned: Sequence[tuple[float, int]]) -> float:
    """Return the smallest noise multiplier with which the planned steps fit in the remaining privacy budget.

    `planned` holds (sampling rate, count) pairs. Returns infinity if no value up to MAX_NOISE is enough.
    """
    before = _merged(spent)

    def cost_of(rung: int) -> float:
        return _cost_of(before, _merged([Steps(_noise_at(rung), rate, count) for rate, count in planned]), delta)

    if cost_of(_NOISE_LEVELS) > epsilon:
        return math.inf
    too_little = -1
    enough = _NOISE_LEVELS
    while enough - too_little > 1:
        rung = (too_little + enough) // 2
        too_little, enough = (too_little, rung) if cost_of(rung) <= epsilon else (rung, enough)
    return _noise_at(enough)


def _noise_at(rung: int) -> float:
    return float(MIN_NOISE * (MAX_NOISE / MIN_NOISE) ** (rung / _NOISE_LEVELS))


@lru_cache(maxsize=1024)  # searches for the noise try the same levels
def _cost_of(before: tuple[Steps, ...], steps: tuple[Steps, ...], delta: float) -> float:
    """Return the epsilon of `before` and `steps` together. The work for `before` is cached across calls."""
    if not (before or steps):
        return 0.0
    return max(_epsilon(before, steps, delta, with_record=with_record) for with_record in (True, False))


def _merged(steps: Sequence[Steps]) -> tuple[Steps, ...]:
    counts: dict[tuple[float, float], int] = {}
    for each in steps:
        key = each.noise, each.sampling_rate
        counts[key] = counts.get(key, 0) + each.count
    return tuple(Steps(noise, rate, count) for (noise, rate), count in counts.items())


@dataclass(frozen=True)
class _Losses:
    """The privacy loss distribution of one step, discretized on the grid."""

    places: GridIndices  # grid indices
    probabilities: Array
    infinite: float  # probability of an infinite loss
    moments: Array  # [2, powers]; logarithms of the means of exp(-power * loss) and exp(power * loss)


def _epsilon(before: tuple[Steps, ...], new: tuple[Steps, ...], delta: float, *, with_record: bool) -> float:
    steps = (*before, *new)
    squares = sum(each.count * (each.sampling_rate / each.noise) ** 2 for each in steps)
    width = _FINENESS * math.sqrt(squares / sum(each.count for each in steps))
    width = 2 ** (math.floor(2 * math.log2(width)) / 2)  # round to a few values, so that cached results are reused
    while True:
        if max(np.ptp(_bounds(each, with_record=with_record)) for each in steps) / width <= _MOST_POINTS:
            losses = [_losses(each.noise, each.sampling_rate, width, with_record=with_record) for each in steps]
            low, high = _range(steps, losses, log_outside=math.log(delta * _NEGLIGIBLE))
            if (high - low) / width <= _MOST_POINTS:
                break
        width *= 2
    first = math.floor(low / width)
    size = 1 << (math.ceil(high / width) - first + 1).bit_length()
    spectrum = _spectrum(before, width, size, with_record=with_record) * _spectrum(
        new, width, size, with_record=with_record
    )
    sums = np.roll(np.fft.irfft(spectrum, size), -(first % size)).clip(min=0)
    infinite = 2 * delta * _NEGLIGIBLE + sum(
        each.count * loss.infinite for each, loss in zip(steps, losses, strict=True)
    )
    return _epsilon_at(delta - infinite, np.arange(first, first + size, dtype=np.float64) * width, sums)


@lru_cache(maxsize=4)  # the spent steps and the candidate steps, each in both directions
def _spectrum(steps: tuple[Steps, ...], width: float, size: int, *, with_record: bool) -> Spectrum:
    """Return the Fourier transform of the distribution of the steps' total loss."""
    found = np.ones(size // 2 + 1, dtype=np.complex128)
    for each in steps:
        loss = _losses(each.noise, each.sampling_rate, width, with_record=with_record)
        found *= _power(np.fft.rfft(np.bincount(loss.places % size, loss.probabilities, size)), each.count)
    return found


def _power(base: Spectrum, count: int) -> Spectrum:
    """Exponentiate by squaring. NumPy's power is fifty times slower for exponents above 100."""
    if count == 1:
        return base
    half = _power(base, count // 2)
    return half * half * base if count % 2 else half * half


def _epsilon_at(delta: float, losses: Array, probabilities: Array) -> float:
    """Return the epsilon at which the mean of max(0, 1 - exp(epsilon - loss)) falls to delta."""
    positive = losses > 0
    losses = losses[positive]
    probabilities = probabilities[positive]
    above = np.cumsum(probabilities[::-1])[::-1]
    if not len(above) or above[0] <= delta:
        return 0.0
    # For epsilon between two losses, the mean is above - exp(epsilon - most) * scaled, both taken at the larger loss.
    most = losses[np.flatnonzero(above > delta)[-1]]
    scaled = np.cumsum((probabilities * np.exp(np.minimum(most - losses, _LARGEST_EXPONENT)))[::-1])[::-1]
    before = np.concatenate([[0.0], losses[:-1]])
    lost = above - np.exp(np.minimum(before - most, _LARGEST_EXPONENT)) * scaled
    if lost[0] <= delta:
        return 0.0
    last = np.flatnonzero(lost > delta)[-1]
    return float(min(losses[last], most + math.log((above[last] - delta) / scaled[last])))


def _bounds(steps: Steps, *, with_record: bool) -> tuple[float, float]:
    """Return the range of one step's loss, ignoring the negligible tails."""
    ends = _loss(steps, -_TAIL * steps.noise), _loss(steps, 1 + _TAIL * steps.noise)
    return ends if with_record else (-ends[1], -ends[0])


def _loss(steps: Steps, seen: float) -> float:
    """Return the privacy loss at output `seen`, for the dataset with the record against the one without it."""
    rate = steps.sampling_rate
    exponent = (2 * seen - 1) / (2 * steps.noise**2)
    return exponent if rate == 1 else float(np.logaddexp(math.log1p(-rate), math.log(rate) + exponent))


@lru_cache(maxsize=1024)
def _losses(noise: float, sampling_rate: float, width: float, *, with_record: bool) -> _Losses:
    """Discretize one step's loss. Each interval's mass is split between its ends, preserving it for both datasets."""
    steps = Steps(noise, sampling_rate, 1)
    low, high = _bounds(steps, with_record=with_record)
    places = _grid_indices(math.floor(low / width), math.ceil(high / width))
    grid = places.astype(np.float64) * width
    edges = _inverse_loss(steps, grid if with_record else -grid[::-1])
    without = _between(edges / noise)
    with_it = (1 - sampling_rate) * without + sampling_rate * _between((edges - 1) / noise)
    mine, other = (with_it, without) if with_record else (without[::-1], with_it[::-1])
    upper = ((mine - np.exp(grid[:-1]) * other) / -np.expm1(-np.diff(grid))).clip(0, mine)
    probabilities = np.zeros(len(grid))
    probabilities[:-1] += mine - upper
    probabilities[1:] += upper
    # The missing mass is in the tails. Counting it as infinite loss never underestimates epsilon.
    infinite = max(0.0, 1 - math.fsum(probabilities.tolist()))
    return _Losses(places, probabilities, infinite, _moments(grid, probabilities))


def _grid_indices(first: int, last: int) -> GridIndices:
    """Return grid indices from `first` to `last`, dense near 0, where almost all of the probability mass is."""
    furthest = max(abs(first), abs(last), _NEAR)
    growing = _NEAR * (1 + 1 / _NEAR) ** np.arange(math.log(furthest / _NEAR) * (_NEAR + 1) + 1)
    side = np.concatenate([np.arange(_NEAR), np.unique(growing.astype(np.int64))])
    both = np.concatenate([-side[:0:-1], side])
    return np.concatenate([[first], both[(both > first) & (both < last)], [last]])


def _moments(losses: Array, probabilities: Array) -> Array:
    exponents = np.multiply.outer([-1.0, 1.0], np.multiply.outer(_POWERS, losses))
    top = exponents.max(axis=-1, keepdims=True)
    found: Array = top[..., 0] + np.log(np.exp(exponents - top) @ probabilities)
    return found


def _inverse_loss(steps: Steps, losses: Array) -> Array:
    """Invert `_loss`. The result is minus infinity where no output has so small a loss."""
    rate = steps.sampling_rate
    noise = steps.noise
    if rate == 1:
        return cast(Array, noise**2 * losses + 0.5)
    with np.errstate(divide="ignore"):
        return cast(Array, noise**2 * np.log(np.maximum(np.expm1(losses) + rate, 0) / rate) + 0.5)


def _between(edges: Array) -> Array:
    """Return the standard normal probability between adjacent edges, with high precision in both tails."""
    tails = np.array([math.erfc(edge) / 2 for edge in (np.abs(edges) / math.sqrt(2)).tolist()])
    below = np.where(edges <= 0, tails, 1 - tails)
    above = np.where(edges <= 0, 1 - tails, tails)
    return np.where(edges[1:] <= 0, np.diff(below), -np.diff(above))


def _range(steps: Sequence[Steps], losses: Sequence[_Losses], *, log_outside: float) -> tuple[float, float]:
    """Return a Chernoff interval for the total loss, with at most exp(log_outside) of the mass beyond each end."""
    moments = sum(each.count * loss.moments for each, loss in zip(steps, losses, strict=True))
    low, high = ((moments - log_outside) / _POWERS).min(axis=1).tolist()
    return -low, high
