"""The noise of a sum: how much each site adds, and discrete Gaussian samples on the grid of a secure sum. No I/O.

The samples come from the rejection sampler of Canonne, Kamath and Steinke (arXiv 2004.00010). Their standard deviation
is thousands of grid steps, so two bounds hold with errors far below floating-point precision:

- A sum of discrete Gaussians is a discrete Gaussian (Kairouz, Liu and Steinke, arXiv 2102.06387, Theorem 11).
- A discrete Gaussian is a continuous one followed by randomized rounding (Peikert, CRYPTO 2010, Theorem 3.1).

The accountant can therefore treat a release as a Gaussian mechanism. `sensitivity` pays for both kinds of rounding.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import shake_256
from itertools import count
from math import exp, sqrt
from statistics import NormalDist

import numpy as np

from raflora.common.secure_aggregation.quantization import Numbers
from raflora.common.secure_aggregation.roster import Member, threshold_of
from raflora.common.secure_aggregation.wide_sum import STEP

DEFAULT_DELTA = 1e-5
MIN_PART = 0.25  # of the variance that its budget needs, a site adds at least this much, however many others there are
_SLACK = 1.001  # for clipping in float32, and for the variance that randomized rounding takes
_BLOCK = 1 << 16  # proposals per hash call


@dataclass(frozen=True)
class Budget:
    """A site's privacy budget, as far as it decides the noise."""

    epsilon: float
    delta: float = DEFAULT_DELTA
    shares_noise: bool = False


def sensitivity(size: int) -> float:
    """Return how far one unit can move a sum of `size` values, once each is rounded to the grid."""
    return _SLACK + STEP * sqrt(size)


def with_noise(values: Numbers, variance: float, seed: bytes) -> Numbers:
    """Round a sum to the grid and add noise of `variance` times its squared sensitivity. `seed` must stay secret."""
    steps = np.rint(values / STEP)
    if variance:
        steps += discrete_gaussian(len(values), sqrt(variance) * sensitivity(len(values)) / STEP, seed)
    return steps * STEP


def discrete_gaussian(size: int, deviation: float, seed: bytes) -> Numbers:
    """Return integers with probabilities proportional to exp(-x^2 / (2 deviation^2)). A seed always gives the same."""
    scale = deviation // 1 + 1
    found = np.empty(size)
    filled = 0
    for block in count():
        if filled == size:
            break
        proposals = min(_BLOCK, 2 * (size - filled))
        drawn = np.frombuffer(shake_256(b"noise %d " % block + seed).digest(24 * proposals), "<u8") >> np.uint64(11)
        up, down, test = -np.log((drawn.reshape(3, -1) + 0.5) * 2.0**-53)  # exponentially distributed
        laplace = np.floor(scale * up) - np.floor(scale * down)
        accepted = laplace[test > (np.abs(laplace) - deviation**2 / scale) ** 2 / (2 * deviation**2)][: size - filled]
        found[filled : filled + len(accepted)] = accepted
        filled += len(accepted)
    return found


def honest_members(members: Sequence[Member], client_id: str) -> int:
    """Return how many members of an unmasked sum surely kept their noise secret, this one included.

    A sum is unmasked only with the vectors of more than two thirds. Fewer than a third may collude, or any one other
    organization if it has more members. Without the consistency round, the coordinator can do more.
    """
    own = next(member.organisation for member in members if member.client_id == client_id)
    largest = max(Counter(member.organisation for member in members if member.organisation != own).values(), default=0)
    return max(1, threshold_of(len(members)) - max((len(members) - 1) // 3, largest))


def noise_part(members: Sequence[Member], member: Member) -> float:
    """Return the variance that a member adds, in units of the squared sensitivity.

    Every member adds at least its `_promised` variance. One that shares the noise adds what the least generous of the
    honest members leave missing, so members without a budget, or with a larger one, never weaken its guarantee.
    No member relies on another's MIN_PART.
    """
    if not member.shares_noise or (member.needs_confirmation and not all(each.confirms for each in members)):
        return member.noise**2
    others = sorted(_promised(each, len(members)) for each in members if each.client_id != member.client_id)
    relied_on = sum(others[: honest_members(members, member.client_id) - 1])
    return max(_promised(member, len(members)), member.noise**2 - relied_on, MIN_PART * member.noise**2)


def total_variance(members: Sequence[Member], arrived: Sequence[Member] | None = None) -> float:
    """Return the variance of the noise in the sum of the members whose vectors arrived, by default all."""
    return sum(noise_part(members, member) for member in arrived or members)


def whole_variance(budgets: Sequence[Budget | None]) -> float:
    """Return the variance in one sum on which sites with these budgets, or with none, would spend all of them."""
    noises = {each: 1 / gaussian_mu(each.epsilon, each.delta) if each else 0.0 for each in set(budgets)}
    members = [
        Member(f"{place}", f"{place}", 1, 1, 1.0, b"", b"", True, noises[each], bool(each and each.shares_noise))
        for place, each in enumerate(budgets)
    ]
    return total_variance(members)


def gaussian_mu(epsilon: float, delta: float) -> float:
    """Return the largest distance mu between two unit Gaussians for which (epsilon, delta)-DP holds."""
    return _bisected(1e-6, 100.0, lambda mu: _delta_of(mu, epsilon) > delta)[0]


def worst_epsilon(epsilon: float, delta: float) -> float:
    """Return the epsilon of a site that shares its noise and spends this budget, if only its MIN_PART stays secret."""
    mu = 1.001 * gaussian_mu(epsilon, delta) / sqrt(MIN_PART)
    return _bisected(epsilon, 1e4, lambda spent: not _delta_of(mu, spent) > delta)[1]


def _bisected(low: float, high: float, is_above: Callable[[float], bool]) -> tuple[float, float]:
    """Narrow the interval in which `is_above` becomes true to a thousandth of its ends."""
    while high / low > 1.001:
        middle = sqrt(low * high)
        low, high = (low, middle) if is_above(middle) else (middle, high)
    return low, high


def _delta_of(mu: float, epsilon: float) -> float:
    cdf = NormalDist().cdf
    return cdf(mu / 2 - epsilon / mu) - exp(min(epsilon, 700.0)) * cdf(-mu / 2 - epsilon / mu)


def _promised(member: Member, num_members: int) -> float:
    return member.noise**2 / (threshold_of(num_members) - (num_members - 1) // 3 if member.shares_noise else 1)
