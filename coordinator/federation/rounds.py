"""Immutable records of the open round, its assignments, and finished rounds."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import Any

from raflora.common.changes.references import MAX_PATCHES, Patch
from raflora.common.recipe.skipping import covered_examples
from raflora.common.reports.counts import CountsStatus
from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.knowledge import UNLEARNED_SITES, Knowledge
from raflora.common.reports.sums import Sums
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.claims import PrivacyClaim
from raflora.coordinator.federation.schedule import Training

type Cohort = tuple[tuple[str, int], ...]  # (client ID, rank), sorted by client ID

EXCHANGE = 0  # the round number of every exchange of head statistics; training rounds count from 1
# Rounds for a requested quantity number their attempts from here, so that none shares the name of a secure sum with an
# evaluation.
FIRST_REQUESTED_ATTEMPT = 1_000_001


class Kind(StrEnum):
    """The type of task that a round assigns to its cohort."""

    TRAIN = "train"
    EVALUATE = "evaluate"
    STATISTICS = "statistics"  # an exchange of head statistics, which clients upload in place of an update


def kind_of_upload(number: int) -> Kind:
    """Return the kind of the round to which an upload with this round number belongs."""
    return Kind.STATISTICS if number == EXCHANGE else Kind.TRAIN


@dataclass(frozen=True)
class PartialSteps:
    """How far a client got that ran out of time."""

    steps: int
    planned_steps: int


@dataclass(frozen=True)
class Update:
    """An accepted upload. Its content is stored as a blob."""

    digest: str
    size_bytes: int
    num_examples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    training_seconds: float = 0.0
    partial: PartialSteps | None = None  # None: the client took all steps
    # None: no site skips rounds, or `num_examples` includes this factor (`migrate.own_examples`).
    rounds_covered: float | None = None

    @property
    def covered_examples(self) -> int:
        """The examples that the update stands for."""
        return covered_examples(self.num_examples, self.rounds_covered or 1.0)

    @property
    def share_of_steps(self) -> float:
        """The share of its planned steps that the client took."""
        return self.partial.steps / self.partial.planned_steps if self.partial else 1.0


@dataclass(frozen=True)
class Evaluation:
    """The metrics of the published adapter at one client's rank, on that client's data."""

    num_examples: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    is_central: bool = False  # made by an evaluator; fixed on acceptance, even if the client's role changes later
    counts: str = ""  # the encoded class counts in Base64; the state drops them when the evaluation closes
    counts_status: str = ""  # a CountsStatus; empty: the worker said nothing about counts
    is_copy: bool = False  # another client evaluated on the same records
    sums: Sums = field(default_factory=dict)  # the state drops them when the evaluation closes
    is_summed: bool = False  # the client sent keys for a secure sum in place of its results
    test_version: int | None = None  # how often the client's test records have changed; None: never, as far as is known

    @property
    def records(self) -> tuple[int, int]:
        """What identifies the client's test records."""
        return self.test_version or 0, self.num_examples


@dataclass(frozen=True)
class SecureSum:
    """What became of the secure sum of an evaluation, apart from its totals."""

    withheld: str = ""  # what is missing from it, and why
    counted: tuple[str, ...] = ()  # the clients whose class counts, or values of a requested quantity, are in it
    data: DataSummary | None = None  # the total of the data summaries


@dataclass(frozen=True)
class Pooled:
    """The metrics of the pooled predictions of the training clients, or of the evaluators."""

    is_central: bool
    num_examples: int  # of the clients that sent counts
    metrics: Mapping[str, float]
    report_json: str = ""  # the MetricsReport; kept only for the latest and the best round


# The field of `Assignment` that holds the answer to each step.
_ANSWERS = {
    MaskedStep.WORK: "keys",
    MaskedStep.SHARE: "shares",
    MaskedStep.CONFIRM: "confirmation",
    MaskedStep.OPEN: "opening",
}


