"""Builds status messages from the federation's state, without making calls or changing anything."""

from collections.abc import Callable
from dataclasses import asdict
from math import inf, nan

from raflora.common.reports.protection import unit_in_words
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.version import is_older, software_version
from raflora.coordinator.aggregation.clipping import Clipped
from raflora.coordinator.config import AggregationConfig
from raflora.coordinator.federation.explain import explain_head
from raflora.coordinator.federation.gains import gains_of
from raflora.coordinator.federation.leaving import NO_NAME
from raflora.coordinator.federation.provenance import site_claims
from raflora.coordinator.federation.ranks import rare_rank_reason
from raflora.coordinator.federation.rounds import Assignment, Best, Contribution, Evaluation, Kind, RoundRecord
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.scores import Score, counted_examples, scores_of
from raflora.coordinator.federation.state import Client, Phase, State
from raflora.coordinator.global_adapter.merging import report_from_json, train_loss_of
from raflora.coordinator.manifest import Manifest, num_rounds_of
from raflora.coordinator.membership.preprocessing_check import differing_settings
from raflora.coordinator.migrate import own_examples
from raflora.coordinator.round_phases import phases_of
from raflora.coordinator.service import CoordinatorService, Progress
from raflora.coordinator.servicers.handshake import sent_by_sites
from raflora.coordinator.servicers.reports_view import metrics_reports
from raflora.coordinator.servicers.training_view import summary_message, training_status
from raflora.coordinator.watching.held_rank import held_rank, held_rank_sentence, lowered_rank
from raflora.coordinator.watching.private_quality import size_warning
from raflora.coordinator.watching.time_left import time_left
from raflora.coordinator.watching.warnings import (
    ignored_settings,
    initialization_warnings,
    uncovered_rounds,
    warnings_of,
)
from raflora.v1 import status_pb2 as pb

FRESH_CLIENTS = 100  # with up to this many clients, every request gets a freshly built status
# A status costs the event loop 10 to 20 µs per client. Caching it this long per client keeps that under 10 %.
SHARED_SECONDS_A_CLIENT = 2.5e-4
_MAX_LISTED = 100  # clients in one list of the status


class SharedStatus:
    """A status message cached across callers. The more clients there are, the longer it is cached."""

    def __init__(self, service: CoordinatorService) -> None:
        self._service = service
        self._made_at = -inf
        self._made_in: tuple[object, ...] = ()
        self._status = pb.FederationStatus()

    def newest(self) -> pb.FederationStatus:
        """Return the status, which callers must not modify. The phase, round and pause flag are always current."""
        engine = self._service.engine
        state = engine.state
        now = engine.now
        orders = (state.is_paused, state.is_stopped, len(state.changes))
        key = (state.phase, state.round, state.attempt, state.exchange is None, *orders)
        shared_seconds = SHARED_SECONDS_A_CLIENT * max(0, len(state.clients) - FRESH_CLIENTS)
        if key != self._made_in or now - self._made_at >= shared_seconds:
            self._status = status_of(self._service)
            self._made_at = now
            self._made_in = key
        return self._status


def status_of(service: CoordinatorService) -> pb.FederationStatus:
    """Build the federation's status message."""
    engine = service.engine
    config = service.config
    state = service.engine.state
    opened = state.open
    here = [c for c in state.active_clients if not engine.is_unheard(c.client_id)]
    warnings = _warnings(service)
    status = pb.FederationStatus(
        federation=config.name,
        software_version=software_version(),
        phase=f"PHASE_{state.phase.name}",
        paused=state.is_paused,
        stopped=state.is_stopped,
        has_finished=state.has_finished and not state.is_scoring,
        round=opened.number if opened and not state.exchange else state.round + (state.phase is not Phase.FINISHED),
        num_rounds=state.rules.num_rounds if state.rules else num_rounds_of(config),
        explanation=service.explanation(),
        method=config.aggregation.method,
        manifest_digest=state.manifest_digest,
        adapter_digest=state.adapter_digest,
        global_rank=config.adapter.global_rank,
        whole_adapter=config.adapter.gives_whole_adapter,
        base_model=config.model.base_model,
        task=config.model.task,
        bytes_sent=service.counters.bytes_sent,
        bytes_received=service.counters.bytes_received,
        uptime_seconds=engine.uptime_seconds,
        clients_connected=len(here),
        clients_unheard=len(state.active_clients) - len(here),
        client_versions=sorted({c.profile.software_version for c in here} - {""}),
        outdated_clients=[c.client_id for c in here if is_older(c.profile.software_version, than=software_version())],
        clients_known=sum(not client.is_shut_out for client in state.clients.values()),
        forecast=asdict(service.forecast()),
        warnings=list(warnings),
        advice={warning: advice for warning, advice in warnings.items() if advice},
        security=service.security.sentence,
        max_change=config.aggregation.max_change or 0.0,
        privacy=_privacy_sentence(state, config.aggregation, service.security.organisation_of),
        head=explain_head(state),
        reports=metrics_reports(state, config),
        sent_by_sites=sent_by_sites(config),
        exchanges_statistics=state.exchange is not None,
        disk_bytes=service.context.disk.room().used_bytes,
        disk_free_bytes=service.context.disk.room().free_bytes,
        uploads_open=service.context.uploads.open_streams,
        term=service.leadership.term if service.leadership else 0,
        standbys=service.leadership.others if service.leadership else 0,
    )
    _add_work_under_way(status, service)
    if state.best is not None:
        status.best.CopyFrom(_best(state.best, state))
    if (gains := gains_of(state.reported_gains.values())) is not None:
        status.gains.CopyFrom(pb.GainsSummary(**asdict(gains), site_gains=_site_gains(state)))
    if service.context.manifest is not None:
        _add_rounds(status, service, service.context.manifest)
    status.summary.CopyFrom(summary_message(state, config, status, service.context.manifest))
    return status


