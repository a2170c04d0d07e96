"""Privacy accounting, checked against the exact Gaussian formula and against values from dp-accounting 0.6.0."""

import math
from collections.abc import Sequence

import numpy as np
import pytest

from raflora.common.errors import InvalidRequest
from raflora.worker.agent.privacy.accounting import MIN_NOISE, Steps, compute_epsilon, noise_for

ROUNDS = [Steps(3.0 + 0.1 * number, 32 / (400 + 7 * number), 12 + number) for number in range(5)]


def dense_epsilon(steps: Sequence[Steps], delta: float, width: float = 2e-3, size: int = 1 << 15) -> float:
    """Compute epsilon slowly, by bisection on a full uniform grid, taking the larger of both directions."""
    grid = (np.arange(size) - size // 2) * width
    found = 0.0
    for sign in (1, -1):
        together = np.ones(size, dtype=complex)
        infinite = 0.0
        for step in steps:
            # The output at which the loss takes each grid value, and its probability with and without the record.
            with np.errstate(over="ignore", divide="ignore"):
                inside = np.maximum(np.expm1(sign * grid) + step.sampling_rate, 0) / step.sampling_rate
                seen = step.noise**2 * np.log(inside) + 0.5
            below = np.array([[math.erfc(-(x - m) / step.noise / 2**0.5) / 2 for x in seen] for m in (0, 1)])
            without, moved = np.abs(np.diff(below))
            with_it = (1 - step.sampling_rate) * without + step.sampling_rate * moved
            mine, other = (with_it, without) if sign == 1 else (without, with_it)
            upper = ((mine - np.exp(grid[:-1]) * other) / -np.expm1(-width)).clip(0, mine)
            losses = np.append(mine - upper, 0) + np.insert(upper, 0, 0)
            infinite += step.count * max(0.0, 1 - losses.sum())
            together *= np.fft.fft(np.roll(losses, -(size // 2))) ** step.count
        sums = np.roll(np.fft.ifft(together).real, size // 2).clip(min=0)
        low = 0.0
        high = 20.0
        while high - low > 1e-4:
            middle = (low + high) / 2
            lost = infinite - np.expm1(middle - grid[grid > middle]) @ sums[grid > middle]
            low, high = (middle, high) if lost > delta else (low, middle)
        found = max(found, high)
    return found


def gaussian_delta(epsilon: float, mean: float) -> float:
    """Return delta for a Gaussian whose mean shifts by `mean` standard deviations (Balle and Wang 2018)."""

    def below(x: float) -> float:
        return 0.5 * math.erfc(-x / math.sqrt(2))

    return below(mean / 2 - epsilon / mean) - math.exp(epsilon) * below(-mean / 2 - epsilon / mean)


@pytest.mark.parametrize(("noise", "count", "delta"), [(5.0, 20, 1e-5), (0.7, 1, 1e-6), (40.0, 1000, 1e-7)])
def test_full_batches_cost_the_same_as_one_gaussian(noise: float, count: int, delta: float) -> None:
    found = compute_epsilon([Steps(noise, 1.0, count)], delta)
    mean = math.sqrt(count) / noise
    assert gaussian_delta(found, mean) <= delta  # never below the truth
    assert gaussian_delta(found * 0.998, mean) > delta  # and hardly above


# From dp_accounting.pld.PLDAccountant, with add-or-remove-one adjacency.
@pytest.mark.parametrize(
    ("steps", "delta", "expected"),
    [
        ((Steps(5.0, 1.0, 20),), 1e-5, 3.84861),
        ((Steps(1.4, 0.2, 100),), 1e-4, 7.25823),  # 8.0907 with Renyi DP
        ((Steps(0.8, 0.01, 1000),), 1e-5, 3.14102),
        ((Steps(2.0, 0.005, 5000),), 1e-6, 0.79592),
        ((Steps(1.0, 0.008, 400),), 1e-5, 0.95093),
        ((Steps(0.5, 0.2, 10),), 1e-5, 18.15381),
        ((Steps(3.0, 0.2, 30), Steps(2.0, 0.1, 50), Steps(4.0, 1.0, 2)), 1e-5, 2.74368),
        ((*(Steps(noise, 1.0, 1) for noise in (4.9, 2.45, 1.26)), Steps(2.77, 1.0, 15)), 1e-5, 8.03027),  # noised sums
        ((Steps(1.5, 0.1, 40), Steps(2.0, 1.0, 3)), 1e-5, 4.41576),  # DP-SGD, and then noised sums
        ((Steps(2.0, 1.0, 3),), 1e-5, 3.70878),  # from_discrete_gaussian_mechanism(512, sensitivity=256)
    ],
)
def test_sampled_batches_match_the_reference_accountant(
    steps: tuple[Steps, ...], delta: float, expected: float
) -> None:
    assert compute_epsilon(steps, delta) == pytest.approx(expected, rel=1e-3)


def test_epsilon_starts_at_zero_and_grows_with_every_step() -> None:
    costs = [compute_epsilon([Steps(2.0, 0.1, count)] if count else [], 1e-5) for count in (0, 1, 2, 20)]
    assert costs[0] == 0
    assert costs == sorted(set(costs))


@pytest.mark.parametrize(
    ("epsilon", "spent", "planned"),
    [
        (8.0, [Steps(3.0, 0.2, 40)], [(0.2, 60)]),
        (8.0, [], [(0.03, 1000)]),
        (3.0, ROUNDS, [(32 / 435, 200)]),
        (1.3, ROUNDS, [(0.2, 10), (0.1, 5)]),  # hardly anything is left
    ],
)
def test_the_chosen_noise_is_the_smallest_that_fits_the_remaining_budget(
    epsilon: float, spent: list[Steps], planned: list[tuple[float, int]]
) -> None:
    noise = noise_for(epsilon, 1e-4, spent=spent, planned=planned)
    for factor, fits in ((1.0, True), (0.995, False)):
        cost = compute_epsilon([*spent, *(Steps(noise * factor, rate, count) for rate, count in planned)], 1e-4)
        assert (cost <= epsilon) is fits


@pytest.mark.parametrize("steps", [ROUNDS, ROUNDS[:1], [Steps(0.9, 0.02, 200), Steps(6.0, 1.0, 3)]])
def test_the_sparse_grid_agrees_with_the_full_grid(steps: list[Steps]) -> None:
    assert compute_epsilon(steps, 1e-5) == pytest.approx(dense_epsilon(steps, 1e-5), rel=3e-3)


def test_an_epsilon_whose_exponential_overflows_is_still_computed() -> None:
    found = compute_epsilon([Steps(0.5, 1.0, 292)], 1e-6)
    mean = math.sqrt(292) / 0.5
    distance = found / mean - mean / 2
    assert 0.5 * math.erfc(distance / math.sqrt(2)) * mean / (distance + mean) == pytest.approx(1e-6, rel=0.05)


def test_a_budget_that_needs_no_noise_gets_the_least() -> None:
    assert noise_for(90.0, 1e-5, spent=[], planned=[(0.5, 3)]) == MIN_NOISE


def test_an_exhausted_budget_needs_infinite_noise() -> None:
    assert math.isinf(noise_for(2.0, 1e-4, spent=[Steps(1.0, 0.2, 100)], planned=[(0.2, 10)]))


def test_invalid_parameters_are_rejected() -> None:
    for noise, rate, count in ((0.0, 0.1, 1), (1.0, 0.0, 1), (1.0, 1.1, 1), (1.0, 0.1, 0), (math.nan, 0.1, 1)):
        with pytest.raises(InvalidRequest, match="privacy"):
            Steps(noise, rate, count)
    with pytest.raises(InvalidRequest, match="delta"):
        compute_epsilon([], 0.0)
