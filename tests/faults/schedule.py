"""The kill schedule: which process is killed at which step. It depends only on the seed, so runs are reproducible.

Every process has a sequence of lives. Some end at a random step number, biased toward early steps, because long
lives would rarely be killed during startup. The others (half for a worker, three quarters for the coordinator) end at
a random step name, because a few kinds of step make up most of all steps. The coordinator's names are dealt like
cards: across a campaign, no name repeats until every other name has been used.
"""

import math
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

COORDINATOR = "coordinator"
LONGEST_LIFE = {COORDINATOR: 900, "": 400}  # steps; "": a worker
MOST_HITS = 12  # a kill by name happens at the n-th occurrence of the step, with n up to this
COMMON = ("alive.touched", "bytes.")  # drawn often enough by number, so never drawn by name
DEALT_EACH = 30  # approximate number of names per federation; the next federation continues after them
REFUSED_COMMITS = 6  # in one of this many coordinator lives, one commit fails with a full disk


@dataclass(frozen=True)
class Schedule:
    """The lives of one federation of a campaign."""

    seed: int
    federation: int
    names: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # steps by process, as LONGEST_LIFE

    def step_of(self, key: str, life: int) -> int:
        """At which step this life of this process ends."""
        chance = self._chance(key, life)
        longest = LONGEST_LIFE.get(key, LONGEST_LIFE[""])
        return max(1, round(math.exp(chance.uniform(0.0, math.log(longest)))))

    def plan_of(self, key: str, life: int) -> str:
        """Return the failpoint plan for this life of this process."""
        plan = f"kill@{self.step_of(key, life)}"
        names = [name for name in self.names.get(key, self.names.get("", ())) if not name.startswith(COMMON)]
        if names and self._is_by_name(key, life):
            chance = self._chance(f"{key} hit", life)
            # Mostly the first time: some steps come once in a life, or once in a federation.
            hit = 1 if chance.randrange(2) else round(math.exp(chance.uniform(0.0, math.log(MOST_HITS))))
            name = self._dealt(names, life) if key == COORDINATOR else chance.choice(names)
            # Also kill by number, so that the life ends even if the step does not occur that often.
            plan = f"kill@{name}:{hit},kill@{LONGEST_LIFE.get(key, LONGEST_LIFE[''])}"
        chance = self._chance(f"{key} full", life)
        if key == COORDINATOR and chance.randrange(REFUSED_COMMITS) == 0:
            plan += f",fail@journal.committing:{chance.randrange(1, 20)}=ENOSPC"
        return plan

    def _is_by_name(self, key: str, life: int) -> bool:
        return self._chance(f"{key} name", life).randrange(4) < (3 if key == COORDINATOR else 2)

    def _dealt(self, names: Sequence[str], life: int) -> str:
        """The coordinator's next card: one deck after the other, each shuffled by the campaign's seed."""
        before = sum(self._is_by_name(COORDINATOR, earlier) for earlier in range(life))
        deck, place = divmod(self.federation * DEALT_EACH + before, len(names))
        cards = list(names)
        random.Random(f"{self.seed}/deck/{deck}").shuffle(cards)  # noqa: S311 - reproducible
        return cards[place]

    def _chance(self, key: str, life: int) -> random.Random:
        return random.Random(f"{self.seed}/{self.federation}/{key}/{life}")  # noqa: S311 - reproducible
