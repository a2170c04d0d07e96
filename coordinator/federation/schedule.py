"""The training settings that may change while a federation runs, the learning rate schedule, and a record of changes.

    rate(n) = learning_rate (final_fraction + (start_fraction - final_fraction) left(n))

`left` falls from 1 in `first_round` to 0 in the last round, but with a cooldown only during the last third of the run.
Every change restarts it at the fraction reached so far, so the rate never jumps unless the change asks for that.
"""

from dataclasses import dataclass, replace
from math import cos, pi
from typing import Literal

LENGTH_SETTINGS = frozenset({"local_steps", "local_epochs"})  # an operator who sets one fixes the length of the rounds


@dataclass(frozen=True)
class Training:
    """The hyperparameters of local training. The first six are those of `[training]`."""

    learning_rate: float
    decay: Literal["linear", "cosine", "constant", "cooldown"]
    final_fraction: float
    local_steps: int
    local_epochs: float
    batch_size: int
    first_round: int = 1  # the round in which the decay starts
    start_fraction: float = 1.0  # of learning_rate, in that round
    # With `rounds.passes`, each site continues where it stopped. 0: the operator has fixed the rounds since.
    passes: float | None = None
    is_below_block: bool = False  # when the rounds were planned, they were too short for the smallest site
    is_outdated: bool = False  # chosen under rules that are gone (transitions/upgrades.py)
    cooled_rounds: int = 0  # of the run that the operator has continued; the cooldown takes a third of the others

    @property
    def skips_rounds(self) -> bool:
        """Whether small sites train in only some rounds (common/recipe/skipping.py)."""
        return self.is_below_block and not self.local_steps

    def fraction(self, number: int, num_rounds: int) -> float:
        """Return the fraction of `learning_rate` at which a round trains."""
        span = num_rounds - self.first_round
        done = min(1.0, max(0, number - self.first_round) / span) if span > 0 else 0.0
        match self.decay:
            case "constant":
                return self.start_fraction
            case "linear":
                left = 1.0 - done
            case "cooldown":
                left = min(1.0, (1.0 - done) * max(1.0, 3 * span / max(1, num_rounds - self.cooled_rounds)))
            case "cosine":
                left = (1.0 + cos(pi * done)) / 2.0
        return self.final_fraction + (self.start_fraction - self.final_fraction) * left

    def rate(self, number: int, num_rounds: int) -> float:
        """Return the learning rate of a round."""
        return self.learning_rate * self.fraction(number, num_rounds)

    def continued(self, first_round: int, *, like: int, num_rounds: int) -> Training:
        """Return the schedule that starts in `first_round` at the rate of round `like` out of `num_rounds`."""
        return replace(self, first_round=first_round, start_fraction=self.fraction(like, num_rounds))

    def in_longer_run(self, first_round: int, num_rounds: int) -> Training:
        """Return the schedule that starts in `first_round` at the rate of a run that had always had so many rounds."""
        whole = replace(self, first_round=1, start_fraction=1.0)
        return whole.continued(first_round, like=first_round, num_rounds=num_rounds)

    def until(self, first_round: int, *, before: int, num_rounds: int) -> Training:
        """Return the schedule from `first_round` on, for a run whose rounds change from `before` to `num_rounds`."""
        if self.decay == "cooldown" and num_rounds > before:
            # A finished run has had one cooldown. A second one of the usual length would leave it behind a longer run.
            cooled = before if first_round > before else self.cooled_rounds
            return replace(self, cooled_rounds=cooled).in_longer_run(first_round, num_rounds)
        return self.continued(first_round, like=first_round, num_rounds=before)


@dataclass(frozen=True)
class Change:
    """A change to a running federation: new training settings, another number of rounds, or a rollback."""

    after_round: int  # the latest published round when it was made
    sentence: str
    training: Training  # for every round that opens afterwards
    num_rounds: int
    configured_rounds: int  # rounds.num_rounds in the settings, which applies again only once it is edited
    to_round: int | None = None  # for a rollback, the round whose adapter became the global adapter again
    tries: int = 0  # the automatic rollbacks in a row, including this one; 0: an operator made the change
    is_planned: bool = False  # the coordinator derived it from the passes, and `tries` says nothing
