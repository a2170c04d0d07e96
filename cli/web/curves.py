"""The chart data of a finished round: scores overall, by rank and by site, energies and timings.

All functions are pure. The data of a thousand rounds must stay small, so with many sites only the lowest, median and
highest scores are kept.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from raflora.cli.watching.summary import score_name
from raflora.common.telemetry.metric_names import CHANCE, HIGH, LOSS, LOW
from raflora.v1 import status_pb2 as pb

MAX_LINES = 8  # sites or ranks per chart

Scores = tuple[str, float | None, float | None]  # label, score (such as accuracy), loss
_DIGITS = 5


def curve_point(summary: pb.RoundSummary) -> dict[str, Any]:
    """Return the values that the dashboard keeps for one round."""
    federated = summary.federated_metrics
    central = summary.central_metrics
    noised = {"interval": [_number(federated, LOW), _number(federated, HIGH)], "chance": _number(federated, CHANCE)}
    return {
        **(noised if LOW in federated else {}),
        "round": summary.round,
        "attempts": summary.attempts,
        "measure": score_name({*federated, *central}),
        "score": _share(federated),
        "loss": _number(federated, LOSS),
        "train_loss": json_number(summary.train_loss) if summary.contributions else None,
        "central": _share(central),
        "central_loss": _number(central, LOSS),
        "ranks": _by_rank(summary.rank_levels),
        "sites": _by_site([one for one in summary.evaluations if not one.central]),
        "energy": [
            [part.low, part.high, json_number(part.energy_share), part.contributors, part.rounds_uncovered]
            for part in summary.partitions
        ],
        "owners": [part.owners for part in summary.partitions],
        "balanced": _number(federated, "balanced_accuracy"),
        "effective_rank": json_number(summary.effective_rank),
        "updates": len(summary.contributions),
        "examples": sum(contribution.num_examples for contribution in summary.contributions),
        "seconds": [
            json_number(seconds)
            for seconds in (summary.training_seconds, summary.aggregation_seconds, summary.evaluation_seconds)
        ],
        "phases": {phase.name: json_number(phase.seconds) for phase in summary.phases},
        "received": summary.bytes_received,
        "sent": summary.bytes_sent,
        "learning_rate": json_number(summary.learning_rate),
        "digest": summary.adapter_digest,
    }


def scores_in(metrics: Mapping[str, float]) -> tuple[str, float | None, float | None]:
    """Return the name of an evaluation's score (empty if it has none), the score and the loss."""
    return score_name(metrics), _share(metrics), _number(metrics, LOSS)


def json_number(value: float) -> float | None:
    """Round to five significant digits. Return None for NaN or infinity, such as a diverged loss."""
    return float(f"{value:.{_DIGITS}g}") if math.isfinite(value) else None


def _by_rank(levels: Sequence[pb.RankLevelSummary]) -> list[Scores]:
    """Return the scores of the most common ranks, in ascending order of rank."""
    shown = sorted(levels, key=lambda level: -level.clients)[:MAX_LINES]
    ascending = sorted(shown, key=lambda level: level.lora_rank)
    return [(str(level.lora_rank), _share(level.metrics), _number(level.metrics, LOSS)) for level in ascending]


def _by_site(measured: Sequence[pb.EvaluationSummary]) -> list[Scores]:
    """Return the scores of each site, or the lowest, median and highest if there are too many sites."""
    if len(measured) <= MAX_LINES:
        by_name = sorted(measured, key=lambda one: one.client_id)
        return [(one.client_id, _share(one.metrics), _number(one.metrics, LOSS)) for one in by_name]
    name = score_name(measured[0].metrics)
    shares = sorted(one.metrics[name] for one in measured if name in one.metrics)
    losses = sorted(one.metrics[LOSS] for one in measured if LOSS in one.metrics)
    quantiles = {"lowest": 0.0, "middle": 0.5, "highest": 1.0}
    return [(name, _at(shares, quantile), _at(losses, quantile)) for name, quantile in quantiles.items()]


def _at(ascending: Sequence[float], quantile: float) -> float | None:
    return json_number(ascending[round(quantile * (len(ascending) - 1))]) if ascending else None


def _share(metrics: Mapping[str, float]) -> float | None:
    return _number(metrics, score_name(metrics))


def _number(metrics: Mapping[str, float], name: str) -> float | None:
    return json_number(metrics[name]) if name in metrics else None
