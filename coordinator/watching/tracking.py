"""Experiment tracking for the operator in TensorBoard, MLflow and Weights & Biases, with one step per round.

Only the metrics from `values_of_round` and `values_of_evaluation` are sent. Per-client metrics are not.
"""

from collections.abc import Mapping
from math import isnan

from raflora.common.telemetry.trackers import Run, Trackers, check_installed
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.scores import scores_of
from raflora.coordinator.global_adapter.merging import report_from_json, train_loss_of
from raflora.coordinator.manifest import num_rounds_of
from raflora.coordinator.service import CoordinatorService

_MAX_WAIT_SECONDS = 60.0


def trackers_of(config: CoordinatorConfig) -> Trackers:
    """Create the configured trackers. Raises ConfigError if a library is missing."""
    check_installed(config.tracking)
    settings = {
        "method": config.aggregation.method,
        "base_model": config.model.base_model,
        "task": config.model.task,
        "global_rank": str(config.adapter.global_rank),
        "num_rounds": str(num_rounds_of(config)),
        "learning_rate": str(config.training.learning_rate),
        "batch_size": str(config.training.batch_size),
        "seed": str(config.rounds.seed),
    }
    name = config.tracking.run_name or config.name
    return Trackers.of(config.tracking, Run(config.name, name, config.state_dir, settings))


def values_of_round(record: RoundRecord) -> dict[str, float]:
    """Return the training metrics of a published round."""
    report, aggregation_seconds = report_from_json(record.report_json)
    updates = [contribution.update for contribution in record.contributions]
    examples = sum(update.num_examples for update in updates)
    values = {
        "round/updates": float(len(updates)),
        "round/examples": float(examples),
        "round/training_seconds": record.closed_at - record.opened_at,
        "round/aggregation_seconds": aggregation_seconds,
        "round/received_bytes": float(sum(update.size_bytes for update in updates)),
        "ranks/rho": report.rho,
        "ranks/effective_rank": report.effective_rank,
        "ranks/energy_lost": report.energy_lost,
    }
    reporting = sum("train_loss" in update.metrics for update in updates)
    if reporting in (0, len(updates)) and not isnan(loss := train_loss_of(record)):
        values["round/train_loss"] = loss
    for partition in report.partitions:
        values[f"energy/{partition.low + 1}-{partition.high}"] = partition.energy_share
    return values


def values_of_evaluation(record: RoundRecord) -> dict[str, float]:
    """Return a round's evaluation metrics: federated, per rank, and central."""
    scores = scores_of(record)
    values = {**_under("federated", scores.federated.metrics), **_under("central", scores.central.metrics)}
    for rank, score in scores.by_rank:
        if score.clients > 1:  # do not expose the metrics of a single client
            values |= _under(f"federated_rank_{rank}", score.metrics)
    return values


async def track(service: CoordinatorService, trackers: Trackers) -> None:
    """Send each round's metrics to the trackers until the coordinator stops."""
    engine = service.engine
    tracked = engine.state.history  # rounds from before this start are not sent
    version = -1
    while not engine.changes.is_over:
        version = await engine.changes.wait(version, _MAX_WAIT_SECONDS)
        state = engine.state
        for record in state.history[max(0, len(tracked) - 1) :]:
            before = tracked[record.number - 1] if record.number <= len(tracked) else None
            if before is None:
                trackers.note(record.number, values_of_round(record))
            if record.evaluations and record.evaluated_at != (before.evaluated_at if before else None):
                trackers.note(record.number, values_of_evaluation(record))
        tracked = state.history


def _under(name: str, metrics: Mapping[str, float]) -> dict[str, float]:
    return {f"{name}/{metric}": value for metric, value in metrics.items()}
