"""What private training costs: the epsilon of steps with noise on sampled batches, and the noise that a budget needs.

Pure numbers, no torch. Two data sets are neighbours if one has a record that the other has not. Each step of DP-SGD is
then a Gaussian on a Poisson sample, whose privacy loss is a known distribution. Losses of many steps add up, so their
distributions are convolved (Koskela et al., "Computing tight differential privacy guarantees using FFT"). Every loss is
moved onto a grid without ever making the sum look smaller ("connect the dots", Doroshenko et al. 2022): what is told
is never below the truth. The library dp-accounting would bring scipy, dm-tree and an attrs below 24 to every site.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, TypeAlias

import numpy as np

from raflora.common.errors import InvalidRequest

LEAST_NOISE = 0.3  # below, a single step of a whole batch costs an epsilon of more than ten
MOST_NOISE = 1000.0  # above, nothing is learnt
LEAST_DELTA = 1e-10  # what floating-point convolutions can tell from zero
_RUNGS = 2048  # from the least noise to the most; a chosen one is at most 1.004 times the smallest that would do
_TAIL = 9.5  # standard deviations beyond which a Gaussian has less than 1e-20
_FINENESS = 0.05  # of the grid, in standard deviations of a step's loss, on the average
_MOST_POINTS = 1 << 19  # of the grid; a coarser one tells more than the truth, never less
_NEGLIGIBLE = 1e-4  # of delta, for what lies outside the grid; it is counted as lost
_LARGEST_EXPONENT = 300.0  # far from what a float cannot hold
_NEAR = 100  # points of the grid on either side of 0 that are all taken; beyond, each is so much of its loss further

Array: TypeAlias = np.ndarray[Any, np.dtype[np.float64]]
Places: TypeAlias = np.ndarray[Any, np.dtype[np.int64]]
Spectrum: TypeAlias = np.ndarray[Any, np.dtype[np.complex128]]
_POWERS: Array = np.geomspace(1e-2, 1e3, 21)  # of the losses, whose means bound how large a sum is


@dataclass(frozen=True)
class Steps:
    """Optimizer steps under the same noise."""

    noise: float  # standard deviation, in units of the norm that a record's gradient is clipped to
    sampling_rate: float  # with which each record is in a batch, by itself
    count: int

    def __post_init__(self) -> None:
        if not (self.noise > 0 and 0 < self.sampling_rate <= 1 and self.count >= 1):
            raise InvalidRequest(f"privacy: {self}; noise above 0, a rate above 0 and up to 1, and a step are expected")


def compute_epsilon(steps: Sequence[Steps], delta: float) -> float:
    """The epsilon of all these steps together, at this delta; 0 for none."""
    if not LEAST_DELTA <= delta < 1:
        raise InvalidRequest(f"privacy: delta {delta:g}; {LEAST_DELTA:g} up to 1 is expected")
    return _cost_of((), _merged(steps), delta)


def noise_for(epsilon: float, delta: float, *, spent: Sequence[Steps], planned: Sequence[tuple[float, int]]) -> float:
    """The least noise under which the planned steps (sampling rate, count) fit into what is left of epsilon.

    Infinite if none up to MOST_NOISE does.
    """
    before = _merged(spent)

    def cost_of(rung: int) -> float:
        return _cost_of(before, _merged([Steps(_noise_at(rung), rate, count) for rate, count in planned]), delta)

    if cost_of(_RUNGS) > epsilon:
        return math.inf
    too_little, enough = -1, _RUNGS
    while enough - too_little > 1:
        rung = (too_little + enough) // 2
        too_little, enough = (too_little, rung) if cost_of(rung) <= epsilon else (rung, enough)
    return _noise_at(enough)


def _noise_at(rung: int) -> float:
    return float(LEAST_NOISE * (MOST_NOISE / LEAST_NOISE) ** (rung / _RUNGS))


def _cost_of(before: tuple[Steps, ...], steps: tuple[Steps, ...], delta: float) -> float:
    """Epsilon of both together; what is reckoned of the former is kept for the next call."""
    if not (before or steps):
        return 0.0
    return max(_epsilon(before, steps, delta, has_more=has_more) for has_more in (True, False))


def _merged(steps: Sequence[Steps]) -> tuple[Steps, ...]:
    counts: dict[tuple[float, float], int] = {}
    for each in steps:
        key = each.noise, each.sampling_rate
        counts[key] = counts.get(key, 0) + each.count
    return tuple(Steps(noise, rate, count) for (noise, rate), count in counts.items())


@dataclass(frozen=True)
class _Losses:
    """The privacy loss of one step, on points of the grid."""

    places: Places  # the points' numbers
    probabilities: Array
    infinite: float  # probability of a loss without bound
    moments: Array  # [2, powers]; logarithms of the means of exp(-power * loss) and exp(power * loss)


def _epsilon(before: tuple[Steps, ...], new: tuple[Steps, ...], delta: float, *, has_more: bool) -> float:
    steps = (*before, *new)
    squares = sum(each.count * (each.sampling_rate / each.noise) ** 2 for each in steps)
    width = _FINENESS * math.sqrt(squares / sum(each.count for each in steps))
    width = 2 ** (math.floor(2 * math.log2(width)) / 2)  # of few, so that what is known of a step serves again
    while True:
        if max(np.ptp(_bounds(each, has_more=has_more)) for each in steps) / width <= _MOST_POINTS:
            losses = [_losses(each.noise, each.sampling_rate, width, has_more=has_more) for each in steps]
            low, high = _range(steps, losses, log_outside=math.log(delta * _NEGLIGIBLE))
            if (high - low) / width <= _MOST_POINTS:
                break
        width *= 2
    first = math.floor(low / width)
    size = 1 << (math.ceil(high / width) - first + 1).bit_length()
    spectrum = _spectrum(before, width, size, has_more=has_more) * _spectrum(new, width, size, has_more=has_more)
    sums = np.roll(np.fft.irfft(spectrum, size), -(first % size)).clip(min=0)
    infinite = 2 * delta * _NEGLIGIBLE + sum(
        each.count * loss.infinite for each, loss in zip(steps, losses, strict=True)
    )
    return _epsilon_at(delta - infinite, np.arange(first, first + size, dtype=np.float64) * width, sums)


@lru_cache(maxsize=4)  # in either direction of what is spent, and of what is tried beside it
def _spectrum(steps: tuple[Steps, ...], width: float, size: int, *, has_more: bool) -> Spectrum:
    """Fourier's transform of the distribution of the steps' losses together."""
    found = np.ones(size // 2 + 1, dtype=np.complex128)
    for each in steps:
        loss = _losses(each.noise, each.sampling_rate, width, has_more=has_more)
        found *= _power(np.fft.rfft(np.bincount(loss.places % size, loss.probabilities, size)), each.count)
    return found


def _power(base: Spectrum, count: int) -> Spectrum:
    """By squaring; numpy's own takes fifty times as long for more than a hundred."""
    if count == 1:
        return base
    half = _power(base, count // 2)
    return half * half * base if count % 2 else half * half


def _epsilon_at(delta: float, losses: Array, probabilities: Array) -> float:
    """Where the mean of (1 - exp(epsilon - loss)), as far as it is positive, falls to delta."""
    positive = losses > 0
    losses, probabilities = losses[positive], probabilities[positive]
    above = np.cumsum(probabilities[::-1])[::-1]
    if not len(above) or above[0] <= delta:
        return 0.0
    # For an epsilon between two losses the mean is above - exp(epsilon - most) * scaled, each from the next loss on.
    most = losses[np.flatnonzero(above > delta)[-1]]
    scaled = np.cumsum((probabilities * np.exp(np.minimum(most - losses, _LARGEST_EXPONENT)))[::-1])[::-1]
    before = np.concatenate([[0.0], losses[:-1]])
    lost = above - np.exp(np.minimum(before - most, _LARGEST_EXPONENT)) * scaled
    if lost[0] <= delta:
        return 0.0
    last = np.flatnonzero(lost > delta)[-1]
    return float(min(losses[last], most + math.log((above[last] - delta) / scaled[last])))


def _bounds(steps: Steps, *, has_more: bool) -> tuple[float, float]:
    """Of the loss, as far as it is probable at all."""
    ends = _loss(steps, -_TAIL * steps.noise), _loss(steps, 1 + _TAIL * steps.noise)
    return ends if has_more else (-ends[1], -ends[0])


def _loss(steps: Steps, seen: float) -> float:
    """Of the data set that has the record against the one that has not, where `seen` was the step's result."""
    rate, exponent = steps.sampling_rate, (2 * seen - 1) / (2 * steps.noise**2)
    return exponent if rate == 1 else float(np.logaddexp(math.log1p(-rate), math.log(rate) + exponent))


@lru_cache(maxsize=1024)
def _losses(noise: float, sampling_rate: float, width: float, *, has_more: bool) -> _Losses:
    """Between two points of the grid the probabilities under both data sets are kept, by what each point gets."""
    steps = Steps(noise, sampling_rate, 1)
    low, high = _bounds(steps, has_more=has_more)
    places = _places(math.floor(low / width), math.ceil(high / width))
    grid = places.astype(np.float64) * width
    edges = _seen(steps, grid if has_more else -grid[::-1])
    without = _between(edges / noise)
    with_it = (1 - sampling_rate) * without + sampling_rate * _between((edges - 1) / noise)
    mine, other = (with_it, without) if has_more else (without[::-1], with_it[::-1])
    upper = ((mine - np.exp(grid[:-1]) * other) / -np.expm1(-np.diff(grid))).clip(0, mine)
    probabilities = np.zeros(len(grid))
    probabilities[:-1] += mine - upper
    probabilities[1:] += upper
    # What is missing lies in the tails; as a loss without bound it is never told too small.
    infinite = max(0.0, 1 - math.fsum(probabilities.tolist()))
    return _Losses(places, probabilities, infinite, _moments(grid, probabilities))


def _places(first: int, last: int) -> Places:
    """Numbers of points from the first to the last: dense near 0, where nearly all probability is."""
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


def _seen(steps: Steps, losses: Array) -> Array:
    """The inverse of `_loss`; minus infinity where no result has so small a loss."""
    rate, noise = steps.sampling_rate, steps.noise
    if rate == 1:
        return noise**2 * losses + 0.5
    with np.errstate(divide="ignore"):
        return noise**2 * np.log(np.maximum(np.expm1(losses) + rate, 0) / rate) + 0.5


def _between(edges: Array) -> Array:
    """The standard normal's probability between each two neighbours, exact to many digits in both tails."""
    tails = np.array([math.erfc(edge) / 2 for edge in (np.abs(edges) / math.sqrt(2)).tolist()])
    below, above = np.where(edges <= 0, tails, 1 - tails), np.where(edges <= 0, 1 - tails, tails)
    return np.where(edges[1:] <= 0, np.diff(below), -np.diff(above))


def _range(steps: Sequence[Steps], losses: Sequence[_Losses], *, log_outside: float) -> tuple[float, float]:
    """Where the losses' sum lies but for a probability of exp(log_outside) on either side (Chernoff's bound)."""
    moments = sum(each.count * loss.moments for each, loss in zip(steps, losses, strict=True))
    low, high = ((moments - log_outside) / _POWERS).min(axis=1).tolist()
    return -low, high
