"""The state of a federation as immutable values, rebuilt by replaying the journal, and the checks on its leases.

Times are seconds on the federation's clock, which advances only while a coordinator runs, so downtime never counts
against a deadline.

Lease tokens are fencing tokens. A task gets a higher token each time it is assigned, so a previous holder can neither
submit nor upload.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property

from raflora.common.errors import LeaseSuperseded, UnknownTask
from raflora.common.recipe.round_plan import evaluation_interval
from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.reports.retention import Retention
from raflora.common.reports.sums import ANSWER_SCORES, LEAKAGE
from raflora.coordinator.federation.claims import PrivacyClaim, weakest
from raflora.coordinator.federation.gains import Gain, RetentionReported
from raflora.coordinator.federation.head import Head, Retraining
from raflora.coordinator.federation.rounds import (
    Assignment,
    Audit,
    Best,
    Cohort,
    Kind,
    OpenRound,
    ReplicaRecord,
    RoundRecord,
    Scoring,
)
from raflora.coordinator.federation.rules import RankPolicy, Rules
from raflora.coordinator.federation.schedule import Change, Training

RECENT_ROUNDS = 3  # automatic recovery compares a round's losses with those of this many rounds before it


class Phase(StrEnum):
    """The phase of a federation."""

    WAITING_FOR_SPEC = "waiting_for_spec"  # the adapted layers are not known yet
    WAITING_FOR_CLIENTS = "waiting_for_clients"  # too few clients are active to open a round
    TRAINING = "training"
    AGGREGATING = "aggregating"  # the round's input list is frozen
    EVALUATING = "evaluating"
    FINISHED = "finished"


class Membership(StrEnum):
    """A client's membership status."""

    ACTIVE = "active"
    LOST = "lost"  # silent for longer than its lease; becomes active again with its next call
    LEFT = "left"  # left voluntarily; may rejoin
    EVICTED = "evicted"  # removed by an operator; may not rejoin
    WITHDRAWN = "withdrawn"  # left permanently and was deleted; may rejoin only with a new invitation


# The `last_failure` of a revoked client. Journals store this text and it is compared, so it must not change.
REVOKED = "revoked: the operator took its identity back"


@dataclass(frozen=True)
class MeasuredMemory:
    """The memory used by a dry-run training step on a client's device: base_bytes + rank * bytes_per_rank."""

    base_bytes: int
    bytes_per_rank: int
    micro_batch: int
    quantization: str = "none"


@dataclass(frozen=True)
class Profile:
    """A client's self-reported capacity and dataset size."""

    max_rank: int
    num_examples: int
    device: str = "cpu"
    memory_bytes: int = 0
    examples_per_second: float = 0.0
    software_version: str = ""
    measured: MeasuredMemory | None = None
    evaluates_only: bool = False  # an evaluator, which is never part of a training cohort
    num_eval_examples: int = 0  # 0: not reported
    privacy: PrivacyClaim | None = None
    sends_statistics: bool = False  # may be asked for head statistics
    organisation: str = ""  # set by the coordinator, if one of the federation's rules counts organizations
    data: DataSummary | None = None  # None: the worker said nothing about its data
    preprocessing: Preprocessing | None = None  # None: not reported
    min_round_examples: int | None = None  # None: it cannot take short rounds
    scores_answers: bool = False  # may be asked for answer scores
    batched_examples: int | None = None  # see `examples_in_batches`; None: each record is one example

    @property
    def examples_in_batches(self) -> int:
        """The number of examples that would fill as many batches as the client's packed or split records do."""
        return self.batched_examples or self.num_examples


