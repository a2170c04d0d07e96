"""What has happened, as it stands in the journal, and how each event changes the state.

Events are facts: they hold every decision (cohort, ranks, input list), so a replay never decides anew and
later versions of the rules cannot rewrite an old federation. Names are for ever; an unknown one is refused at start.
"""

from dataclasses import dataclass, replace
from typing import TypeAlias, assert_never

from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.gains import GainReported
from raflora.coordinator.federation.leaving import ClientLost, with_membership, withdrawn, without_identity
from raflora.coordinator.federation.ranks import SET_BY_OPERATOR
from raflora.coordinator.federation.rounds import (
    Assignment,
    Contribution,
    Evaluation,
    Kind,
    OpenRound,
    RoundRecord,
    Update,
)
from raflora.coordinator.federation.scores import best_after
from raflora.coordinator.federation.state import Client, Membership, Phase, Rules, State


@dataclass(frozen=True)
class FederationFounded:
    """The manifest is frozen and the seeded adapter of round 0 exists."""

    rules: Rules
    manifest_digest: str
    adapter_digest: str


@dataclass(frozen=True)
class RulesChanged:
    """The operator restarted the coordinator with other rules for rounds."""

    rules: Rules


@dataclass(frozen=True)
class ClientJoined:
    """A client is new, came back, or brought a new profile."""

    client: Client


@dataclass(frozen=True)
class MembershipChanged:
    """A client returned, left or was evicted; in older journals also: was lost."""

    client_id: str
    membership: Membership
    reason: str = ""


@dataclass(frozen=True)
class ClientRevoked:
    """The operator took a client's identity back: it has left, and the open round is without it."""

    client_id: str
    reason: str


@dataclass(frozen=True)
class ClientWithdrawn:
    """A client's site has left for good: nothing is kept of it but its part in published adapters."""

    client_id: str


@dataclass(frozen=True)
class RankSet:
    """An operator granted a rank."""

    client_id: str
    rank: int


@dataclass(frozen=True)
class RoundOpened:
    """Cohort, ranks and order are fixed."""

    kind: Kind
    number: int
    attempt: int
    opened_at: float
    deadline_at: float
    cohort: tuple[tuple[str, int], ...]  # client id, rank; by client id


@dataclass(frozen=True)
class TaskClaimed:
    """A client fetched its task; every older lease of it is dead."""

    client_id: str
    lease_token: int
    slice_digest: str


@dataclass(frozen=True)
class UpdateAccepted:
    """Acknowledged only after this is in the journal."""

    client_id: str
    update: Update


@dataclass(frozen=True)
class StepAnswered:
    """In a masked round, beside the update: its keys, its divided secrets, or its part in opening the sum."""

    client_id: str
    step: MaskedStep
    digest: str


@dataclass(frozen=True)
class StepOpened:
    """A masked round goes on with those who have answered; who has not, or was shut out, is left out from now on."""

    step: MaskedStep
    deadline_at: float


@dataclass(frozen=True)
class EvaluationAccepted:
    """Likewise."""

    client_id: str
    evaluation: Evaluation


@dataclass(frozen=True)
class TaskFailed:
    """A client gave its task back."""

    client_id: str
    failure: str
    is_final: bool


@dataclass(frozen=True)
class RoundExtended:
    """The deadline passed without a quorum; it is moved once."""

    deadline_at: float


@dataclass(frozen=True)
class RoundClosed:
    """The input list is frozen: these updates, in this order, and no others."""

    inputs: tuple[Contribution, ...]
    closed_at: float


@dataclass(frozen=True)
class RoundAbandoned:
    """No quorum, or an operator's or the aggregation's veto; the last adapter stays."""

    reason: str
    is_pausing: bool = False


@dataclass(frozen=True)
class AdapterPublished:
    """The round's adapter is durable and is now the global one."""

    adapter_digest: str
    report_json: str
    published_at: float


@dataclass(frozen=True)
class EvaluationClosed:
    """What is here is the round's evaluation."""

    evaluated_at: float


@dataclass(frozen=True)
class FederationStopped:
    """No further round will open: it is not worth it, or the operator has lowered num_rounds to what there is."""

    reason: str  # empty: num_rounds


@dataclass(frozen=True)
class FederationReopened:
    """By new rules there are rounds left to train: a federation that had ended goes on from its last adapter."""


@dataclass(frozen=True)
class PauseSet:
    """An operator paused or resumed."""

    is_paused: bool


@dataclass(frozen=True)
class MembersAwaited:
    """After a standstill enough clients are here again, but not all of the last round: it waits for them until then."""

    until: float


@dataclass(frozen=True)
class LeasesSkipped:
    """The journal was restored from a backup: leases up to this one may have been given in the time that is lost."""

    last_lease_token: int
    copy_id: str = ""  # of this restoration alone; empty: before 0.3


Event: TypeAlias = (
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
    | RoundExtended
    | RoundClosed
    | RoundAbandoned
    | AdapterPublished
    | EvaluationClosed
    | FederationStopped
    | FederationReopened
    | PauseSet
    | LeasesSkipped
    | MembersAwaited
)


