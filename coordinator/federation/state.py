"""What the coordinator knows of a federation: frozen values, rebuilt by folding the journal.

Times are seconds of the federation's own clock: it counts while a coordinator runs and stands still while none does,
so a restart never eats a deadline.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from math import ceil

from raflora.common.errors import LeaseSuperseded, UnknownTask
from raflora.coordinator.federation.gains import Gain
from raflora.coordinator.federation.rounds import (
    Assignment,
    Best,
    OpenRound,
    RoundRecord,
)


class Phase(StrEnum):
    """Where the federation stands."""

    WAITING_FOR_SPEC = "waiting_for_spec"  # nobody has said yet which layers are adapted
    WAITING_FOR_CLIENTS = "waiting_for_clients"  # too few clients are here to open a round
    TRAINING = "training"
    AGGREGATING = "aggregating"  # the round's input list is frozen
    EVALUATING = "evaluating"
    FINISHED = "finished"


class Membership(StrEnum):
    """How a client stands to the federation."""

    ACTIVE = "active"
    LOST = "lost"  # silent for longer than its lease; comes back with its next call
    LEFT = "left"  # said good-bye; may join again
    EVICTED = "evicted"  # by an operator; may not
    WITHDRAWN = "withdrawn"  # left for good, and was deleted; comes in again only if the operator invites it anew


REVOKED = "revoked: the operator took its identity back"  # why a client has left that may only come back anew


class RankPolicy(StrEnum):
    """Who decides a client's LoRA rank; never above what the client declares or the global rank."""

    DECLARED = "declared"  # the client's own max_rank
    TABLE = "table"  # the operator's table of client-id patterns
    CYCLE = "cycle"  # the operator's levels in the order of joining: unequal ranks for equal machines
    HARDWARE = "hardware"  # the operator's largest level that fits the client's measured memory


def part_of(share: float, count: int) -> int:
    """The share of a count, rounded up to whole clients."""
    # 0.07 * 100 is 7.000000000000001 in binary, and means seven.
    return ceil(round(share * count, 9))


@dataclass(frozen=True)
class Stopping:
    """Which evaluation counts, what is better, and when to give up hope."""

    metric: str = ""  # empty: nothing counts
    is_larger_better: bool = True
    is_central: bool = False  # the evaluators' metrics; else the clients' own, by num_examples
    min_delta: float = 0.0  # what is not better by more than this is no improvement
    patience: int = 0  # counted evaluations without an improvement; 0: never
    tie_metric: str = ""  # less of it wins where the metric is equal; empty: the earlier stays, as in older journals


@dataclass(frozen=True)
class Rules:
    """What the operator decided about rounds, ranks and the end; what the manifest does not freeze may change."""

    num_rounds: int
    global_rank: int
    seed: int
    min_clients: int
    fraction: float  # of the active clients that a round invites
    quorum: float  # of the cohort: a share up to 1, or a count above
    round_deadline_seconds: float
    lease_ttl_seconds: float
    evaluate_every: int  # rounds; 0: never
    max_failures: int = 2  # of one client in one round
    max_attempts: int = 3  # of one round, then the federation pauses itself
    max_clients: int = 10_000  # that may ever join
    rank_policy: RankPolicy = RankPolicy.DECLARED
    rank_table: tuple[tuple[str, int], ...] = ()  # (client-id pattern, rank), first match wins
    rank_levels: tuple[int, ...] = ()  # cycle, hardware
    memory_share: float = 0.9  # hardware: of a client's memory that a step may take
    stopping: Stopping = Stopping()
    rejoin_seconds: float = 0.0  # that a round waits after a standstill for who took part in the last one
    masks_updates: bool = False  # the coordinator learns their sum alone, in the steps of masking.roster.Step
    trains_core: bool = False  # every client trains the same core, of the global rank

    def quorum_of(self, cohort: int) -> int:
        """How many updates a round of this cohort needs: a share of it, or a count.

        Who is evicted leaves the cohort. A count up to `min_clients`, with which a round opens at least, stays what it
        is: of two sites none shall make the next adapter alone.
        """
        if self.quorum <= 1:
            return max(1, part_of(self.quorum, cohort))
        return min(int(self.quorum), max(cohort, self.min_clients))


