"""Progress logging for a federation: one line per round, and the reason whenever it is waiting."""

from collections.abc import Mapping, Sequence, Set

import structlog

from raflora.coordinator.federation.explain import explain_head
from raflora.coordinator.federation.head import Head
from raflora.coordinator.federation.rounds import Kind, RoundRecord
from raflora.coordinator.federation.scores import scores_of, sites_in_score
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.transitions.due import is_waiting_for_invited
from raflora.coordinator.global_adapter.merging import report_from_json
from raflora.coordinator.service import CoordinatorService
from raflora.coordinator.watching.participation import missing_from_score
from raflora.coordinator.watching.private_quality import TOO_FEW, size_warning
from raflora.coordinator.watching.verdict import ended_too_early
from raflora.coordinator.watching.warnings import (
    HealthWarning,
    coverage_warnings,
    evaluation_warnings,
    participation_warnings,
    training_warnings,
)

_REMIND_SECONDS = 60.0
_MAX_NAMED = 10
log = structlog.get_logger()


async def log_progress(service: CoordinatorService) -> None:
    """Log state changes until the coordinator stops."""
    engine = service.engine
    logged = engine.state  # events that are already in the journal were logged when they happened
    log.info("starting" if logged == State() else "going on", why=service.explanation())
    signs: Set[str] = {sign.about for sign in _health_warnings(service, logged)}
    version = -1
    while True:
        version_now = await engine.changes.wait(version, _REMIND_SECONDS)
        state = engine.state
        if engine.changes.is_over:
            return
        if version_now == version and state.phase is not Phase.FINISHED:
            log.info("still waiting", why=service.explanation())
        _log_changes(service, logged, state)
        if state.history is not logged.history:
            signs = _log_new_warnings(_health_warnings(service, state), signs)
        version = version_now
        logged = state


def _log_changes(service: CoordinatorService, before: State, state: State) -> None:
    _log_clients(before, state)
    _log_head(before, state)
    _log_rounds(before, state)
    _log_open_round(service, before, state)
    if state.initial is not None and state.initial.evaluations and not (before.initial and before.initial.evaluations):
        _log_scores(state.initial)
    for change in state.changes[len(before.changes) :]:
        event = "training changed" if change.to_round is None else "rolled back"
        (log.warning if change.tries else log.info)(event, after_round=change.after_round, why=change.sentence)
    if is_waiting_for_invited(state) and not is_waiting_for_invited(before):
        log.info("waiting for invited sites", why=service.explanation())
    if state.is_paused and not before.is_paused:
        log.warning("paused", why=service.explanation())
    if state.phase is Phase.FINISHED and before.phase is not Phase.FINISHED:
        early = {"early": state.stopped_early} if state.stopped_early else {}
        log.info("finished", rounds=state.round, adapter=state.adapter_digest[:12], **early)
        if early_end := ended_too_early(state):
            log.warning(early_end.sentence, advice=early_end.next_step)


def _health_warnings(service: CoordinatorService, state: State) -> Sequence[HealthWarning]:
    options = service.config.aggregation.options
    signs = (*training_warnings(state.kept_history, options), *coverage_warnings(state), *evaluation_warnings(state))
    signs += participation_warnings(state)
    too_few = size_warning(service.context.manifest, state)
    return (HealthWarning(TOO_FEW, too_few), *signs) if too_few else signs


def _log_new_warnings(signs: Sequence[HealthWarning], known: Set[str]) -> Set[str]:
    """Log each warning only once, even if it recurs with changing cohorts. The status shows it while it lasts."""
    for sign in signs:
        if sign.about not in known:
            log.warning(sign.about, why=sign.sentence)
    return known | {sign.about for sign in signs}


