"""The state machine's transition function, which maps a request and the time to events and an outcome.

    transition = step(state, SubmitUpdate(...), now)

The caller appends `transition.events` to the journal, adopts `transition.state`, starts the commands that are newly
`pending`, and only then responds. A rejected request raises a typed error and produces no events.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import reduce
from math import inf
from typing import Any

from raflora.common.errors import InvalidRequest, StaleRound, StaleSlice, UnknownTask, UpdateConflict
from raflora.common.reports.clearance import REPORTED, UNTESTED, WITHDRAWN
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.events import (
    AdapterPublished,
    ClientJoined,
    EvaluationAccepted,
    Event,
    FederationFounded,
    MembershipChanged,
    StepAnswered,
    TaskClaimed,
    TaskFailed,
    UpdateAccepted,
)
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.gains import ClearanceReported, GainReported, RetentionReported, check_gain
from raflora.coordinator.federation.head import DECLINED, Head
from raflora.coordinator.federation.leaving import ClientLost
from raflora.coordinator.federation.requests import (
    NOTHING,
    AbortRound,
    AnswerStep,
    ChangeRules,
    ChangeTraining,
    Claim,
    CloseRound,
    Decision,
    Evict,
    Fail,
    Initialize,
    Join,
    Leave,
    NoteInvited,
    NoteSilence,
    Outcome,
    Pause,
    Publish,
    PublishHead,
    PublishSums,
    ReportClearance,
    ReportGain,
    ReportRetention,
    Request,
    RequestAudit,
    Resume,
    Retrain,
    Revoke,
    RollBack,
    SetRank,
    Stop,
    SubmitEvaluation,
    SubmitUpdate,
    Tick,
    Withdraw,
)
from raflora.coordinator.federation.rounds import (
    Assignment,
    Contribution,
    Kind,
    OpenRound,
    ReplicaRecord,
    kind_of_upload,
)
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.small_sites import rounds_covered
from raflora.coordinator.federation.state import Membership, Phase, State, check_lease_was_issued
from raflora.coordinator.federation.transitions import audits, changes, operating
from raflora.coordinator.federation.transitions.deadlines import ProgressTimes, no_progress
from raflora.coordinator.federation.transitions.divergence import is_rate_high
from raflora.coordinator.federation.transitions.due import due
from raflora.coordinator.federation.transitions.evaluations import publish_sums
from raflora.coordinator.federation.transitions.exchanges import publish_head
from raflora.coordinator.federation.transitions.invitations import note_invited
from raflora.coordinator.federation.transitions.masked_rounds import answer_step, is_masked
from raflora.coordinator.federation.transitions.members import check_num_evaluated, enrolled, known_client

_MAX_CASCADE = 8  # one request can at most close, publish and open a round; more events would indicate a loop


@dataclass(frozen=True)
class Aggregate:
    """The command to aggregate these updates. The executor responds with `Publish` or `AbortRound`."""

    number: int
    attempt: int
    previous_digest: str
    inputs: tuple[Contribution, ...]
    masked: OpenRound | None = None  # under secure aggregation, the round with all of its assignments
    freezes_head: bool = False  # keep the previous adapter's fully trained tensors, whatever the updates contain
    earlier_digest: str = ""  # see State.earlier_digest
    training: Training | None = field(default=None, kw_only=True)  # as in OpenRound
    measures_change: bool = field(default=False, kw_only=True)  # automatic recovery will look at the round's change
    head: Head | None = field(default=None, kw_only=True, compare=False)  # its skew factor sets a secure sum's range
    replica: ReplicaRecord | None = field(default=None, kw_only=True)  # see State.start_replica


@dataclass(frozen=True)
class SumStatistics(Aggregate):
    """The command to aggregate head statistics instead. The executor responds with `PublishHead` or `AbortRound`."""

    statistics_digest: str = ""  # the sum of the earlier exchanges; empty: there is none
    site_impurities: float = 0.0  # of the earlier exchanges, as in Head
    query: str = ""  # which sum of a private head this is


@dataclass(frozen=True)
class SumReports(Aggregate):
    """The command to unmask an evaluation's secure sum instead. The executor responds with `PublishSums`."""

    statistics_digest: str = ""  # as in Head