@dataclass(frozen=True)
class MeasuredMemory:
    """What a dry training step took on a client's device: base_bytes + rank * bytes_per_rank."""

    base_bytes: int
    bytes_per_rank: int
    micro_batch: int
    quantization: str = "none"


@dataclass(frozen=True)
class PrivacyClaim:
    """What a site says of its differential privacy; nobody here can check it, and nothing is decided by it."""

    epsilon: float
    delta: float


@dataclass(frozen=True)
class Profile:
    """What a client says it can do and holds."""

    max_rank: int
    num_examples: int
    device: str = "cpu"
    memory_bytes: int = 0
    examples_per_second: float = 0.0
    software_version: str = ""
    measured: MeasuredMemory | None = None
    evaluates_only: bool = False  # an evaluator: in no cohort that trains
    num_eval_examples: int = 0  # that it evaluates on; 0: not told
    privacy: PrivacyClaim | None = None


@dataclass(frozen=True)
class Client:
    """One participant."""

    client_id: str
    enrol_key_digest: str  # SHA-256: the journal must not give the key away
    profile: Profile
    rank: int  # granted; used from the next round on
    order: int  # of joining, from 0
    membership: Membership = Membership.ACTIVE
    rank_is_set: bool = False  # by an operator: policies no longer touch it
    rank_reason: str = ""  # why this rank, in a sentence
    rounds_contributed: int = 0
    last_failure: str = ""
    gain: Gain | None = None  # what the federation gained it; None: it does not tell
    heard_at: float | None = None  # for the last time, if it is lost; None: older journals do not tell

    @property
    def is_active(self) -> bool:
        """Whether rounds may count on it."""
        return self.membership is Membership.ACTIVE

    @property
    def standing(self) -> str:
        """Its membership, for people: who was revoked has not just left."""
        is_revoked = self.membership is Membership.LEFT and self.last_failure == REVOKED
        return "revoked" if is_revoked else self.membership.value

    @property
    def is_shut_out(self) -> bool:
        """Whether the operator wants it here no more."""
        return self.standing in ("revoked", Membership.EVICTED, Membership.WITHDRAWN)