def _log_clients(before: State, state: State) -> None:
    if state.clients is before.clients:
        return  # most changes affect only the round
    for client_id, client in state.clients.items():
        known = before.clients.get(client_id)
        if known is None:
            what = "evaluator joined" if client.profile.evaluates_only else "client joined"
            log.info(what, client=client_id, rank=client.rank, examples=client.profile.num_examples)
        elif client.membership is not known.membership:
            log.info(f"client {state.status_of(client)}", client=client_id, rank=client.rank)
        elif client.rank != known.rank:
            why = client.rank_reason
            log.info("client has another rank", client=client_id, rank=client.rank, before=known.rank, why=why)


def _log_head(before: State, state: State) -> None:
    head = state.head
    was = before.head or Head()
    if head is None or head is was or state.known_rules.has_data_bases:
        return
    if head.statistics_digest != was.statistics_digest and not state.head_query:
        log.info("head computed", sites=len(head.counted), classes_without_records=head.missing_classes)
    if head.is_trained and not was.is_trained:
        log.warning("no closed-form head", why=f"the head is {explain_head(state)}")
    elif head.failure and head.ended_at != was.ended_at:
        log.warning("exchange of head statistics failed; training goes on", why=head.failure)
    if state.exchange is not None and head.exchanges != was.exchanges:
        asked = [assignment.client_id for assignment in state.exchange.assignments]
        log.info("collecting head statistics", before_round=state.round + 1, clients=asked)


def _log_rounds(before: State, state: State) -> None:
    for record in state.history[len(before.history) :]:
        report, _ = report_from_json(record.report_json)
        shares = {f"{p.low + 1}-{p.high}": round(p.energy_share, 4) for p in report.partitions}
        log.info("round published", round=record.number, updates=len(record.contributions), energy=shares)
        for client_id, part in report.clipping.worst.items():
            times = float(f"{part.times:.3g}")
            log.warning("update clipped", round=record.number, client=client_id, part=part.words, times=times)
    evaluated = state.history[-1] if state.history else None
    was = before.history[-1] if before.history else None
    if evaluated is not None and evaluated.evaluations and (was is None or was.evaluated_at != evaluated.evaluated_at):
        _log_scores(evaluated)
        missing = missing_from_score(state, sites_in_score(evaluated, is_central=False))
        if missing and not state.known_rules.stopping.is_central:
            log.warning(
                "missing from the score", round=evaluated.number, clients=missing[:_MAX_NAMED], count=len(missing)
            )
    if state.best is not None and (before.best is None or before.best.round != state.best.round):
        best = state.best
        log.info("best adapter", round=best.round, metric=best.metric, value=round(best.value, 4))


def _log_open_round(service: CoordinatorService, before: State, state: State) -> None:
    was_open = before.open
    if state.last_abandoned and was_open and (state.open is None or state.open.attempt != was_open.attempt):
        log.warning("round given up", round=state.round + 1, why=state.last_abandoned)
    opened = state.open
    if opened is None or opened.kind is Kind.STATISTICS:
        return
    if was_open is None or before.exchange is not None or opened.opened_at != was_open.opened_at:
        if opened.kind is Kind.TRAIN and opened.number == 1 and opened.attempt == 1:
            log.info("forecast", collapse=service.forecast().sentence)
        cohort = {a.client_id: a.rank for a in opened.assignments}
        kind = opened.quantity if state.is_scoring else opened.kind.value
        log.info("round opened", round=opened.number, kind=kind, attempt=opened.attempt, cohort=cohort)
    elif opened.is_extended and not was_open.is_extended:
        log.warning("round extended", round=opened.number, why=service.explanation())
    elif opened.deadline_at > was_open.deadline_at and opened.step is was_open.step:
        log.info("the deadline has moved", round=opened.number, why=service.explanation())


def _log_scores(evaluated: RoundRecord) -> None:
    scores = scores_of(evaluated)
    fields = {
        "federated": _rounded(scores.federated.metrics),
        "by_rank": {rank: _rounded(score.metrics) for rank, score in scores.by_rank} if len(scores.by_rank) > 1 else {},
        "central": _rounded(scores.central.metrics),
    }
    log.info("round evaluated", round=evaluated.number, **{name: what for name, what in fields.items() if what})


def _rounded(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name: round(value, 4) for name, value in metrics.items()}