type Command = Aggregate


@dataclass(frozen=True)
class Transition:
    """The result of applying a request."""

    state: State
    events: tuple[Event, ...] = ()
    outcome: Outcome = Outcome.ACCEPTED


def step(
    state: State, request: Request, now: float, full_at: float = -inf, progress_at: ProgressTimes = no_progress
) -> Transition:
    """Apply a request's events, and then all events that become due (see `due` for `full_at`).

    Raises a typed error, and changes nothing, if the request is rejected.
    """
    outcome, decided = _DECISIONS[type(request)](state, request, now)
    events = list(decided)
    after = reduce(evolve, decided, state)
    for _ in range(_MAX_CASCADE):
        next_event = due(after, now, full_at, progress_at)
        if next_event is None:
            break
        after = evolve(after, next_event)
        events.append(next_event)
    return Transition(after, tuple(events), outcome)


def pending(state: State) -> tuple[Command, ...]:
    """Return the unfinished commands, which the engine also starts again after a restart."""
    if state.phase is not Phase.AGGREGATING or state.open is None:
        return ()
    opened = state.open
    masked = opened if is_masked(state.known_rules, opened) else None
    inputs = opened.number, opened.attempt, state.start_digest, opened.contributions, masked
    if opened.kind is Kind.EVALUATE:
        return (SumReports(*inputs, statistics_digest=state.head.statistics_digest if state.head else ""),)
    if opened.kind is Kind.STATISTICS and state.head is not None:
        return (
            SumStatistics(
                *inputs,
                statistics_digest=state.head.statistics_digest,
                site_impurities=state.head.site_impurities,
                query=state.head_query,
            ),
        )
    measures = is_rate_high(state, opened)
    return (
        Aggregate(
            *inputs,
            state.freezes_head,
            state.earlier_digest,
            training=opened.training,
            measures_change=measures,
            head=state.head,
            replica=state.start_replica,
        ),
    )


# ---------------------------------------------------------------- worker requests


def _join(state: State, request: Join, _now: float) -> Decision:
    client = enrolled(state, request)
    return NOTHING if client == state.clients.get(client.client_id) else (Outcome.ACCEPTED, (ClientJoined(client),))


def _leave(state: State, request: Leave, _now: float) -> Decision:
    if known_client(state, request.client_id).membership in (Membership.LEFT, Membership.EVICTED):
        return NOTHING  # leaving must not allow an evicted client to rejoin
    return Outcome.ACCEPTED, (MembershipChanged(request.client_id, Membership.LEFT, request.reason),)


def _claim(state: State, request: Claim, _now: float) -> Decision:
    opened = state.open_as(request.kind, request.number, request.attempt)
    assignment = opened.assignment_of(request.client_id) if opened else None
    if assignment is None or not assignment.is_outstanding or assignment.step is not request.step:
        return Outcome.STALE, ()
    if state.phase is Phase.AGGREGATING:
        return Outcome.ROUND_CLOSED, ()
    is_held = 0 < request.held_token == assignment.lease_token
    if is_held and request.slice_digest == assignment.slice_digest:
        return NOTHING  # the caller already holds the lease, so there is nothing to fence or record
    token = state.last_lease_token + 1
    return Outcome.ACCEPTED, (TaskClaimed(request.client_id, token, request.slice_digest),)


