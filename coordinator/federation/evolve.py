"""How each event changes the state. A replay is `evolve` applied to the journal's events in order."""

from dataclasses import replace
from typing import assert_never

from raflora.common.modes import Protection
from raflora.common.reports.sums import LEAKAGE
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation import events
from raflora.coordinator.federation.claims import weakest
from raflora.coordinator.federation.gains import ClearanceReported, GainReported, RetentionReported
from raflora.coordinator.federation.head import Head
from raflora.coordinator.federation.leaving import (
    ClientLost,
    with_membership,
    with_retraining,
    withdrawn,
    without_identity,
)
from raflora.coordinator.federation.pooling import EvaluationClosed, without_old_reports
from raflora.coordinator.federation.ranks import SET_BY_OPERATOR
from raflora.coordinator.federation.rounds import Assignment, Kind, OpenRound, RoundRecord, SecureSum
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.schedule import Change
from raflora.coordinator.federation.scores import best_after, best_after_rollback
from raflora.coordinator.federation.state import Client, Membership, Phase, State


def evolve(state: State, event: events.Event) -> State:  # noqa: C901, PLR0912 - one branch per event type
    """Return the state after an event. Never rejects an event, since it was validated before it was journaled."""
    match event:
        case events.FederationFounded():
            return _founded(state, event)
        case events.RulesChanged(rules):
            return _with_rules(state, rules)
        case events.ClientJoined(client):
            return _joined(state, client)
        case events.MembershipChanged(client_id, membership, reason):
            return with_membership(state, client_id, membership, reason)
        case ClientLost(client_id, heard_at):
            return with_membership(state, client_id, Membership.LOST, heard_at=heard_at)
        case events.ClientRevoked(client_id, reason):
            return without_identity(state, client_id, reason)
        case events.ClientWithdrawn(client_id):
            return withdrawn(state, client_id)
        case events.RankSet(client_id, rank):
            return _with_rank(state, client_id, rank)
        case events.RoundOpened():
            return _opened(state, event)
        case events.TaskClaimed(client_id, token, slice_digest):
            assignment = replace(_assignment(state, client_id), lease_token=token, slice_digest=slice_digest)
            return replace(state.with_assignment(assignment), last_lease_token=token)
        case events.UpdateAccepted(client_id, update):
            return state.with_assignment(replace(_with_claim(state, client_id), update=update))
        case events.StepAnswered(client_id, MaskedStep.WORK, digest, confirms):
            return state.with_assignment(replace(_with_claim(state, client_id), keys=digest, confirms=confirms))
        case events.StepAnswered(client_id, step, digest):
            return state.with_assignment(_assignment(state, client_id).with_answer(step, digest))
        case events.StepOpened(step, deadline_at):
            return replace(state, open=_open(state).at(step, deadline_at))
        case events.EvaluationAccepted(client_id, evaluation):
            return state.with_assignment(replace(_assignment(state, client_id), evaluation=evaluation))
        case events.TaskFailed():
            return _task_failed(state, event)
        case GainReported(client_id, gain):
            return state.with_client(replace(state.clients[client_id], gain=gain))
        case ClearanceReported(client_id, number, clearance):
            client = state.clients[client_id]
            state = replace(state, num_clearances=state.num_clearances + 1)
            return state.with_client(replace(client, clearances={**client.clearances, number: clearance}))
        case RetentionReported():
            return replace(state, retention=event)
        case events.RoundExtended(deadline_at):
            return replace(state, open=replace(_open(state), deadline_at=deadline_at, is_extended=True))
        case events.DeadlineMoved(deadline_at):
            return replace(state, open=replace(_open(state), deadline_at=deadline_at))
        case events.RoundClosed(_, closed_at):
            return replace(state, phase=Phase.AGGREGATING, closed_at=closed_at)
        case events.RoundAbandoned():
            return _abandoned(state, event)
        case events.AdapterPublished():
            return _published(state, event)
        case events.HeadComputed() | events.ExchangeFailed():
            return _exchange_ended(state, event)
        case EvaluationClosed():
            return _evaluated(state, event)
        case _:
            return _evolve_course(state, event)


type _CourseEvent = (
    events.FederationStopped
    | events.FederationReopened
    | events.LeasesSkipped
    | events.MembersAwaited
    | events.InvitedAwaited
    | events.PauseSet
    | events.StopSet
    | events.TrainingChanged
    | events.RolledBack
    | events.AuditRequested
    | events.EndSet
)


