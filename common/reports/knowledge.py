"""How many of the facts in the sites' records a model knows, and how many of their own questions it answers.

worker/data/facts.py says what a fact is. Standard library only, since the state machine decides by these counts.
"""

from dataclasses import dataclass
from typing import Self

from raflora.common.reports.sums import Sums

# Two quantities, so that a secure sum opens each only if enough sites add to it.
FACT_COUNTS = "fact_counts"
QUESTION_COUNTS = "question_counts"
# Every site adds to this one, so its secure sum also opens if few sites teach facts, or if one of them has left.
UNLEARNED_SITES = "unlearned_sites"
_ENOUGH = 0.8  # of the facts or questions; with fewer, a model is not reported as a success
_NOISE = 0.02  # of the facts; so many come and go from one round to the next
_STALL_REPEATS = 6  # of a record, times the share of known facts
BLIND_STALL_REPEATS = 5 * _STALL_REPEATS  # without counts, a fifth of the facts is taken to be known


@dataclass(frozen=True)
class Knowledge:
    """The counts of one site, or their sum over the sites."""

    num_facts: int = 0
    num_known: int = 0
    num_questions: int = 0  # of `data.questions`
    num_right: int = 0

    @classmethod
    def of(cls, sums: Sums) -> Self:
        """Return the counts among an evaluation's sums. Without them, there are no facts and no questions."""
        facts, known = map(round, sums.get(FACT_COUNTS, (0, 0)))
        questions, right = map(round, sums.get(QUESTION_COUNTS, (0, 0)))
        return cls(facts, min(known, facts), questions, min(right, questions))

    @property
    def sums(self) -> Sums:
        """The counts as quantities."""
        asked = {QUESTION_COUNTS: (float(self.num_questions), float(self.num_right))} if self.num_questions else {}
        return {FACT_COUNTS: (float(self.num_facts), float(self.num_known)), **asked}

    @property
    def missed(self) -> float:
        """The share of the facts that the model does not know, or NaN if there are none."""
        return 1 - self.num_known / self.num_facts if self.num_facts else float("nan")

    @property
    def lacks_facts(self) -> bool:
        """Whether the model knows too few of the facts to be called a success."""
        return self.num_known < _ENOUGH * self.num_facts

    @property
    def is_poor(self) -> bool:
        """Whether it lacks facts, or answers too few of the questions right."""
        return self.lacks_facts or self.num_right < _ENOUGH * self.num_questions

    def leads(self, other: Knowledge) -> bool:
        """Return whether this model knows clearly more of the same facts."""
        is_same = self.num_facts == other.num_facts
        return is_same and self.num_known - other.num_known > max(1, _NOISE * self.num_facts)

    def has_stalled_since(self, earlier: Knowledge, repeats: float) -> bool:
        """Return whether facts are missing that more training does not teach, as when answers contradict each other.

        `repeats` is how often a record has been trained. A run that knows little may still be on the plateau before
        its first facts, so the less it knows, the longer it gets.
        """
        has_had_time = self.num_known * repeats > _STALL_REPEATS * self.num_facts
        is_within_noise = self.num_known - earlier.num_known <= self.num_facts**0.5  # two standard errors
        return self.lacks_facts and has_had_time and is_within_noise and self.missed > _ENOUGH * earlier.missed

    def in_words(self, whose: str) -> str:
        """Return a clause such as "knows 12 of your 45 facts", or "" if nothing was counted."""
        facts = f"knows {self.num_known:,} of {whose} {self.num_facts:,} facts" if self.num_facts else ""
        questions = f"answers {self.num_right:,} of {whose} {self.num_questions:,} questions right"
        return " and ".join(filter(None, (facts, questions * bool(self.num_questions))))
