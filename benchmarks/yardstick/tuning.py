"""The search for a baseline's learning rate and passes. Pure."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

_MAX_GROWTH = 4  # of the passes


@dataclass(frozen=True)
class Tuned:
    """A baseline's settings."""

    rate: float
    passes: int

    def arm(self, kind: str) -> str:
        """Return the arm that has them."""
        return f"{kind} {self.rate:g} {self.passes}"


START_RATES: Mapping[str, float] = {"pooled": 1e-3, "fedavg": 2e-3}
TUNED_AS: Mapping[str, str] = {"pooled": "pooled", "fedavg": "fedavg", "alone": "pooled", "real-fedavg": "fedavg"}


def tune(start: Tuned, score: Callable[[Tuned], float]) -> Tuned:
    """Double or halve the rate while that scores better, and then double the passes. `score` should keep its values."""
    best = _climb(start, score, lambda each: replace(each, rate=each.rate / 2))
    if best == start:
        best = _climb(start, score, lambda each: replace(each, rate=each.rate * 2))
    return _climb(best, score, lambda each: replace(each, passes=min(_MAX_GROWTH * start.passes, each.passes * 2)))


def _climb(best: Tuned, score: Callable[[Tuned], float], step: Callable[[Tuned], Tuned]) -> Tuned:
    while score(step(best)) > score(best):
        best = step(best)
    return best