@dataclass(frozen=True)
class Assignment:
    """One client's task in the open round."""

    client_id: str
    rank: int
    lease_token: int = 0  # 0: unclaimed
    slice_digest: str = ""
    failures: int = 0
    failure: str = ""
    is_failed: bool = False
    update: Update | None = None
    evaluation: Evaluation | None = None
    step: MaskedStep = MaskedStep.WORK  # the step that the client must complete
    # Under secure aggregation, the blob digests of the client's answers. Its answer to MaskedStep.MASK is `update`.
    keys: str = ""
    shares: str = ""
    opening: str = ""
    confirmation: str = ""
    confirms: bool = False  # its keys promise MaskedStep.CONFIRM
    claim: PrivacyClaim | None = None  # the weakest under which the client sent `keys` and `update`

    @property
    def is_done(self) -> bool:
        """Whether the result of the current step is durable."""
        if self.step is MaskedStep.WORK:
            return self.update is not None or self.evaluation is not None or bool(self.keys)
        return self.update is not None if self.step is MaskedStep.MASK else bool(self.answer_to(self.step))

    @property
    def is_outstanding(self) -> bool:
        """Whether the current step is neither done nor failed."""
        return not self.is_done and not self.is_failed

    def asked_for(self, step: MaskedStep) -> Assignment:
        """Advance the assignment to `step`. If it did not complete the current step, fail it and drop that answer."""
        may_go_on = self.is_done or self.step is MaskedStep.CONFIRM  # the others' signatures suffice
        if may_go_on and not self.is_failed and (self.evaluation is None or self.keys):
            return replace(self, step=step, failures=0)  # the lease stays valid
        answer: dict[str, Any] = {_ANSWERS[self.step]: ""} if self.step in _ANSWERS else {"update": None}
        return replace(self, step=step, lease_token=0, is_failed=True, **answer)

    def with_answer(self, step: MaskedStep, digest: str) -> Assignment:
        """Return a copy with the answer to a secure aggregation step."""
        if step is MaskedStep.MASK:  # of an evaluation
            return replace(self, update=Update(digest, 0, 0))
        answer: dict[str, Any] = {_ANSWERS[step]: digest}
        return replace(self, **answer)

    def answer_to(self, step: MaskedStep) -> str:
        """Return the digest of the answer to a secure aggregation step, or an empty string if there is none."""
        if step is MaskedStep.MASK:
            return self.update.digest if self.update else ""
        digest: str = getattr(self, _ANSWERS[step])
        return digest


@dataclass(frozen=True)
class Tally:
    """Counts of a round's assignments by status."""

    done: int  # completed the current step
    outstanding: int  # neither done nor failed; includes lost clients, which may return before the deadline

    @classmethod
    def of(cls, assignments: Iterable[Assignment]) -> Tally:
        """Count the given assignments."""
        done = outstanding = 0
        for assignment in assignments:
            done += assignment.is_done and not assignment.is_failed
            outstanding += assignment.is_outstanding
        return cls(done, outstanding)

    def __add__(self, other: Tally) -> Tally:
        return Tally(self.done + other.done, self.outstanding + other.outstanding)

    def __sub__(self, other: Tally) -> Tally:
        return Tally(self.done - other.done, self.outstanding - other.outstanding)


@dataclass(frozen=True)
class OpenRound:
    """The round whose tasks are being assigned. Its cohort, ranks and order are fixed when it opens."""

    kind: Kind
    number: int
    attempt: int
    opened_at: float
    deadline_at: float
    assignments: tuple[Assignment, ...]  # ordered by client id
    is_extended: bool = False
    num_rounds: int = 0  # at opening, for the learning rate schedule; 0: the initial value
    training: Training | None = None  # at opening; None: the settings in the manifest
    quantity: str = ""  # as in RoundOpened
    change_bounds: tuple[float, ...] = ()  # see ReplicaRecord

    def assignment_of(self, client_id: str) -> Assignment | None:
        """Return the client's assignment, if it has one."""
        place = self._places.get(client_id)
        return None if place is None else self.assignments[place]

    def with_assignment(self, assignment: Assignment) -> OpenRound:
        """Return a copy with one assignment replaced."""
        place = self._places[assignment.client_id]
        changed = replace(self, assignments=(*self.assignments[:place], assignment, *self.assignments[place + 1 :]))
        # Update the tally incrementally. Recounting on every request would make a round quadratic in its cohort size.
        replaced = Tally.of([self.assignments[place]])
        changed.__dict__.update(_places=self._places, tally=self.tally - replaced + Tally.of([assignment]))
        return changed

    @property
    def step(self) -> MaskedStep:
        """The current step of the round."""
        return self.assignments[0].step if self.assignments else MaskedStep.WORK

    @property
    def roster_size(self) -> int:
        """The number of clients that have submitted keys for secure aggregation."""
        return sum(bool(assignment.keys) for assignment in self.assignments)

    @property
    def is_confirmed(self) -> bool:
        """Whether the secure sum has the consistency round, as in `Roster`."""
        return self.roster_size > 0 and all(assignment.confirms for assignment in self.assignments if assignment.keys)

    def at(self, step: MaskedStep, deadline_at: float) -> OpenRound:
        """Return a copy that has advanced to `step`."""
        assignments = tuple(assignment.asked_for(step) for assignment in self.assignments)
        return replace(self, assignments=assignments, deadline_at=deadline_at, is_extended=False)

    def without(self, client_id: str) -> OpenRound:
        """Return a copy that neither expects nor accepts anything more from the client.

        Once other clients have masked their updates with its keys, the client stays in the list as a dropout.
        """
        if self.step is MaskedStep.WORK:
            return replace(self, assignments=tuple(a for a in self.assignments if a.client_id != client_id))
        updated = (replace(a, is_failed=True) if a.client_id == client_id else a for a in self.assignments)
        return replace(self, assignments=tuple(updated))

    @cached_property
    def tally(self) -> Tally:
        """The counts of completed and outstanding assignments."""
        return Tally.of(self.assignments)

    @cached_property
    def _places(self) -> Mapping[str, int]:
        return {assignment.client_id: place for place, assignment in enumerate(self.assignments)}

    @cached_property
    def contributions(self) -> tuple[Contribution, ...]:
        """The accepted updates, ordered by client id."""
        return tuple(Contribution(a.client_id, a.rank, a.update) for a in self.assignments if a.update is not None)

    @property
    def claims(self) -> Mapping[str, PrivacyClaim]:
        """The privacy claims of the accepted updates that have one, by client id."""
        return {a.client_id: a.claim for a in self.assignments if a.update is not None and a.claim is not None}