def _evolve_course(state: State, event: _CourseEvent) -> State:  # noqa: C901 - one branch per event type
    """Return the state after an event that decides whether and how the federation goes on."""
    match event:
        case events.FederationStopped(reason):
            return replace(state, phase=Phase.FINISHED, stopped_early=reason)
        case events.FederationReopened():  # rounds that are added after the end have no share of its time limit
            return replace(state, phase=Phase.WAITING_FOR_CLIENTS, stopped_early="", finish_at=state.finish_at and 0.0)
        case events.EndSet(finish_at):
            return replace(state, finish_at=finish_at)
        case events.LeasesSkipped(last_lease_token, copy_id):
            return replace(state, last_lease_token=last_lease_token, copy_id=copy_id)
        case events.MembersAwaited(until):
            return replace(state, rejoin_until=until)
        case events.PauseSet(is_paused):
            return replace(state, is_paused=is_paused, pause_reason="")
        case events.StopSet(is_stopped):
            return replace(state, is_stopped=is_stopped)
        case events.InvitedAwaited(invited):
            return replace(state, invited=invited)
        case events.TrainingChanged(change):
            return _changed(state, change)
        case events.AuditRequested():
            return replace(state, wants_audit=True)
        case events.RolledBack():
            return _rolled_back(state, event)
        case _:
            assert_never(event)


def _open(state: State) -> OpenRound:
    assert state.open is not None, "got a round event, but no round is open"  # noqa: S101
    return state.open


def _assignment(state: State, client_id: str) -> Assignment:
    assignment = _open(state).assignment_of(client_id)
    assert assignment is not None, f"{client_id} has no assignment in the open round"  # noqa: S101
    return assignment


def _with_claim(state: State, client_id: str) -> Assignment:
    """Return a client's assignment with its privacy claim. It may rejoin with another between training and masking."""
    assignment = _assignment(state, client_id)
    claim = state.clients[client_id].profile.privacy
    return replace(assignment, claim=weakest(assignment.claim, claim) if assignment.keys else claim)


def _without_round(state: State) -> State:
    is_over = state.has_trained_all or (state.open is not None and state.has_finished)
    return replace(state, open=None, phase=Phase.FINISHED if is_over else Phase.WAITING_FOR_CLIENTS)


def _founded(state: State, event: events.FederationFounded) -> State:
    state = replace(state, phase=Phase.WAITING_FOR_CLIENTS, rules=event.rules)
    if event.rules.is_warm or event.rules.recovery is not None:
        state = replace(state, initial=RoundRecord(0, 0, event.adapter_digest, 0.0, 0.0, 0.0, ()))
    return replace(state, manifest_digest=event.manifest_digest, adapter_digest=event.adapter_digest)


def _with_rules(state: State, rules: Rules) -> State:
    starts_recovery = rules.recovery is not None and state.known_rules.recovery is None
    return replace(state, rules=rules, oldest_target=state.adapter_round if starts_recovery else state.oldest_target)


def _with_rank(state: State, client_id: str, rank: int) -> State:
    client = replace(state.clients[client_id], rank=rank, rank_is_set=True, rank_reason=SET_BY_OPERATOR)
    return state.with_client(client)


def _joined(state: State, client: Client) -> State:
    """Record a client. One that rejoins without offering head statistics leaves the open exchange."""
    state, exchange = state.with_client(client), state.exchange
    if exchange is None or client.profile.sends_statistics or state.phase is Phase.AGGREGATING:
        return state
    return replace(state, open=exchange.without(client.client_id))


def _opened(state: State, event: events.RoundOpened) -> State:
    opened = OpenRound(
        kind=event.kind,
        number=event.number,
        attempt=event.attempt,
        opened_at=event.opened_at,
        deadline_at=event.deadline_at,
        assignments=tuple(Assignment(client_id, rank) for client_id, rank in event.cohort),
        num_rounds=state.round if state.trains_no_more else state.known_rules.num_rounds,
        training=state.training,
        quantity=event.quantity,
        change_bounds=state.change_bounds,
    )
    if opened.quantity:
        return replace(
            state, open=opened, phase=Phase.EVALUATING, wants_audit=state.wants_audit and opened.quantity != LEAKAGE
        )
    is_accepted = event.kind is not Kind.TRAIN or event.cohort == state.accepted_members
    state = replace(state, invited=None, accepted_members=state.accepted_members if is_accepted else ())
    if event.kind is Kind.STATISTICS:
        head = (state.head or Head()).asking(opened, state.round)
        return replace(state, open=opened, phase=Phase.TRAINING, head=head, rejoin_until=0.0)
    phase = Phase.TRAINING if event.kind is Kind.TRAIN else Phase.EVALUATING
    return replace(state, open=opened, phase=phase, attempt=event.attempt, rejoin_until=0.0)


def _task_failed(state: State, event: events.TaskFailed) -> State:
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