def evolve(state: State, event: Event) -> State:  # noqa: C901, PLR0912 - one branch a kind of event
    """The state after an event. Total: whatever is in the journal was decided when it was written."""
    match event:
        case FederationFounded(rules, manifest, adapter):
            state = replace(state, phase=Phase.WAITING_FOR_CLIENTS, rules=rules)
            return replace(state, manifest_digest=manifest, adapter_digest=adapter)
        case RulesChanged(rules):
            return replace(state, rules=rules)
        case ClientJoined(client):
            return state.with_client(client)
        case MembershipChanged(client_id, membership, reason):
            return with_membership(state, client_id, membership, reason)
        case ClientLost(client_id, heard_at):
            return with_membership(state, client_id, Membership.LOST, heard_at=heard_at)
        case ClientRevoked(client_id, reason):
            return without_identity(state, client_id, reason)
        case ClientWithdrawn(client_id):
            return withdrawn(state, client_id)
        case RankSet(client_id, rank):
            client = replace(state.clients[client_id], rank=rank, rank_is_set=True, rank_reason=SET_BY_OPERATOR)
            return state.with_client(client)
        case RoundOpened():
            return _opened(state, event)
        case TaskClaimed(client_id, token, slice_digest):
            assignment = replace(_assignment(state, client_id), lease_token=token, slice_digest=slice_digest)
            return replace(state.with_assignment(assignment), last_lease_token=token)
        case UpdateAccepted(client_id, update):
            return state.with_assignment(replace(_assignment(state, client_id), update=update))
        case StepAnswered(client_id, step, digest):
            return state.with_assignment(_assignment(state, client_id).with_answer(step, digest))
        case StepOpened(step, deadline_at):
            return replace(state, open=_open(state).at(step, deadline_at))
        case EvaluationAccepted(client_id, evaluation):
            return state.with_assignment(replace(_assignment(state, client_id), evaluation=evaluation))
        case TaskFailed():
            return _task_failed(state, event)
        case GainReported(client_id, gain):
            return state.with_client(replace(state.clients[client_id], gain=gain))
        case RoundExtended(deadline_at):
            return replace(state, open=replace(_open(state), deadline_at=deadline_at, is_extended=True))
        case RoundClosed(_, closed_at):
            return replace(state, phase=Phase.AGGREGATING, closed_at=closed_at)
        case RoundAbandoned():
            return _abandoned(state, event)
        case AdapterPublished():
            return _published(state, event)
        case EvaluationClosed(evaluated_at):
            return _evaluated(state, evaluated_at)
        case FederationStopped(reason):
            return replace(state, phase=Phase.FINISHED, stopped_early=reason)
        case FederationReopened():
            return replace(state, phase=Phase.WAITING_FOR_CLIENTS, stopped_early="")
        case LeasesSkipped(last_lease_token, copy_id):
            return replace(state, last_lease_token=last_lease_token, copy_id=copy_id)
        case MembersAwaited(until):
            return replace(state, rejoin_until=until)
        case PauseSet(is_paused):
            return replace(state, is_paused=is_paused, pause_reason="")
        case _:
            assert_never(event)


def _open(state: State) -> OpenRound:
    assert state.open is not None, "an event of a round, but none is open"  # noqa: S101
    return state.open


def _assignment(state: State, client_id: str) -> Assignment:
    assignment = _open(state).assignment_of(client_id)
    assert assignment is not None, f"{client_id} has no part in the open round"  # noqa: S101
    return assignment


def _without_round(state: State) -> State:
    is_over = state.round >= state.known_rules.num_rounds and not state.is_evaluation_due
    return replace(state, open=None, phase=Phase.FINISHED if is_over else Phase.WAITING_FOR_CLIENTS)


def _opened(state: State, event: RoundOpened) -> State:
    opened = OpenRound(
        kind=event.kind,
        number=event.number,
        attempt=event.attempt,
        opened_at=event.opened_at,
        deadline_at=event.deadline_at,
        assignments=tuple(Assignment(client_id, rank) for client_id, rank in event.cohort),
        num_rounds=state.known_rules.num_rounds,
    )
    phase = Phase.TRAINING if event.kind is Kind.TRAIN else Phase.EVALUATING
    return replace(state, open=opened, phase=phase, attempt=event.attempt, rejoin_until=0.0)


def _task_failed(state: State, event: TaskFailed) -> State:
    assignment = _assignment(state, event.client_id)
    failed = replace(
        assignment,
        failures=assignment.failures + 1,
        failure=event.failure,
        is_failed=event.is_final,
        lease_token=0,
    )
    state = state.with_assignment(failed)
    return state.with_client(replace(state.clients[event.client_id], last_failure=event.failure))


def _abandoned(state: State, event: RoundAbandoned) -> State:
    return replace(
        _without_round(state),
        is_paused=state.is_paused or event.is_pausing,
        pause_reason=event.reason if event.is_pausing else state.pause_reason,
        last_abandoned=event.reason,
    )


def _published(state: State, event: AdapterPublished) -> State:
    opened = _open(state)
    contributions = opened.contributions
    record = RoundRecord(
        number=opened.number,
        attempts=opened.attempt,
        adapter_digest=event.adapter_digest,
        opened_at=opened.opened_at,
        closed_at=state.closed_at,
        published_at=event.published_at,
        contributions=contributions,
        report_json=event.report_json,
        num_rounds=opened.num_rounds,
    )
    clients = dict(state.clients)
    for contribution in contributions:
        client = clients[contribution.client_id]
        clients[client.client_id] = replace(client, rounds_contributed=client.rounds_contributed + 1)
    return _without_round(
        replace(
            state,
            adapter_digest=event.adapter_digest,
            round=opened.number,
            last_abandoned="",
            attempt=0,
            clients=clients,
            history=(*state.history, record),
        )
    )


def _evaluated(state: State, evaluated_at: float) -> State:
    assignments = state.open.assignments if state.open is not None else ()
    evaluations = tuple((a.client_id, a.rank, a.evaluation) for a in assignments if a.evaluation is not None)
    record = replace(state.history[-1], evaluations=evaluations, evaluated_at=evaluated_at)
    best = best_after(state.best, record, state.known_rules.stopping, state.history)
    return _without_round(replace(state, attempt=0, history=(*state.history[:-1], record), best=best))
