"""The parts of the status that describe training: its settings, their changes, the warm start, verdict and summary."""

from collections.abc import Iterable
from dataclasses import asdict
from itertools import pairwise

from raflora.common.reports.knowledge import Knowledge
from raflora.coordinator.adjustments import kept_rounds
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.schedule import Change
from raflora.coordinator.federation.scores import are_comparable
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.transitions.changes import next_round
from raflora.coordinator.manifest import Manifest, WarmStart, training_of
from raflora.coordinator.watching.lost_sites import lost_site_advice
from raflora.coordinator.watching.main_score import PERCENTAGES, MainScore, answer_scores, site_scores
from raflora.coordinator.watching.participation import Pace, participation_in
from raflora.coordinator.watching.quality import chance_title_of, counted_round, plain_findings, title_of
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.verdict import Trend, Verdict, verdict_of
from raflora.v1 import status_pb2 as pb

MAX_CHANGES = 100
MAX_SITE_SCORES = 500
_COMPARED_ROUNDS = 50  # a status is built often


def training_status(state: State, manifest: Manifest, keep_rounds: int) -> pb.FederationStatus:
    """Return a status with only the fields on training, to be merged into the full one."""
    rate = _current_rate(state, manifest)
    kept = kept_rounds(state, keep_rounds)
    sites = participation_in(state, manifest, state.adapter_round) if state.history else ()
    return pb.FederationStatus(
        training=training_settings(state, manifest),
        learning_rate=rate,
        verdict=pb.Verdict(**asdict(verdict_of(state, rate))),
        changes=map(change_message, state.changes[-MAX_CHANGES:]),
        adapter_round=state.adapter_round,
        kept_rounds=kept,
        discarded_kept_rounds=[number for number in kept if number and state.history[number - 1].is_discarded],
        warm_start=_warm_start(manifest.warm_start) if manifest.warm_start else None,
        participation=[pb.Participation(**vars(each)) for each in sites],
    )


def summary_message(
    state: State, config: CoordinatorConfig, status: pb.FederationStatus, manifest: Manifest | None = None
) -> pb.Summary:
    """Encode the three answers for a status that is otherwise complete."""
    sent = status.verdict  # empty before the federation is initialized
    verdict = Verdict(Trend(sent.trend or Trend.UNKNOWN), sent.sentence, sent.next_step, sent.never_evaluated)
    limit = status.pace.limit_seconds_left if status.pace.HasField("limit_seconds_left") else None
    pace = Pace(status.pace.seconds_left, status.pace.slowest, limit, status.pace.after_rounds_seconds)
    is_insecure = status.security.startswith("INSECURE")
    summary = summary_of(
        state,
        config,
        verdict,
        is_insecure=is_insecure,
        manifest=manifest,
        pace=pace if status.HasField("pace") else None,
        deadline_seconds=status.deadline_seconds,
        preparing={site.name: site.seconds for site in status.preparing},
    )
    by_site = site_scores(state, summary.score)[:MAX_SITE_SCORES] if summary.score else []
    return pb.Summary(
        quality=asdict(summary.quality),
        protection=asdict(summary.protection),
        next_step=asdict(summary.next_step),
        mode=config.aggregation.protection,
        score=_score_message(summary.score, findings=plain_findings(state, summary.score)) if summary.score else None,
        answer_scores=map(_score_message, answer_scores(state)),
        site_scores=[_score_message(each, client_id=min(each.sites)) for each in by_site],
        waits_for_lost_site=lost_site_advice(state, status.deadline_seconds) is not None,
        new_test_rounds=_new_test_rounds(state),
        retention={"round": state.result_round, **asdict(kept)} if (kept := state.result_retention) else None,
        knowledge=_knowledge(state),
    )


def training_settings(state: State, manifest: Manifest) -> pb.TrainingSettings:
    """Describe the settings of the next round that opens."""
    training = state.training or training_of(manifest.training)
    num_rounds = state.known_rules.num_rounds
    number = next_round(state)
    return pb.TrainingSettings(
        round=number,
        learning_rate=training.rate(number, num_rounds),
        num_rounds=num_rounds,
        final_learning_rate=training.rate(num_rounds, num_rounds),
        decay=training.decay,
        local_steps=training.local_steps,
        local_epochs=training.local_epochs,
        batch_size=training.batch_size,
        epoch_parts=manifest.epoch_parts,
    )


def change_message(change: Change) -> pb.TrainingChange:
    """Encode a change of settings or a rollback."""
    return pb.TrainingChange(
        after_round=change.after_round, sentence=change.sentence, to_round=change.to_round, automatic=change.tries > 0
    )


def _new_test_rounds(state: State) -> list[int]:
    records = filter(None, (state.initial, *state.kept_history))
    evaluated = [record for record in records if record.evaluations][-_COMPARED_ROUNDS:]
    return [
        later.number
        for earlier, later in pairwise(evaluated)
        if later.has_new_records or (later.has_other_sites and not are_comparable(earlier, later, is_central=False))
    ]


def _score_message(score: MainScore, client_id: str = "", findings: Iterable[str] = ()) -> pb.MainScore:
    return pb.MainScore(
        metric=score.rules.metric,
        round=score.round,
        estimate=asdict(score.estimate),
        initial=asdict(score.initial) if score.initial else None,
        chance=score.chance,
        num_sites=len(score.sites),
        num_examples=score.num_examples or None,
        has_too_few=score.has_too_few,
        client_id=client_id,
        title=title_of(score),
        is_percentage=score.rules.metric in PERCENTAGES,
        chance_title=chance_title_of(score),
        findings=findings,
    )


def _current_rate(state: State, manifest: Manifest) -> float:
    """Return the learning rate of the round that the status shows: the open one, the last one, or else the next."""
    is_trained = state.history and (state.phase is Phase.EVALUATING or state.has_finished)
    shown = state.open_training or (state.history[-1] if is_trained else None)
    if shown is None:
        return training_settings(state, manifest).learning_rate
    return manifest.learning_rate(shown.number, num_rounds=shown.num_rounds, training=shown.training)


def _warm_start(start: WarmStart) -> pb.WarmStart:
    return pb.WarmStart(
        digest=start.digest, lora_rank=start.rank, energy_lost=start.energy_lost, sentence=start.sentence
    )


def _knowledge(state: State) -> dict[str, int] | None:
    counted = counted_round(state)
    if counted is None or counted.knowledge == Knowledge():
        return None
    return {"round": counted.number, **asdict(counted.knowledge)}