@dataclass(frozen=True)
class Client:
    """A participant in the federation."""

    client_id: str
    enrol_key_digest: str  # SHA-256, so that the journal does not reveal the key
    profile: Profile
    rank: int  # the granted rank, used from the next round on
    order: int  # position in the order of joining, from 0
    membership: Membership = Membership.ACTIVE
    rank_is_set: bool = False  # set by an operator, which overrides the rank policy
    rank_reason: str = ""  # a sentence that explains the granted rank
    rounds_contributed: int = 0
    last_failure: str = ""
    gain: Gain | None = None  # its gain over local-only training; None: not reported
    clearances: Mapping[int, str] = field(default_factory=dict)  # its word on each round that it has reported on
    heard_at: float | None = None  # the last contact of a lost client, if it is known
    changed_preprocessing: bool = False  # it joined with other preprocessing after contributing

    @property
    def is_active(self) -> bool:
        """Whether the client is available for rounds."""
        return self.membership is Membership.ACTIVE

    @property
    def organisation(self) -> str:
        """The client's organization. If none is recorded, the client is its own."""
        return self.profile.organisation or self.client_id

    @property
    def status(self) -> str:
        """The membership status for display, which distinguishes a revoked client from one that left."""
        is_revoked = self.membership is Membership.LEFT and self.last_failure == REVOKED
        return "revoked" if is_revoked else self.membership.value

    @property
    def is_shut_out(self) -> bool:
        """Whether the client was revoked or evicted, or has withdrawn."""
        return self.status in ("revoked", Membership.EVICTED, Membership.WITHDRAWN)


@dataclass(frozen=True)
class Invited:
    """The sites that hold a join token, and how long the first round waits for them."""

    names: tuple[str, ...] = ()  # site names and client IDs
    until: float | None = None  # None until enough clients have joined to open a round
    is_over: bool = False


