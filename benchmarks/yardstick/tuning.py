"""The search for a baseline's learning rate and passes. Pure."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

_MAX_PASSES = 24


@dataclass(frozen=True)
class Tuned:
    """A baseline's settings."""

    rate: float
    passes: int

    def arm(self, kind: str) -> str:
        """Return the arm that has them."""
        return f"{kind} {self.rate:g} {self.passes}"


STARTS: Mapping[str, Tuned] = {"pooled": Tuned(1e-3, 6), "fedavg": Tuned(2e-3, 6)}


def tune(start: Tuned, score: Callable[[Tuned], float]) -> Tuned:
    """Double or halve the rate while that scores better, and then double the passes. `score` should keep its values."""
    best = _climb(start, score, lambda each: replace(each, rate=each.rate / 2))
    if best == start:
        best = _climb(start, score, lambda each: replace(each, rate=each.rate * 2))
    return _climb(best, score, lambda each: replace(each, passes=min(_MAX_PASSES, each.passes * 2)))


def _climb(best: Tuned, score: Callable[[Tuned], float], step: Callable[[Tuned], Tuned]) -> Tuned:
    while score(step(best)) > score(best):
        best = step(best)
    return best