@dataclass(frozen=True)
class State:
    """Everything that survives a restart."""

    phase: Phase = Phase.WAITING_FOR_SPEC
    rules: Rules | None = None
    manifest_digest: str = ""
    adapter_digest: str = ""  # of the newest published global adapter; round 0 is the seeded one
    round: int = 0  # the newest published round
    attempt: int = 0  # of the next or open round; 0: not opened yet
    open: OpenRound | None = None
    closed_at: float = 0.0
    clients: Mapping[str, Client] = field(default_factory=dict)
    history: tuple[RoundRecord, ...] = ()
    last_lease_token: int = 0
    is_paused: bool = False
    pause_reason: str = ""
    last_abandoned: str = ""  # why the newest attempt of the coming round was given up
    best: Best | None = None
    stopped_early: str = ""  # why the federation ended before its last round
    rejoin_until: float = 0.0  # when the coming round opens without who is missing; 0: nobody is waited for
    copy_id: str = ""  # tells a journal that was restored from a backup from the one that was backed up

    @property
    def known_rules(self) -> Rules:
        """The rules of a founded federation; asking earlier is our own mistake."""
        assert self.rules is not None, "the federation is not founded yet"  # noqa: S101
        return self.rules

    def standing_of(self, client: Client) -> str:
        """For people: who falls silent after the end has done its work, and is not lost."""
        is_done = self.phase is Phase.FINISHED and client.membership is Membership.LOST
        if is_done and client.heard_at is not None and self.history:
            last = self.history[-1]
            is_done = client.heard_at >= (last.evaluated_at or last.published_at)
        return "done" if is_done else client.standing

    @cached_property
    def active_clients(self) -> tuple[Client, ...]:
        """By client id."""
        return tuple(c for _, c in sorted(self.clients.items()) if c.is_active)

    @cached_property
    def training_clients(self) -> tuple[Client, ...]:
        """The active ones without the evaluators: whom a round that trains may invite."""
        return tuple(c for c in self.active_clients if not c.profile.evaluates_only)

    @property
    def enrolled_to_train(self) -> tuple[Client, ...]:
        """Those without the evaluators who are here or may come back: the federation's census."""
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
        """Who took part in the last round and is not here now, but may come back."""
        took_part = [c.client_id for c in self.history[-1].contributions] if self.history else []
        known = (self.clients[client_id] for client_id in took_part)
        return tuple(client.client_id for client in known if not client.is_active and not client.is_shut_out)

    @property
    def newest_evaluated(self) -> RoundRecord | None:
        """The newest round whose evaluation is over."""
        return next((record for record in reversed(self.history) if record.evaluated_at is not None), None)

    @property
    def required_blobs(self) -> frozenset[str]:
        """The digests that must not be lost: manifest, newest and best adapter, what the open round holds."""
        required = {self.manifest_digest, self.adapter_digest, self.best.adapter_digest if self.best else ""}
        if self.open is not None:
            required |= {c.update.digest for c in self.open.contributions}
            required |= {d for a in self.open.assignments for d in (a.slice_digest, a.keys, a.shares, a.opening)}
        return frozenset(required - {""})

    def with_client(self, client: Client) -> "State":
        """The same with a client that is new or has changed."""
        return replace(self, clients={**self.clients, client.client_id: client})

    def with_assignment(self, assignment: Assignment) -> "State":
        """The same with one part of the open round replaced."""
        assert self.open is not None, "a part of a round, but none is open"  # noqa: S101
        return replace(self, open=self.open.with_assignment(assignment))

    def takeable_by(self, client_id: str) -> Assignment | None:
        """The client's part of the open round if it can still be worked on."""
        if self.open is None or self.phase is Phase.AGGREGATING:
            return None
        assignment = self.open.assignment_of(client_id)
        return None if assignment is None or assignment.is_done or assignment.is_failed else assignment

    @property
    def is_evaluation_due(self) -> bool:
        """Whether the newest adapter is one that the rules want evaluated, and it is not yet."""
        every = self.known_rules.evaluate_every
        if not every or not self.history or self.history[-1].evaluated_at is not None:
            return False
        return self.round % every == 0 or self.round >= self.known_rules.num_rounds


def check_lease_was_given(assignment: Assignment | None, lease_token: int, whose: str, *, newest: int = 0) -> None:
    """Raises UnknownTask if this lease cannot be of this task; one from before passes.

    `newest` is the federation's last lease: while nobody has fetched the task (after a failure, or in a round that was
    opened anew), any earlier one may have been this client's.
    """
    if not 0 < lease_token <= (_present(assignment) or newest):
        raise UnknownTask(f"{whose}: lease {lease_token} was never given for this task; poll for the task again")


def check_lease_holds(assignment: Assignment | None, lease_token: int, whose: str, *, newest: int = 0) -> None:
    """Raises UnknownTask for a lease that was never given, LeaseSuperseded for one from before."""
    check_lease_was_given(assignment, lease_token, whose, newest=newest)
    if lease_token != (present := _present(assignment)):
        what = f"was followed by {present}" if present else "is over"
        raise LeaseSuperseded(f"{whose}: lease {lease_token} {what}; drop this task")


def _present(assignment: Assignment | None) -> int:
    return assignment.lease_token if assignment else 0