def _add_work_under_way(status: pb.FederationStatus, service: CoordinatorService) -> None:
    engine = service.engine
    state = engine.state
    preparing = list(service.counters.loading.preparing(state, engine.now).items())
    status.preparing.extend(pb.PreparingSite(name=name, seconds=seconds) for name, seconds in preparing[:_MAX_LISTED])
    if (opened := state.open) is not None:
        status.quorum = state.known_rules.quorum_of(len(opened.assignments)) if opened.kind is Kind.TRAIN else 0
        status.deadline_seconds = max(0.0, opened.deadline_at - engine.now)
        status.assignments.extend(_assignment(service, a) for a in opened.assignments)


def _site_gains(state: State) -> list[pb.SiteGain]:
    smallest = sorted(state.reported_gains.items(), key=lambda both: (both[1].difference, both[0]))[:_MAX_LISTED]
    return [
        pb.SiteGain(client_id=name, gain=asdict(gain), has_lower_loss=bool(gain.has_lower_loss))
        for name, gain in smallest
    ]


def _add_rounds(status: pb.FederationStatus, service: CoordinatorService, manifest: Manifest) -> None:
    state = service.engine.state
    status.MergeFrom(training_status(state, manifest, service.config.store.keep_rounds))
    if (pace := time_left(state, service.config, manifest, service.engine.now)) is not None:
        status.pace.CopyFrom(pb.Pace(**asdict(pace)))
    if (held := held_rank(state)) is not None:
        names = sorted(name for name in held.holders if not state.clients[name].is_shut_out)[:_MAX_LISTED]
        status.held_rank.CopyFrom(
            pb.HeldRank(rank=held.rank, client_ids=names, sentence=held_rank_sentence(state, held))
        )
    if state.history:
        status.last_round.CopyFrom(round_summary(state, manifest, state.history[-1]))
    if (initial := initial_round(state)) is not None:
        status.initial_round.CopyFrom(initial)
    if state.adapter_round != state.round and (restored := state.record_of(state.adapter_round)) is not None:
        status.restored_round.CopyFrom(
            round_summary(state, manifest, restored) if restored.number else _evaluated(restored)
        )


def _warnings(service: CoordinatorService) -> dict[str, str]:
    """Return every warning, with its advice or an empty string."""
    engine = service.engine
    config = service.config
    state = service.engine.state
    self_explanatory = [
        *filter(None, [size_warning(service.context.manifest, state)]),
        *ignored_settings(config),
        *initialization_warnings(config, is_founded=service.context.manifest is not None),
        *service.masked.warnings(service.security.organisation_of),
        *service.sessions.alarms(engine.now),
        *service.counters.readings.warnings({client.client_id for client in state.active_clients}),
        *differing_settings(state),
        *(service.leadership.warnings() if service.leadership else ()),
    ]
    return {
        **warnings_of(state, config.aggregation.options),
        **dict.fromkeys(self_explanatory, ""),
        **service.context.warnings(),
        **service.counters.loading.warnings(engine.now),
    }