def _submit_update(state: State, request: SubmitUpdate, _now: float) -> Decision:
    assignment = _submitted_to(state, request, kind_of_upload(request.number))
    if isinstance(assignment, Outcome):
        return assignment, ()
    if assignment.update is not None:
        if assignment.update.digest == request.update.digest:
            return NOTHING
        raise UpdateConflict(
            f"client {request.client_id!r}, round {request.number}: update {request.update.digest[:12]}, but "
            f"{assignment.update.digest[:12]} was already accepted; the first one is kept"
        )
    if state.phase is Phase.AGGREGATING or assignment.step.is_unmasking:
        return Outcome.ROUND_CLOSED, ()
    if state.known_rules.masks_updates and assignment.step is not MaskedStep.MASK:
        raise InvalidRequest(
            f"client {request.client_id!r}, round {request.number}: the update is not masked, but this federation uses "
            "secure aggregation"
        )
    if not _does_lease_hold(state, assignment, request):
        return Outcome.SUPERSEDED, ()
    declared = state.clients[request.client_id].profile.num_examples
    if request.update.num_examples > declared:
        raise InvalidRequest(
            f"client {request.client_id!r}: num_examples {request.update.num_examples}, but it joined with {declared}"
        )
    training = state.open_training.training if state.open_training else None
    covered = rounds_covered(state, training, request.client_id) if training and training.skips_rounds else None
    return Outcome.ACCEPTED, (UpdateAccepted(request.client_id, replace(request.update, rounds_covered=covered)),)


def _submit_evaluation(state: State, request: SubmitEvaluation, _now: float) -> Decision:
    assignment = _submitted_to(state, request, Kind.EVALUATE)
    if isinstance(assignment, Outcome):
        return assignment, ()
    if assignment.evaluation is not None:
        return NOTHING
    if not _does_lease_hold(state, assignment, request):
        return Outcome.SUPERSEDED, ()
    client = state.clients[request.client_id]
    check_num_evaluated(client, request.evaluation.num_examples)
    is_central = client.profile.evaluates_only
    evaluation = replace(request.evaluation, is_central=is_central, is_summed=bool(request.keys))
    if request.keys and (is_central or not state.known_rules.sums_reports or evaluation.metrics or evaluation.counts):
        raise InvalidRequest(f"client {request.client_id!r}: keys come only in place of results that are to be summed")
    keys = (StepAnswered(request.client_id, MaskedStep.WORK, request.keys),) if request.keys else ()
    return Outcome.ACCEPTED, (EvaluationAccepted(request.client_id, evaluation), *keys)


def _fail(state: State, request: Fail, _now: float) -> Decision:
    if (assignment := state.takeable_by(request.client_id)) is None:
        return Outcome.STALE, ()
    if request.lease_token == 0 or request.lease_token != assignment.lease_token:
        return Outcome.SUPERSEDED, ()  # 0 is never a valid lease, even while the task is unclaimed
    is_permanent = state.phase is Phase.EVALUATING and request.is_no_evaluation
    has_failed_often = assignment.failures + 1 >= state.known_rules.max_failures and not request.is_for_want_of_room
    has_declined = state.exchange is not None and request.failure.startswith(DECLINED)
    is_final = has_failed_often or is_permanent or has_declined
    return Outcome.ACCEPTED, (TaskFailed(request.client_id, request.failure, is_final),)


def _report_gain(state: State, request: ReportGain, _now: float) -> Decision:
    check_gain(request.gain, request.client_id)
    if known_client(state, request.client_id).gain == request.gain:
        return NOTHING
    return Outcome.ACCEPTED, (GainReported(request.client_id, request.gain),)


def _report_retention(state: State, request: ReportRetention, _now: float) -> Decision:
    known_client(state, request.client_id)
    event = RetentionReported(request.round, request.retention)
    if request.round != state.result_round or not event.replaces(state.retention):
        return NOTHING
    return Outcome.ACCEPTED, (event,)


def _report_clearance(state: State, request: ReportClearance, _now: float) -> Decision:
    earlier = known_client(state, request.client_id).clearances
    if request.clearance not in REPORTED:
        found = f"client {request.client_id!r}: clearance {request.clearance[:20]!r}"
        raise InvalidRequest(f"{found}; one of {', '.join(REPORTED)} is expected")
    is_news = request.round == state.result_round and request.clearance != earlier.get(request.round, UNTESTED)
    is_first_opt_out = request.clearance == WITHDRAWN and WITHDRAWN not in earlier.values()  # it holds for all rounds
    if not (is_news or is_first_opt_out):
        return NOTHING
    return Outcome.ACCEPTED, (ClearanceReported(request.client_id, request.round, request.clearance),)


