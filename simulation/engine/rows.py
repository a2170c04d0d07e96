"""The result rows of a run: its evaluations, and what follows from the state in its journal. Pure."""

import json
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

import numpy as np

from raflora.common.reports.calibration import TEMPERATURES, best_temperature
from raflora.coordinator.aggregation.forecast import forecast_collapse
from raflora.coordinator.aggregation.report import RoundReport
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.rules import part_of
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.migrate import current_report
from raflora.simulation.clients.local_work import EvaluationSet, LocalEvaluation
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import has_diverged
from raflora.simulation.results import AccuracyRow, PartitionRow, Results, RoundRow, RunKey, RunRow
from raflora.simulation.schedule import FINISHED, TUNING, RunPlan

DIVERGED = "diverged"
STOPPED = "stopped"


def results_of(run: RunPlan, manifest: Manifest, population: Sequence[SimulatedClient], state: State) -> Results:
    """Return a run's measurements for every published round."""
    bodies = [(record, json.loads(record.report_json)) for record in state.history]
    key = run.key
    skew = state.head.skew_factor if state.head else 1.0

    def rate_of(record: RoundRecord) -> float:
        return skew * manifest.learning_rate(record.number, num_rounds=record.num_rounds, training=record.training)

    return Results(
        runs=(_run_row(run, manifest, population, state),),
        rounds=tuple(_round_row(key, rate_of(record), record, body) for record, body in bodies),
        partitions=tuple(row for record, body in bodies for row in _partition_rows(key, record, body)),
        accuracy=tuple(
            AccuracyRow(key=key, **{"round": record.number, **measured})
            for record, body in bodies
            for measured in body["accuracy"]
        ),
    )


def evaluation_sets(run: RunPlan, population: Sequence[SimulatedClient]) -> tuple[EvaluationSet, ...]:
    """Return the splits on which a run is evaluated, the validation split first. Tuning never sees the test split."""
    validation = EvaluationSet("validation", np.sort(np.concatenate([client.validation for client in population])))
    if run.key.stage == TUNING:
        return (validation,)
    return (validation, EvaluationSet("test")) if run.experiment.rounds.validates else (EvaluationSet("test"),)


def evaluation_rows(
    evaluate: Callable[[EvaluationSet], LocalEvaluation], sets: Sequence[EvaluationSet], *, number: int, rank: int
) -> list[dict[str, Any]]:
    """Return the fields of an AccuracyRow for each split. The temperature is fitted on the validation split."""
    rows = []
    place = None
    for examples in sets:
        row = {"round": number, "split": examples.split, "rank": rank, **asdict(evaluate(examples))}
        del row["metrics"], row["knowledge"]
        losses = row.pop("tempered_losses")
        if losses and examples.split == "validation":
            place = TEMPERATURES.index(best_temperature(losses))
        rows.append(row if place is None else row | {"calibrated_loss": losses[place]})
    return rows


def _run_row(run: RunPlan, manifest: Manifest, population: Sequence[SimulatedClient], state: State) -> RunRow:
    bodies = [json.loads(record.report_json) for record in state.history]
    census = [(client.rank, client.num_examples) for client in population]
    cohort = max(manifest.rounds.min_clients, part_of(manifest.rounds.fraction, len(population)))
    return RunRow(
        key=run.key,
        method=run.arm.method,
        status=_status(state, bodies),
        rounds=state.round,
        smallest_rank=min(client.rank for client in population),
        global_rank=manifest.adapter.global_rank,
        download_bytes=sum(body["simulation"]["download_bytes"] for body in bodies),
        upload_bytes=sum(body["simulation"]["upload_bytes"] for body in bodies),
        forecast_factor=forecast_collapse(census, cohort).factor,
        initial_energy_ratio=_initial_energy_ratio([_report_in(body) for body in bodies]),
        seconds=sum(body["simulation"]["seconds"] for body in bodies),
        cpu_seconds=sum(body.get("cpu_seconds") or math.nan for body in bodies),
    )


def _status(state: State, bodies: Sequence[dict[str, Any]]) -> str:
    """Return a run's final status, distinguishing divergence from clients that did not respond."""
    if state.phase is not Phase.FINISHED:
        return f"{DIVERGED if has_diverged(state.pause_reason) else STOPPED}: {state.pause_reason}"
    if ranks := bodies[-1]["diverged_ranks"]:
        at = ", ".join(str(rank) for rank in ranks)
        return f"{DIVERGED}: the evaluation after round {state.round} is not finite at rank {at}"
    return FINISHED


def _initial_energy_ratio(reports: Sequence[RoundReport]) -> float:
    first = next((report for report in reports if report.rho > 0.0), None)
    return 0.0 if first is None else (1.0 - first.rho) / first.rho


def _round_row(key: RunKey, learning_rate: float, record: RoundRecord, body: dict[str, Any]) -> RoundRow:
    report = _report_in(body)
    measured = body["simulation"]
    updates = [contribution.update for contribution in record.contributions]
    num_examples = sum(update.covered_examples for update in updates)
    return RoundRow(
        key=key,
        round=record.number,
        learning_rate_now=learning_rate,
        train_loss=sum(update.metrics.get("train_loss", math.nan) * update.covered_examples for update in updates)
        / num_examples,
        contributors=len(updates),
        rho=report.rho,
        effective_rank=report.effective_rank,
        rank_99=report.rank_99,
        energy=report.energy,
        norm=report.norm,
        energy_lost=report.energy_lost,
        download_bytes=measured["download_bytes"],
        upload_bytes=measured["upload_bytes"],
    )


def _partition_rows(key: RunKey, record: RoundRecord, body: dict[str, Any]) -> list[PartitionRow]:
    return [
        PartitionRow(
            key=key,
            round=record.number,
            low=partition.low,
            high=partition.high,
            energy_share=partition.energy_share,
            contributors=partition.contributors,
            effective_contributors=partition.effective_contributors,
        )
        for partition in _report_in(body).partitions
    ]


def _report_in(body: dict[str, Any]) -> RoundReport:
    return RoundReport.from_json(current_report(body["report"]))
