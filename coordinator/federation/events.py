"""The journal's events. evolve.py says how each one changes the state.

An event records its whole decision (cohort, ranks, input list), so a replay makes no decisions and later rule changes
cannot rewrite a federation's history. Event names are permanent, and an unknown name is rejected at startup.
"""

from dataclasses import dataclass

from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.gains import ClearanceReported, GainReported, RetentionReported
from raflora.coordinator.federation.head import Retraining
from raflora.coordinator.federation.leaving import ClientLost
from raflora.coordinator.federation.pooling import EvaluationClosed
from raflora.coordinator.federation.rounds import Cohort, Contribution, Evaluation, Kind, ReplicaRecord, Update
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.schedule import Change
from raflora.coordinator.federation.state import Client, Invited, Membership


@dataclass(frozen=True)
class FederationFounded:
    """The federation was initialized: its manifest is frozen and the initial adapter (round 0) exists."""

    rules: Rules
    manifest_digest: str
    adapter_digest: str


@dataclass(frozen=True)
class RulesChanged:
    """The operator restarted the coordinator with different round rules."""

    rules: Rules


@dataclass(frozen=True)
class ClientJoined:
    """A client joined, rejoined, or sent a new profile."""

    client: Client


@dataclass(frozen=True)
class MembershipChanged:
    """A client returned, left or was evicted. Older journals also use this event for lost clients."""

    client_id: str
    membership: Membership
    reason: str = ""


@dataclass(frozen=True)
class ClientRevoked:
    """The operator revoked a client's identity. The client has left and is removed from the open round."""

    client_id: str
    reason: str


@dataclass(frozen=True)
class ClientWithdrawn:
    """A client's site withdrew permanently. Only the client's contributions to published adapters are kept."""

    client_id: str


@dataclass(frozen=True)
class RankSet:
    """An operator granted a rank."""

    client_id: str
    rank: int


@dataclass(frozen=True)
class RoundOpened:
    """A round opened with a fixed cohort, ranks and order."""

    kind: Kind
    number: int
    attempt: int
    opened_at: float
    deadline_at: float
    cohort: Cohort
    quantity: str = ""  # of a leakage test or a scoring; such a round evaluates nothing else


@dataclass(frozen=True)
class TaskClaimed:
    """A client claimed its task, which invalidates all earlier leases on the task."""

    client_id: str
    lease_token: int
    slice_digest: str


@dataclass(frozen=True)
class UpdateAccepted:
    """An update was accepted. The client gets its acknowledgment only after this event is in the journal."""

    client_id: str
    update: Update


@dataclass(frozen=True)
class StepAnswered:
    """A client answered a secure aggregation step with its keys, secret shares, signature or unmasking response."""

    client_id: str
    step: MaskedStep
    digest: str
    confirms: bool = False  # as in Assignment


@dataclass(frozen=True)
class StepOpened:
    """Secure aggregation advanced to the next step, without the clients that did not answer or were removed."""

    step: MaskedStep
    deadline_at: float


@dataclass(frozen=True)
class EvaluationAccepted:
    """An evaluation was accepted. The client gets its acknowledgment only after this event is in the journal."""

    client_id: str
    evaluation: Evaluation


@dataclass(frozen=True)
class TaskFailed:
    """A client reported that its task failed."""

    client_id: str
    failure: str
    is_final: bool


@dataclass(frozen=True)
class RoundExtended:
    """The deadline passed without a quorum and was extended."""

    deadline_at: float


@dataclass(frozen=True)
class DeadlineMoved:
    """The deadline passed while a client was making progress, and the round waits for it."""

    deadline_at: float


@dataclass(frozen=True)
class EndSet:
    """The time by which the last round should end was set. 0: there is none."""

    finish_at: float


@dataclass(frozen=True)
class RoundClosed:
    """A round closed. Exactly these updates are aggregated, in this order."""

    inputs: tuple[Contribution, ...]
    closed_at: float


@dataclass(frozen=True)
class RoundAbandoned:
    """A round missed its quorum, or an operator or a failed aggregation aborted it. The previous adapter is kept."""

    reason: str
    is_pausing: bool = False
    other_members: Cohort = ()  # the members of a secure sum that needs the operator's consent


@dataclass(frozen=True)
class AdapterPublished:
    """The round's adapter is durable and has become the global adapter."""

    adapter_digest: str
    report_json: str
    published_at: float
    replica: ReplicaRecord | None = None


@dataclass(frozen=True)
class HeadComputed:
    """The closed exchange's statistics were added to the sum. The next round starts from the adapter with its head."""

    adapter_digest: str
    statistics_digest: str
    missing_classes: int
    ended_at: float
    site_impurities: float = 0.0  # this field and the next are as in Head
    skew_factor: float = 1.0


@dataclass(frozen=True)
class ExchangeFailed:
    """An exchange of head statistics ended without a new head, or the first one could not open."""

    reason: str
    ended_at: float
    trains_head: bool = False  # the head is trained with the adapter, and no further exchange opens
    pauses: bool = False  # a private federation cannot go on without its head


@dataclass(frozen=True)
class FederationStopped:
    """The federation stopped, by early stopping, by `StopSet`, or because num_rounds was lowered to the rounds done."""

    reason: str  # empty: num_rounds was reached


@dataclass(frozen=True)
class FederationReopened:
    """A finished federation resumed from its last adapter, because new rules leave rounds to train."""


@dataclass(frozen=True)
class PauseSet:
    """An operator paused or resumed the federation."""

    is_paused: bool


@dataclass(frozen=True)
class StopSet:
    """An operator ordered the federation to end after its open round, or took that back."""

    is_stopped: bool


@dataclass(frozen=True)
class MembersAwaited:
    """After a stall, enough clients are active again, and the next round waits for the rest of the previous cohort."""

    until: float


@dataclass(frozen=True)
class LeasesSkipped:
    """The journal was restored from a backup. Leases up to this token may have been issued after the backup."""

    last_lease_token: int
    copy_id: str = ""  # unique to this restore; empty in journals written before 0.3


@dataclass(frozen=True)
class TrainingChanged:
    """The operator changed the training settings or the number of rounds."""

    change: Change


@dataclass(frozen=True)
class RolledBack:
    """An earlier adapter became the global adapter again, and any open round ended."""

    change: Change
    at: float
    is_pausing: bool = False
    kept: tuple[int, ...] = ()  # rounds whose adapters are stored, in addition to `State.required_blobs`
    retraining: Retraining | None = None


@dataclass(frozen=True)
class AuditRequested:
    """The operator asked for a leakage test at all sites."""


@dataclass(frozen=True)
class InvitedAwaited:
    """Before the first round, the list of invited sites changed, or the wait for them began or ended."""

    invited: Invited


Event = (
    FederationFounded
    | RulesChanged
    | ClientJoined
    | MembershipChanged
    | ClientLost
    | ClientRevoked
    | ClientWithdrawn
    | RankSet
    | RoundOpened
    | TaskClaimed
    | UpdateAccepted
    | StepAnswered
    | StepOpened
    | EvaluationAccepted
    | TaskFailed
    | GainReported
    | RetentionReported
    | ClearanceReported
    | RoundExtended
    | RoundClosed
    | RoundAbandoned
    | AdapterPublished
    | EvaluationClosed
    | FederationStopped
    | FederationReopened
    | PauseSet
    | StopSet
    | LeasesSkipped
    | MembersAwaited
    | HeadComputed
    | ExchangeFailed
    | TrainingChanged
    | RolledBack
    | InvitedAwaited
    | AuditRequested
    | DeadlineMoved
    | EndSet
)