def _submitted_to(state: State, request: SubmitUpdate | SubmitEvaluation, kind: Kind) -> Assignment | Outcome:
    """Return the assignment that a submission belongs to, or the submission's outcome if its round is over."""
    if opened := state.open_as(kind, request.number, request.attempt):
        assignment = opened.assignment_of(request.client_id)
        if assignment is None:
            raise UnknownTask(f"client {request.client_id!r} has no task in round {request.number}")
        return assignment
    if request.number > state.round + 1:
        raise StaleRound(f"round {request.number} has not been opened; the newest is {state.round + 1}")
    return Outcome.DUPLICATE if _is_in_history(state, request) else Outcome.STALE


def _is_in_history(state: State, request: SubmitUpdate | SubmitEvaluation) -> bool:
    record = state.record_of(request.number)
    if record is None:
        return False
    if isinstance(request, SubmitUpdate):
        return any(
            (c.client_id, c.update.digest) == (request.client_id, request.update.digest) for c in record.contributions
        )
    return any(client_id == request.client_id for client_id, _, _ in record.evaluations)


def _does_lease_hold(state: State, assignment: Assignment, request: SubmitUpdate | SubmitEvaluation) -> bool:
    """Return whether the submission was made under the task's current lease. Raises UnknownTask, StaleSlice."""
    whose = f"client {request.client_id!r}, round {request.number}"
    check_lease_was_issued(assignment, request.lease_token, whose, newest=state.last_lease_token)
    if request.lease_token != assignment.lease_token:
        return False
    if request.slice_digest != assignment.slice_digest:
        raise StaleSlice(
            f"{whose}: based on slice {request.slice_digest[:12]!r}, but {assignment.slice_digest[:12]!r} was assigned"
        )
    return True


# ---------------------------------------------------------------- engine requests


def _initialize(state: State, request: Initialize, _now: float) -> Decision:
    if state.rules is not None:
        return NOTHING
    return Outcome.ACCEPTED, (FederationFounded(request.rules, request.manifest_digest, request.adapter_digest),)


def _note_silence(state: State, request: NoteSilence, _now: float) -> Decision:
    client = known_client(state, request.client_id)
    if client.membership is not (Membership.ACTIVE if request.is_lost else Membership.LOST):
        return NOTHING
    if request.is_lost:
        return Outcome.ACCEPTED, (ClientLost(request.client_id, request.heard_at),)
    return Outcome.ACCEPTED, (MembershipChanged(request.client_id, Membership.ACTIVE),)


def _publish(state: State, request: Publish, now: float) -> Decision:
    opened = state.open
    is_awaited = opened is not None and (opened.number, opened.attempt) == (request.number, request.attempt)
    is_awaited = is_awaited and opened is not None and opened.kind is not Kind.EVALUATE
    if state.phase is not Phase.AGGREGATING or not is_awaited:
        return Outcome.STALE, ()  # the round was aborted meanwhile
    return Outcome.ACCEPTED, (AdapterPublished(request.adapter_digest, request.report_json, now, request.replica),)


def _tick(_state: State, _request: Tick, _now: float) -> Decision:
    return NOTHING


_DECISIONS: Mapping[type[Request], Callable[[State, Any, float], Decision]] = {
    Join: _join,
    Leave: _leave,
    Claim: _claim,
    SubmitUpdate: _submit_update,
    AnswerStep: answer_step,
    SubmitEvaluation: _submit_evaluation,
    Fail: _fail,
    ReportClearance: _report_clearance,
    ReportGain: _report_gain,
    ReportRetention: _report_retention,
    Pause: operating.pause,
    Resume: operating.resume,
    Stop: operating.stop,
    CloseRound: operating.close_round,
    AbortRound: operating.abort_round,
    Evict: operating.evict,
    Revoke: operating.revoke,
    Withdraw: operating.withdraw,
    SetRank: operating.set_rank,
    ChangeTraining: changes.change_training,
    RollBack: changes.roll_back,
    Retrain: changes.retrain,
    RequestAudit: audits.request_audit,
    Initialize: _initialize,
    ChangeRules: changes.change_rules,
    NoteInvited: note_invited,
    NoteSilence: _note_silence,
    Publish: _publish,
    PublishHead: publish_head,
    PublishSums: publish_sums,
    Tick: _tick,
}