def _abandoned(state: State, event: events.RoundAbandoned) -> State:
    return replace(
        _without_round(state),
        is_paused=state.is_paused or event.is_pausing,
        pause_reason=event.reason if event.is_pausing else state.pause_reason,
        last_abandoned=event.reason,
        accepted_members=event.other_members,
    )


def _published(state: State, event: events.AdapterPublished) -> State:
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
        training=opened.training,
        claims=opened.claims,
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
            replica=event.replica,
            last_abandoned="",
            accepted_members=(),
            attempt=0,
            clients=clients,
            history=(*state.history, record),
            head=state.head and replace(state.head, adapter_digest=""),
        )
    )


def _exchange_ended(state: State, event: events.HeadComputed | events.ExchangeFailed) -> State:
    head = replace(state.head or Head(), ended_at=event.ended_at, is_outdated=False)
    if state.open is not None:
        head = head.after(state.open)
    if isinstance(event, events.ExchangeFailed):
        state = replace(state, is_paused=True, pause_reason=event.reason) if event.pauses else state
        return _without_round(replace(state, head=replace(head, failure=event.reason, is_trained=event.trains_head)))
    head = replace(
        head,
        statistics_digest=event.statistics_digest,
        adapter_digest=event.adapter_digest,
        counted=tuple(sorted({*head.counted, *(c.client_id for c in _open(state).contributions)})),
        missing_classes=event.missing_classes,
        site_impurities=event.site_impurities,
        skew_factor=event.skew_factor,
        failure="",
        answered=state.known_rules.head_queries[: len(head.answered) + 1],
        # Any other federation gets exact statistics, whatever their site claims.
        claims=head.claims_with(_open(state)) if state.known_rules.protection is Protection.PRIVATE else {},
    )
    if state.initial is not None and not state.adapter_round:
        state = replace(state, initial=replace(state.initial, adapter_digest=event.adapter_digest))
    return _without_round(replace(state, head=head))


def _evaluated(state: State, event: EvaluationClosed) -> State:
    if state.is_scoring:
        return _without_round(replace(state, scorings=(*state.scorings, event.scoring_in(state))))
    if state.open is not None and state.open.quantity:
        return _without_round(replace(state, audits=(*state.audits, event.audit_in(state))))
    latest = state.record_of(state.round)
    rules = state.known_rules
    secure = event.secure or SecureSum()
    assert latest is not None, "an evaluation closed, but there is no adapter"  # noqa: S101
    record = replace(latest, evaluations=event.evaluations_in(state), evaluated_at=event.evaluated_at)
    record = replace(record, pooled=event.pooled, sums=event.sums, withheld=secure.withheld)
    record = replace(record, has_other_sites=event.has_other_sites, has_new_records=event.has_new_records)
    state = replace(state, summed_data=secure.data or state.summed_data)
    if not record.number:  # an untrained adapter is only a reference, and never the best one
        record = replace(record, pooled=tuple(replace(one, report_json="") for one in record.pooled))
        best = best_after(None, record, rules.stopping) if rules.is_warm else None
        return _without_round(replace(state, attempt=0, initial=record, best=best))
    best = best_after(state.best, record, rules.stopping, state.history, state.initial)
    history = without_old_reports((*state.history[:-1], record), best.round if best else 0)
    return _without_round(replace(state, attempt=0, history=history, best=best))


def _changed(state: State, change: Change) -> State:
    rules = replace(state.known_rules, num_rounds=change.num_rounds)
    return replace(state, rules=rules, changes=(*state.changes, change))


def _rolled_back(state: State, event: events.RolledBack) -> State:
    required = state.required_blobs
    stored = {0, *event.kept, *(record.number for record in state.history if record.adapter_digest in required)}
    if state.open is not None and state.open.kind is Kind.EVALUATE:
        ended = SecureSum("there is no secure sum: a rollback ended it") if state.open.roster_size else None
        state = _evaluated(state, EvaluationClosed(event.at, secure=ended))
    state = with_retraining(state, event.retraining) if event.retraining else state
    before = state.adapter_round
    state = replace(_changed(state, event.change), replica=None)
    target = state.record_of(state.adapter_round)
    kept = state.lineage_of(state.adapter_round)
    if target is not None and target.number != before:
        state = replace(
            state,
            adapter_digest=target.adapter_digest,
            history=tuple(replace(record, is_discarded=record.number not in kept) for record in state.history),
            head=state.head and state.head.back_at(target.number),
        )
        state = replace(state, best=best_after_rollback(state, {target.number, *stored}, before))
    state = replace(state, oldest_target=state.adapter_round, stopped_early="", last_abandoned="", accepted_members=())
    if event.is_pausing:
        state = replace(state, is_paused=True, pause_reason=event.change.sentence)
    return _without_round(state)