@dataclass(frozen=True)
class Contribution:
    """An update that went into a published adapter."""

    client_id: str
    rank: int
    update: Update


@dataclass(frozen=True)
class RoundRecord:
    """A finished round, with its aggregation report as JSON."""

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
    num_rounds: int = 0  # copied from the open round
    pooled: tuple[Pooled, ...] = ()
    training: Training | None = None  # copied from the open round
    is_discarded: bool = False  # after a rollback, the global adapter does not build on this round
    sums: Sums = field(default_factory=dict)  # over the sites that evaluated this round
    withheld: str = ""  # as in SecureSum
    claims: Mapping[str, PrivacyClaim] = field(default_factory=dict)  # of the contributions that had one
    has_other_sites: bool = False  # as in EvaluationClosed
    has_new_records: bool = False  # as in EvaluationClosed

    @property
    def seconds(self) -> float:
        """The round's duration, with its evaluation."""
        return (self.evaluated_at or self.published_at) - self.opened_at

    @property
    def longest_training_seconds(self) -> float:
        """The training time of the slowest client."""
        return max((each.update.training_seconds for each in self.contributions), default=0.0)

    @property
    def overhead_seconds(self) -> float:
        """The time until the adapter was published that the slowest client did not spend on training."""
        return max(0.0, self.published_at - self.opened_at - self.longest_training_seconds)

    @property
    def has_its_reports(self) -> bool:
        """Whether no report was dropped. A secure sum without class counts never had one."""
        summed = [result for _, _, result in self.evaluations if result.is_summed]
        has_no_counts = bool(summed) and all(result.counts_status != CountsStatus.SUMMED for result in summed)
        return has_no_counts or all(one.report_json for one in self.pooled)

    @property
    def knowledge(self) -> Knowledge:
        """The sites' fact counts for this round's adapter."""
        return Knowledge.of(self.sums)

    @property
    def num_unlearned_sites(self) -> int | None:
        """How many sites say that the adapter lacks their facts. None if they were not asked, or the counts tell."""
        summed = self.sums.get(UNLEARNED_SITES)
        return round(summed[0]) if summed and not self.knowledge.num_facts else None

    @property
    def lacks_facts(self) -> bool:
        """Whether the adapter knows too few of the facts to be called a success."""
        return self.knowledge.lacks_facts or bool(self.num_unlearned_sites)

    def knows_more_than(self, other: RoundRecord) -> bool:
        """Return whether this round's adapter knows clearly more of the sites' facts."""
        own = self.num_unlearned_sites
        others = other.num_unlearned_sites
        return self.knowledge.leads(other.knowledge) if own is None or others is None else own < others

    def pooled_of(self, *, is_central: bool) -> Pooled | None:
        """Return the pooled metrics of the evaluators or of the training clients, if any of them sent counts."""
        return next((one for one in self.pooled if one.is_central == is_central), None)


@dataclass(frozen=True)
class ReplicaRecord:
    """What sites get of a global adapter with `adapter.transfer = "changes"` (common/changes/replica.py)."""

    digest: str
    patches: tuple[Patch, ...] = ()  # those that lead to it, oldest first
    change_bounds: tuple[float, ...] = ()  # for the next secure sum; see `with_narrow_words`

    @property
    def blobs(self) -> frozenset[str]:
        """The digests of the files that a site may download."""
        return frozenset({self.digest, *(patch.digest for patch in self.patches)})

    def after(self, patch: Patch, digest: str, change_bounds: tuple[float, ...]) -> ReplicaRecord:
        """Return the record of the next round."""
        return ReplicaRecord(digest, (*self.patches, patch)[-MAX_PATCHES:], change_bounds)


@dataclass(frozen=True)
class Audit:
    """A finished leakage test."""

    round: int  # of the adapter that was tested
    tested: tuple[str, ...]  # the clients whose histograms are in `values`
    values: tuple[float, ...]
    withheld: str = ""  # as in SecureSum


@dataclass(frozen=True)
class Scoring:
    """A finished scoring of generated answers."""

    round: int  # of the adapter that was scored
    after_round: int  # the latest round at that time
    sites: tuple[str, ...]  # the clients whose scores are in `sums`
    sums: Sums = field(default_factory=dict)
    withheld: str = ""  # as in SecureSum
    by_site: Mapping[str, tuple[float, ...]] = field(default_factory=dict)  # the scores that came in the clear


@dataclass(frozen=True)
class Best:
    """The published adapter with the best value of the tracked metric."""

    round: int
    adapter_digest: str
    value: float
    evaluations_since: int = 0  # valid evaluations without an improvement
    metric: str = ""  # this field and the next two record the rules under which `value` was measured
    is_larger_better: bool = True
    is_central: bool = False