def _privacy_sentence(state: State, aggregation: AggregationConfig, organisation_of: Callable[[str], str] = str) -> str:
    masked = ""
    if aggregation.masked:
        masked = (
            f"secure aggregation: the coordinator sees only sums over {aggregation.min_organisations} or more "
            "organizations"
        )
    sites = state.enrolled_to_train
    if not masked and len({organisation_of(site.client_id) for site in sites}) >= MIN_ORGANISATIONS:
        masked = (
            "the coordinator sees every site's update, although there are enough organizations to hide them with "
            "secure aggregation, the default of `raflora init`"
        )
    claims = site_claims(state)
    claimed = [claim.epsilon for claim in claims if claim]
    if not claimed:
        return masked
    return (f"{masked}; " if masked else "") + (
        f"{len(claimed)} of {len(claims)} sites claim differential privacy, epsilon "
        f"{min(claimed):g}{f' to {max(claimed):g}' if max(claimed) > min(claimed) else ''}; this cannot be verified"
    )


def _best(best: Best, state: State) -> pb.BestAdapter:
    record = state.record_of(best.round)
    counted = StoppingRules(best.metric, is_central=best.is_central)
    return pb.BestAdapter(
        round=best.round,
        digest=best.adapter_digest,
        metric=best.metric,
        value=best.value,
        source="central" if best.is_central else "federated",
        evaluations_since=best.evaluations_since,
        patience=state.known_rules.stopping.patience,
        num_examples=counted_examples(record, counted) if record else 0,
    )


def initial_round(state: State) -> pb.RoundSummary | None:
    """Summarize the evaluation of the initial adapter, or return None if there is none."""
    return _evaluated(state.initial) if state.initial is not None and state.initial.evaluations else None


def client_summary(service: CoordinatorService, client: Client) -> pb.ClientSummary:
    """Summarize one client."""
    manifest = service.context.manifest
    claim = service.engine.state.claim_of(client)
    lowered = lowered_rank(service.engine.state, client)
    rank = lowered or client.rank
    return pb.ClientSummary(
        client_id=client.client_id,
        max_rank=client.profile.max_rank,
        lora_rank=client.rank,
        trained_rank=lowered,
        device=client.profile.device,
        memory_bytes=client.profile.memory_bytes,
        num_examples=client.profile.num_examples,
        rank_reason=_rank_reason(service.engine.state, client, rank),
        evaluates_only=client.profile.evaluates_only,
        quantization=client.profile.measured.quantization if client.profile.measured else "",
        examples_per_second=client.profile.examples_per_second,
        micro_batch=client.profile.measured.micro_batch if client.profile.measured else 0,
        membership=service.engine.state.status_of(client),
        silent_seconds=service.engine.silent_seconds(client.client_id),
        unheard=client.is_active and service.engine.is_unheard(client.client_id),
        rounds_contributed=client.rounds_contributed,
        software_version=client.profile.software_version,
        last_failure=client.last_failure,
        slice_bytes=manifest.layout(rank).size_bytes if manifest else 0,
        remainder_bytes=manifest.remainder_bytes(rank) if manifest else 0,
        organisation=service.security.organisation_of(client.client_id),
        claimed_epsilon=claim.epsilon if claim else 0.0,
        claimed_delta=claim.delta if claim else 0.0,
        claimed_unit=unit_in_words(claim.unit, claim.group_by) if claim else "",
        gain=pb.Gain(**asdict(client.gain)) if client.gain else None,
    )


def _rank_reason(state: State, client: Client, trained: int) -> str:
    lowered = rare_rank_reason(state.known_rules, client.rank, trained) if trained < client.rank else ""
    return "; trains ".join(filter(None, (client.rank_reason, lowered)))


def _assignment(service: CoordinatorService, assignment: Assignment) -> pb.AssignmentStatus:
    silent = service.engine.silent_seconds(assignment.client_id)
    status = pb.AssignmentStatus(
        client_id=assignment.client_id,
        lora_rank=assignment.rank,
        state=_assignment_state(assignment),
        silent_seconds=silent,
        late=not assignment.is_done and silent > service.config.rounds.lease_ttl_seconds / 2,
        failures=assignment.failures,
        last_failure=assignment.failure,
        train_loss=nan,
    )
    if assignment.lease_token > 0 and not assignment.is_done:
        client = service.engine.state.clients[assignment.client_id]
        progress = service.counters.progress.get(assignment.client_id, Progress())
        status.activity = progress.activity if client.is_active else client.status
        status.is_advancing = progress.is_advancing and not status.late
        status.step = progress.step
        status.total_steps = progress.total_steps
        status.train_loss = progress.train_loss or nan
        if progress.waiting_seconds:
            status.waiting_seconds = progress.waiting_seconds + silent  # add the wait since the last heartbeat
    return status