@dataclass(frozen=True)
class State:
    """All state that survives a restart."""

    phase: Phase = Phase.WAITING_FOR_SPEC
    rules: Rules | None = None
    manifest_digest: str = ""
    adapter_digest: str = ""  # of the global adapter: the latest published one, or the one that a rollback chose
    round: int = 0  # the latest published round
    attempt: int = 0  # of the next or open round; 0: not opened yet
    open: OpenRound | None = None
    closed_at: float = 0.0
    clients: Mapping[str, Client] = field(default_factory=dict)
    history: tuple[RoundRecord, ...] = ()
    last_lease_token: int = 0
    is_paused: bool = False
    pause_reason: str = ""
    last_abandoned: str = ""  # why the latest attempt at the next round was abandoned
    best: Best | None = None
    stopped_early: str = ""  # why the federation ended before its last round
    rejoin_until: float = 0.0  # when the next round stops waiting for missing clients; 0: not waiting
    copy_id: str = ""  # distinguishes a journal restored from a backup from the original
    head: Head | None = None  # None until an exchange of head statistics is due
    changes: tuple[Change, ...] = ()
    initial: RoundRecord | None = None  # round 0, which only a warm start or automatic recovery keeps and evaluates
    oldest_target: int | None = None  # automatic recovery returns to no earlier round, whose adapter may be deleted
    invited: Invited | None = None  # None once the first task has been assigned
    accepted_members: Cohort = ()  # those for which the federation has just paused; see repeated_sums.py
    summed_data: DataSummary | None = None  # the latest secure sum of the data summaries
    wants_audit: bool = False  # a leakage test opens once the federation has finished or is paused
    audits: tuple[Audit, ...] = ()
    retrainings: tuple[Retraining, ...] = ()
    finish_at: float | None = None  # when the last round should end; 0: at any time; None: no limit has started
    scorings: tuple[Scoring, ...] = ()
    replica: ReplicaRecord | None = None  # of the global adapter, unless that is the initial one or a rollback's
    retention: RetentionReported | None = None
    is_stopped: bool = False  # by an operator; an open round and what follows the last one may still be under way
    num_clearances: int = 0  # reported so far, which shows a new one without a look at every client

    @property
    def known_rules(self) -> Rules:
        """The rules. Accessing them before the federation is initialized is a programming error."""
        assert self.rules is not None, "the federation is not initialized yet"  # noqa: S101
        return self.rules

    @property
    def training(self) -> Training | None:
        """The settings of the next round that opens. None: those in the manifest."""
        return self.changes[-1].training if self.changes else self.known_rules.training if self.rules else None

    @property
    def configured_rounds(self) -> int:
        """The number of rounds in the settings, which a change may have overridden."""
        return self.changes[-1].configured_rounds if self.changes else self.known_rules.num_rounds

    @property
    def has_begun(self) -> bool:
        """Whether any task has been assigned."""
        is_evaluated = self.initial is not None and self.initial.evaluated_at is not None
        return bool(self.history or self.attempt or self.head or is_evaluated)

    @property
    def adapter_round(self) -> int:
        """The round that produced the global adapter. It is lower than `round` right after a rollback."""
        return self.start_of(self.round + 1)

    @property
    def result_round(self) -> int:
        """The round whose adapter the sites score and keep: the best one, or else that of the global adapter."""
        return self.best.round if self.best else self.adapter_round

    @property
    def has_trained_all(self) -> bool:
        """Whether the last round is published, and evaluated if it must be."""
        return self.round >= self.known_rules.num_rounds and not self.is_evaluation_due

    @property
    def trains_no_more(self) -> bool:
        """Whether a stop keeps further rounds from opening. Round 1 is retried, so that there is a result."""
        return self.is_stopped and self.round > 0

    @property
    def last_round(self) -> int:
        """The last round that will be trained, unless the plan changes."""
        return max(1, self.round + bool(self.open_training)) if self.is_stopped else self.known_rules.num_rounds

    @property
    def has_finished(self) -> bool:
        """Whether training is over. Unlike the phase, this also holds while a scoring or a leakage test follows."""
        if self.open is not None and self.open.quantity:
            return self.has_trained_all or bool(self.stopped_early)
        return self.phase is Phase.FINISHED

    @property
    def is_scoring(self) -> bool:
        """Whether the open round scores generated answers."""
        return self.open is not None and self.open.quantity == ANSWER_SCORES

    @property
    def is_audit_pending(self) -> bool:
        """Whether a leakage test is requested or open."""
        return self.wants_audit or (self.open is not None and self.open.quantity == LEAKAGE)

    @property
    def reported_gains(self) -> dict[str, Gain]:
        """The latest gain of each member that has reported one."""
        return {name: client.gain for name, client in self.clients.items() if client.gain and not client.is_shut_out}

    @property
    def result_retention(self) -> Retention | None:
        """What the adapter of `result_round` keeps, if a site has reported that."""
        return self.retention.retention if self.retention and self.retention.round == self.result_round else None

    def start_of(self, number: int) -> int:
        """Return the round whose adapter a round starts from."""
        targets = [change.to_round for change in self.changes if change.after_round == number - 1]
        return next((target for target in reversed(targets) if target is not None), number - 1)

    def lineage_of(self, number: int) -> frozenset[int]:
        """Return the rounds whose updates are in a round's adapter."""
        found = set()
        while number > 0:
            found.add(number)
            number = self.start_of(number)
        return frozenset(found)

    def statistics_in(self, number: int) -> frozenset[str]:
        """Return the clients whose head statistics are in a round's adapter, or in a head that it was trained below."""
        lineage = self.lineage_of(number)
        since = self.head.since if self.head else {}
        found = {name for name, last_without in since.items() if not number or number > last_without}
        for each in self.retrainings:
            newest = max((one for one in lineage if one <= each.after_round), default=0)
            found |= {name for name, last_without in each.dropped_head.items() if newest > last_without}
        return frozenset(found)

    def claims_in(self, number: int) -> Mapping[str, PrivacyClaim | None]:
        """Return for each client whose data a round's adapter holds the weakest claim under which it sent them."""
        of_head = self.head.claims if self.head else {}
        found = {name: of_head.get(name) for name in self.statistics_in(number)}
        for record in (self.history[each - 1] for each in self.lineage_of(number)):
            for name in (contribution.client_id for contribution in record.contributions):
                claim = record.claims.get(name)
                found[name] = weakest(found.get(name, claim), claim)
        return found

    def claim_of(self, client: Client) -> PrivacyClaim | None:
        """Return the claim that covers what the global adapter holds of a client and what it would send next."""
        claim = client.profile.privacy
        return claim and weakest(claim, self.adapter_claims.get(client.client_id, claim))

    @cached_property
    def adapter_claims(self) -> Mapping[str, PrivacyClaim | None]:
        """`claims_in` for the global adapter."""
        return self.claims_in(self.adapter_round)

    def record_of(self, number: int) -> RoundRecord | None:
        """Return a published round, or round 0 if it is kept."""
        return self.history[number - 1] if 0 < number <= len(self.history) else None if number else self.initial

    @property
    def kept_history(self) -> tuple[RoundRecord, ...]:
        """The published rounds that no rollback has discarded."""
        return tuple(record for record in self.history if not record.is_discarded) if self.changes else self.history

    @property
    def recovery_points(self) -> tuple[RoundRecord, ...]:
        """The latest rounds and evaluated rounds, oldest first, whose adapters automatic recovery may return to."""
        if self.known_rules.recovery is None:
            return ()
        oldest = self.oldest_target or 0
        rounds = [each for each in (self.initial, *self.kept_history) if each is not None and each.number >= oldest]
        evaluated = [record for record in rounds if record.evaluations]
        recent = {each.number: each for each in (*evaluated[-RECENT_ROUNDS - 1 :], *rounds[-RECENT_ROUNDS - 2 :])}
        return tuple(recent[number] for number in sorted(recent))

    @property
    def exchange(self) -> OpenRound | None:
        """The open round, if it is an exchange of head statistics."""
        return self.open if self.open is not None and self.open.kind is Kind.STATISTICS else None

    @property
    def open_training(self) -> OpenRound | None:
        """The open round, if it is a training round."""
        return self.open if self.open is not None and self.open.kind is Kind.TRAIN else None

    def open_as(self, kind: Kind, number: int, attempt: int) -> OpenRound | None:
        """Return the open round, if it is this attempt at this round."""
        opened = self.open
        return opened if opened and (opened.kind, opened.number, opened.attempt) == (kind, number, attempt) else None

    @property
    def head_query(self) -> str:
        """The next sum of a private head. Empty if there is none."""
        return next(iter(self.known_rules.head_queries[len(self.head.answered) if self.head else 0 :]), "")

    @property
    def freezes_head(self) -> bool:
        """Whether the head was computed in closed form, so that no round changes it."""
        return self.head is not None and bool(self.head.statistics_digest)

    @property
    def start_digest(self) -> str:
        """The adapter that tasks start from: the latest one, with any head that was computed after it.

        Evaluations, exports and downloads use the latest adapter as it was published, so a round has one digest.
        """
        if self.is_scoring and self.best is not None:
            return self.best.adapter_digest
        is_published = self.phase is Phase.EVALUATING and self.round > 0  # round 0 is evaluated with its head
        newer = self.head.adapter_digest if self.head is not None and not is_published else ""
        return newer or self.adapter_digest

    @property
    def start_replica(self) -> ReplicaRecord | None:
        """The replica of the adapter that tasks start from, if a patch has led to it."""
        return self.replica if self.start_digest == self.adapter_digest else None

    @property
    def change_bounds(self) -> tuple[float, ...]:
        """The bounds for the next secure sum. The last one says nothing about a round with other settings."""
        return self.replica.change_bounds if self.replica and self.history[-1].training == self.training else ()

    def status_of(self, client: Client) -> str:
        """Return a client's status for display. A client that goes silent after the last round is done, not lost."""
        is_done = client.membership is Membership.LOST and self.has_finished and not self.takeable_by(client.client_id)
        if is_done and client.heard_at is not None and self.history:
            last = self.history[-1]
            is_done = client.heard_at >= (last.evaluated_at or last.published_at)
        return "done" if is_done else client.status

    @cached_property
    def active_clients(self) -> tuple[Client, ...]:
        """The active clients, sorted by ID."""
        return tuple(c for _, c in sorted(self.clients.items()) if c.is_active)

    @cached_property
    def training_clients(self) -> tuple[Client, ...]:
        """The active clients that can be selected for training, which excludes evaluators."""
        return tuple(c for c in self.active_clients if not c.profile.evaluates_only)

    @property
    def enrolled_to_train(self) -> tuple[Client, ...]:
        """The training clients that are active, or lost and able to return."""
        is_enrolled = (Membership.ACTIVE, Membership.LOST)
        return tuple(c for c in self.clients.values() if c.membership in is_enrolled and not c.profile.evaluates_only)

    @property
    def rank_levels(self) -> tuple[int, ...]:
        """The distinct ranks of the federation: those that its clients train, and the levels that it grants."""
        held = {client.rank for client in self.enrolled_to_train}
        rules = self.rules
        has_levels = rules is not None and rules.rank_policy in (RankPolicy.CYCLE, RankPolicy.HARDWARE)
        granted = set(rules.rank_levels) if rules is not None and has_levels else set()
        return tuple(sorted(held | granted))

    @property
    def missing_members(self) -> tuple[str, ...]:
        """The IDs of the previous round's contributors that are inactive now but may return."""
        took_part = [c.client_id for c in self.history[-1].contributions] if self.history else []
        known = (self.clients[client_id] for client_id in took_part)
        return tuple(client.client_id for client in known if not client.is_active and not client.is_shut_out)

    @property
    def newest_evaluated(self) -> RoundRecord | None:
        """The latest kept round whose evaluation has finished, unless its reports were dropped before a rollback."""
        found = next((record for record in reversed(self.kept_history) if record.evaluated_at is not None), None)
        return found if found is not None and found.has_its_reports else None

    @property
    def earlier_digest(self) -> str:
        """The adapter before the global one, if server momentum needs it. The initial adapter is never used."""
        if not self.history or not self.known_rules.has_momentum:
            return ""
        if any(change.after_round == self.round and change.to_round is not None for change in self.changes):
            return ""  # a rollback resets the momentum
        earlier = self.start_of(self.round)
        return self.history[earlier - 1].adapter_digest if earlier else ""

    @property
    def required_blobs(self) -> frozenset[str]:
        """The blobs that must be kept: the manifest, the adapters in use, the head's and the open round's."""
        required = {self.manifest_digest, self.adapter_digest, self.best.adapter_digest if self.best else ""}
        required.add(self.earlier_digest)
        if self.replica is not None:
            required |= self.replica.blobs
        if self.rules is not None:
            required |= {record.adapter_digest for record in (self.initial, *self.recovery_points) if record}
        if self.head is not None:
            required |= {self.head.statistics_digest, self.head.adapter_digest}
        if self.open is not None:
            required |= {c.update.digest for c in self.open.contributions}
            required |= {d for a in self.open.assignments for d in (a.slice_digest, a.keys, a.shares, a.opening)}
            required |= {a.confirmation for a in self.open.assignments}
        return frozenset(required - {""})

    def with_client(self, client: Client) -> State:
        """Return a copy with this client added or replaced."""
        return replace(self, clients={**self.clients, client.client_id: client})

    def with_assignment(self, assignment: Assignment) -> State:
        """Return a copy with one assignment of the open round replaced."""
        assert self.open is not None, "got an assignment, but no round is open"  # noqa: S101
        return replace(self, open=self.open.with_assignment(assignment))

    def takeable_by(self, client_id: str) -> Assignment | None:
        """Return the client's assignment in the open round if the client can still work on it."""
        if self.open is None or self.phase is Phase.AGGREGATING:
            return None
        assignment = self.open.assignment_of(client_id)
        return assignment if assignment and assignment.is_outstanding else None

    @property
    def evaluation_interval(self) -> int:
        """The number of rounds between two evaluations, or 0 if there are none."""
        rules = self.known_rules
        is_spaced = rules.planning is not None and rules.planning.spaces_evaluations
        return evaluation_interval(rules.num_rounds) if is_spaced else rules.evaluate_every

    @property
    def last_intervention(self) -> Change | None:
        """The latest change by an operator or by automatic recovery."""
        return next((change for change in reversed(self.changes) if not change.is_planned), None)

    @property
    def is_evaluation_due(self) -> bool:
        """Whether the rules require an evaluation of the latest adapter that has not happened yet."""
        every = self.evaluation_interval
        if not every or not self.history or self.history[-1].evaluated_at is not None:
            return False
        if self.history[-1].is_discarded:
            return False
        return self.round % every == 0 or self.round >= self.known_rules.num_rounds or self.is_stopped


def check_lease_was_issued(assignment: Assignment | None, lease_token: int, whose: str, *, newest: int = 0) -> None:
    """Raise UnknownTask if this lease cannot have been issued for this task. A superseded lease passes.

    `newest` is the federation's latest lease token. While the task is unclaimed (after a failure, or in a retried
    round), any token up to that one may have been this client's.
    """
    if not 0 < lease_token <= (_current_token(assignment) or newest):
        raise UnknownTask(f"{whose}: lease {lease_token} was never issued for this task; poll for the task again")


def check_lease_holds(assignment: Assignment | None, lease_token: int, whose: str, *, newest: int = 0) -> None:
    """Raise UnknownTask for a lease that was never issued, and LeaseSuperseded for an outdated one."""
    check_lease_was_issued(assignment, lease_token, whose, newest=newest)
    if lease_token != (present := _current_token(assignment)):
        what = f"was superseded by {present}" if present else "has ended"
        raise LeaseSuperseded(f"{whose}: lease {lease_token} {what}; drop this task")


def _current_token(assignment: Assignment | None) -> int:
    return assignment.lease_token if assignment else 0
