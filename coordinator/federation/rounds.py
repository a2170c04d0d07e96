"""An open round and its parts, and what is kept of a finished one: frozen values of the state."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import Any

from raflora.common.secure_aggregation.roster import MaskedStep


class Kind(StrEnum):
    """What a round asks of its cohort."""

    TRAIN = "train"
    EVALUATE = "evaluate"


@dataclass(frozen=True)
class Update:
    """An accepted upload; its bytes are a blob."""

    digest: str
    size_bytes: int
    num_examples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    training_seconds: float = 0.0


@dataclass(frozen=True)
class Evaluation:
    """How the published adapter does at one client's rank on its data."""

    num_examples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    is_central: bool = False  # by an evaluator; decided when it was accepted, whatever the client becomes later


_ANSWERS = {MaskedStep.WORK: "keys", MaskedStep.SHARE: "shares", MaskedStep.OPEN: "opening"}  # fields of an assignment


@dataclass(frozen=True)
class Assignment:
    """One client's part in the open round."""

    client_id: str
    rank: int
    lease_token: int = 0  # 0: nobody has fetched it
    slice_digest: str = ""
    failures: int = 0
    failure: str = ""
    is_failed: bool = False
    update: Update | None = None
    evaluation: Evaluation | None = None
    step: MaskedStep = MaskedStep.WORK  # that it is asked for
    # Of a masked round: what it has answered, as blobs by digest. Its answer to Step.MASK is the update.
    keys: str = ""
    shares: str = ""
    opening: str = ""

    @property
    def is_done(self) -> bool:
        """Whether what it is asked for is durable."""
        match self.step:
            case MaskedStep.WORK:
                return self.update is not None or self.evaluation is not None or bool(self.keys)
            case MaskedStep.SHARE:
                return bool(self.shares)
            case MaskedStep.MASK:
                return self.update is not None
            case MaskedStep.OPEN:
                return bool(self.opening)

    def asked_for(self, step: MaskedStep) -> "Assignment":
        """Its part in the next step: none if it has failed in this one, whatever it had answered."""
        if self.is_done and not self.is_failed:
            return replace(self, step=step, failures=0)  # who held it holds it still
        answer: dict[str, Any] = {_ANSWERS[self.step]: ""} if self.step in _ANSWERS else {"update": None}
        return replace(self, step=step, lease_token=0, is_failed=True, **answer)

    def with_answer(self, step: MaskedStep, digest: str) -> "Assignment":
        """The same with an answer to a step of a masked round."""
        answer: dict[str, Any] = {_ANSWERS[step]: digest}
        return replace(self, **answer)

    def answer_to(self, step: MaskedStep) -> str:
        """Its answer to a step of a masked round; empty: none."""
        digest: str = getattr(self, _ANSWERS[step])
        return digest


@dataclass(frozen=True)
class Tally:
    """How many of a round's parts have come to what."""

    done: int  # what is asked for now
    outstanding: int  # neither done nor failed: a lost client may come back before the deadline, a failed one will not

    @classmethod
    def of(cls, assignments: Iterable[Assignment]) -> "Tally":
        """Counted one by one."""
        done = outstanding = 0
        for assignment in assignments:
            done += assignment.is_done and not assignment.is_failed
            outstanding += not assignment.is_done and not assignment.is_failed
        return cls(done, outstanding)

    def __add__(self, other: "Tally") -> "Tally":
        return Tally(self.done + other.done, self.outstanding + other.outstanding)

    def __sub__(self, other: "Tally") -> "Tally":
        return Tally(self.done - other.done, self.outstanding - other.outstanding)


@dataclass(frozen=True)
class OpenRound:
    """The round in which tasks are handed out; its cohort, ranks and order never change."""

    kind: Kind
    number: int
    attempt: int
    opened_at: float
    deadline_at: float
    assignments: tuple[Assignment, ...]  # ordered by client id
    is_extended: bool = False
    num_rounds: int = 0  # the rules' when it opened: the learning rate follows it; 0: as founded (older journals)

    def assignment_of(self, client_id: str) -> Assignment | None:
        """The client's part, if it has one."""
        place = self._places.get(client_id)
        return None if place is None else self.assignments[place]

    def with_assignment(self, assignment: Assignment) -> "OpenRound":
        """The same round with one part replaced."""
        place = self._places[assignment.client_id]
        before, after = self.assignments[:place], self.assignments[place + 1 :]
        changed = replace(self, assignments=(*before, assignment, *after))
        # One part differs: to count the others again with every request would make a round quadratic in its cohort.
        replaced = Tally.of([self.assignments[place]])
        changed.__dict__.update(_places=self._places, tally=self.tally - replaced + Tally.of([assignment]))
        return changed

    @property
    def step(self) -> MaskedStep:
        """What it asks now."""
        return self.assignments[0].step if self.assignments else MaskedStep.WORK

    @property
    def roster_size(self) -> int:
        """Of a masked round: who has offered keys."""
        return sum(bool(assignment.keys) for assignment in self.assignments)

    def at(self, step: MaskedStep, deadline_at: float) -> "OpenRound":
        """The same round as it asks for the next step."""
        assignments = tuple(assignment.asked_for(step) for assignment in self.assignments)
        return replace(self, assignments=assignments, deadline_at=deadline_at, is_extended=False)

    def without(self, client_id: str) -> "OpenRound":
        """The same round, with nothing more asked of a client or taken from it.

        Once others have masked their updates with its keys it stays in the list, as one that was lost.
        """
        if self.step is MaskedStep.WORK:
            return replace(self, assignments=tuple(a for a in self.assignments if a.client_id != client_id))
        shut_out = (replace(a, is_failed=True) if a.client_id == client_id else a for a in self.assignments)
        return replace(self, assignments=tuple(shut_out))

    @cached_property
    def tally(self) -> Tally:
        """How far the round is."""
        return Tally.of(self.assignments)

    @cached_property
    def _places(self) -> Mapping[str, int]:
        return {assignment.client_id: place for place, assignment in enumerate(self.assignments)}

    @cached_property
    def contributions(self) -> "tuple[Contribution, ...]":
        """The accepted updates, ordered by client id."""
        return tuple(Contribution(a.client_id, a.rank, a.update) for a in self.assignments if a.update is not None)


@dataclass(frozen=True)
class Contribution:
    """An update that went into a published adapter."""

    client_id: str
    rank: int
    update: Update


@dataclass(frozen=True)
class RoundRecord:
    """A finished round; the report is the aggregation's, as JSON."""

    number: int
    attempts: int
    adapter_digest: str
    opened_at: float
    closed_at: float
    published_at: float
    contributions: tuple[Contribution, ...]
    report_json: str = "{}"
    evaluations: tuple[tuple[str, int, Evaluation], ...] = ()  # client id, rank, result
    evaluated_at: float | None = None
    num_rounds: int = 0  # as of the open round


@dataclass(frozen=True)
class Best:
    """The published adapter whose counted evaluation was best."""

    round: int
    adapter_digest: str
    value: float
    evaluations_since: int = 0  # counted ones without an improvement
    metric: str = ""  # what the value is of; these three are the rules' at that time
    is_larger_better: bool = True
    is_central: bool = False