def _assignment_state(assignment: Assignment) -> pb.AssignmentState:
    if assignment.is_done or (assignment.evaluation is not None and not assignment.keys):
        return pb.ASSIGNMENT_STATE_DONE
    if assignment.is_failed:
        return pb.ASSIGNMENT_STATE_FAILED
    return pb.ASSIGNMENT_STATE_WORKING if assignment.lease_token else pb.ASSIGNMENT_STATE_WAITING


def round_summary(state: State, manifest: Manifest, record: RoundRecord) -> pb.RoundSummary:
    """Summarize a finished round as the journal records it."""
    report, aggregation_seconds = report_from_json(record.report_json)
    uncovered = uncovered_rounds([r for r in state.history if r.number <= record.number])
    clipped = report.clipping.worst
    summary = pb.RoundSummary(
        attempts=record.attempts,
        discarded=record.is_discarded,
        partitions=[
            pb.RankPartition(
                **vars(p),
                rounds_uncovered=uncovered.get((p.low, p.high), 0),
                owners=min(p.contributors, sum(c.rank >= p.high for c in record.contributions)),
            )
            for p in report.partitions
        ],
        rho=report.rho,
        effective_rank=report.effective_rank,
        rank_99=report.rank_99,
        energy=report.energy,
        energy_lost=report.energy_lost,
        contributions=[_contribution(state, record, c, clipped.get(c.client_id)) for c in record.contributions],
        furthest=report.clipping.furthest,
        clipped_share=report.clipping.clipped_share,
        # The cost of one transfer per client. The running totals in the status also include retries.
        bytes_sent=sum(
            manifest.patch_bytes or manifest.layout(c.rank).size_bytes + manifest.remainder_bytes(c.rank)
            for c in record.contributions
        ),
        bytes_received=sum(c.update.size_bytes for c in record.contributions),
        training_seconds=record.closed_at - record.opened_at,
        aggregation_seconds=aggregation_seconds,
        phases=[pb.RoundPhase(name=name, seconds=seconds) for name, seconds in phases_of(record).items()],
        evaluation_seconds=max(0.0, (record.evaluated_at or 0.0) - record.published_at),
        learning_rate=manifest.learning_rate(record.number, num_rounds=record.num_rounds, training=record.training),
        train_loss=train_loss_of(record),
        certificate=pb.AggregationCertificate(**asdict(report.certificate)),
    )
    summary.MergeFrom(_evaluated(record))
    return summary


def _evaluated(record: RoundRecord) -> pb.RoundSummary:
    scores = scores_of(record)
    return pb.RoundSummary(
        round=record.number,
        adapter_digest=record.adapter_digest,
        # Evaluations of withdrawn clients count only in the means.
        evaluations=[_evaluation(*one) for one in record.evaluations if one[0] != NO_NAME],
        accuracy=scores.federated.metrics.get("accuracy", nan),
        eval_loss=scores.federated.metrics.get("eval_loss", nan),
        rank_levels=[_rank_level(rank, score) for rank, score in scores.by_rank],
        federated_metrics=dict(scores.federated.metrics),
        central_metrics=dict(scores.central.metrics),
    )


def _evaluation(client_id: str, rank: int, result: Evaluation) -> pb.EvaluationSummary:
    return pb.EvaluationSummary(
        client_id=client_id,
        lora_rank=rank,
        num_examples=result.num_examples,
        metrics=dict(result.metrics),
        central=result.is_central,
        counts_status=result.counts_status,
    )


def _rank_level(rank: int, score: Score) -> pb.RankLevelSummary:
    return pb.RankLevelSummary(
        lora_rank=rank, clients=score.clients, num_examples=score.num_examples, metrics=dict(score.metrics)
    )


def _contribution(
    state: State, record: RoundRecord, contribution: Contribution, clipped: Clipped | None
) -> pb.Contribution:
    update = contribution.update
    return pb.Contribution(
        client_id=contribution.client_id,
        lora_rank=contribution.rank,
        num_examples=own_examples(state, record, contribution),
        digest=update.digest,
        size_bytes=update.size_bytes,
        train_loss=update.metrics.get("train_loss", nan),
        training_seconds=update.training_seconds,
        clipped=clipped.times if clipped else 0.0,
        clipped_part=clipped.words if clipped else "",
        steps=update.partial.steps if update.partial else 0,
        planned_steps=update.partial.planned_steps if update.partial else 0,
        site_examples=state.clients[contribution.client_id].profile.num_examples if update.partial else 0,
    )
