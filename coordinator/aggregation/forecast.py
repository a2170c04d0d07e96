"""A forecast of rank collapse under a rank-agnostic average, from the clients' ranks and example counts.

The forecast is available before any training and uses only the standard library. See docs/explanation/method.md.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class CollapseForecast:
    """How fast the energy above the smallest rank would decay under a rank-agnostic average (FlexLoRA)."""

    smallest_rank: int
    largest_rank: int
    factor: float  # the energy just above smallest_rank is multiplied by this each round, in expectation
    half_life_rounds: float  # 0: no collapse to expect
    sentence: str


def forecast_collapse(census: Sequence[tuple[int, int]], cohort: int = 0) -> CollapseForecast:
    """Forecast the collapse for clients given as (rank, num_examples), of which `cohort` train per round (0: all).

    Let q be the fraction of examples held by clients above the smallest rank. Each round multiplies a direction just
    above that rank by q, and its energy by E[q^2] = q^2 + q (1 - q) / m * (K - m) / (K - 1) when m of K clients are
    sampled at random. This is exact if all clients have equally many examples, and an estimate otherwise. Higher
    partitions have fewer owners and decay faster. An unknown num_examples (0) counts as one example.
    """
    if not census:
        return CollapseForecast(0, 0, 1.0, 0.0, "no clients yet: nothing to forecast")
    ranks = [rank for rank, _ in census]
    smallest = min(ranks)
    largest = max(ranks)
    if len(ranks) == 1:
        sentence = f"one client so far, of rank {smallest}: nothing to forecast"
        return CollapseForecast(smallest, largest, 1.0, 0.0, sentence)
    if smallest == largest:
        sentence = f"all clients have rank {smallest}: no rank collapse to expect"
        return CollapseForecast(smallest, largest, 1.0, 0.0, sentence)
    examples = [max(1, count) for _, count in census]
    share = sum(n for rank, n in zip(ranks, examples, strict=True) if rank > smallest) / sum(examples)
    clients = len(census)
    drawn = min(cohort, clients) if cohort > 0 else clients
    factor = energy_factor(share, clients, drawn)
    half_life_rounds = half_life_of(factor)
    decay = _describe_decay(factor, half_life_rounds)
    sentence = f"under a rank-agnostic average the energy above rank {smallest} would {decay}"
    return CollapseForecast(smallest, largest, factor, half_life_rounds, sentence)


def energy_factor(share: float, clients: int, drawn: int) -> float:
    """Return E[q^2] for a direction whose owners hold `share` of the examples, with `drawn` clients per round."""
    if clients < 2:
        return share**2
    return share**2 + share * (1.0 - share) / drawn * (clients - drawn) / (clients - 1)


def half_life_of(factor: float) -> float:
    """Return the rounds until half of the energy is left: 0 if it vanishes at once, infinity if it never decays."""
    if factor <= 0.0:
        return 0.0
    return math.inf if factor >= 1.0 else math.log(2.0) / -math.log(factor)


def _describe_decay(factor: float, half_life_rounds: float) -> str:
    if half_life_rounds < 0.95:
        return f"be multiplied by {factor:.2g} every round"
    return f"halve every {half_life_rounds:,.1f} rounds"
