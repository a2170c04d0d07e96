"""Retention: how many of its base model's right answers to the built-in general questions a chat model keeps. Pure."""

from dataclasses import dataclass

from raflora.common.errors import InvalidRequest

KNOWLEDGE = "general knowledge"
INSTRUCTIONS = "following instructions"
REFUSALS = "declining harmful requests"
SKILLS = (KNOWLEDGE, INSTRUCTIONS, REFUSALS)
GLOBAL_ADAPTER = "The global adapter"
WARNING = (
    "Warning: this model has clearly lost some of these skills, so do not rely on it for those. Examples of a "
    "lost skill in the data keep more of it; see `raflora docs forgetting`."
)
_MAX_QUESTIONS = 1000
# Any training changes a few answers that the base model barely gets right.
_CLEAR_COUNT = 3
_CLEAR_SHARE = 0.25


@dataclass(frozen=True)
class Retention:
    """The counts for each of SKILLS. Raises InvalidRequest if they are impossible."""

    base: tuple[int, ...]  # the questions that the base model gets right
    kept: tuple[int, ...]  # those of them that the adapted model gets right

    def __post_init__(self) -> None:
        is_complete = len(self.base) == len(self.kept) == len(SKILLS)
        if not is_complete or not all(0 <= kept <= base <= _MAX_QUESTIONS for _, base, kept in self.by_skill):
            raise InvalidRequest(f"retention: expected {len(SKILLS)} counts, each at most the base model's")

    @property
    def by_skill(self) -> list[tuple[str, int, int]]:
        """Each skill with the base model's count and the kept one."""
        return list(zip(SKILLS, self.base, self.kept, strict=True))

    @property
    def has_clear_loss(self) -> bool:
        """Whether too many answers are lost, in one skill or in all together."""
        pairs = [*zip(self.base, self.kept, strict=True), (sum(self.base), sum(self.kept))]
        return any(base - kept >= max(_CLEAR_COUNT, _CLEAR_SHARE * base) for base, kept in pairs)

    def sentences(self, subject: str) -> tuple[str, ...]:
        """Say what a model keeps, and warn of a clear loss."""
        if not any(self.base):
            return ("Forgetting is not measured, since the base model gets none of the built-in questions right.",)
        parts = (f"{skill} {count_text(kept, of=base)}" for skill, base, kept in self.by_skill)
        counts = (
            f"{subject} keeps {sum(self.kept)} of the base model's {sum(self.base)} right answers to built-in, "
            f"model-written questions, which are no safety test: {', '.join(parts)}."
        )
        return (counts, WARNING) if self.has_clear_loss else (counts,)


def count_text(kept: int, *, of: int) -> str:
    """Format one skill's count. Nothing is known of a skill that the base model lacks."""
    return f"{kept} of {of}" if of else "not measured"
