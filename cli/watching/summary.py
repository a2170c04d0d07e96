"""The coordinator's three answers, and which panels have something to say, for the terminal and the dashboard."""

import re
import shlex
from collections.abc import Container
from copy import deepcopy
from pathlib import Path

from raflora.common.telemetry.metric_names import SCORES
from raflora.v1 import status_pb2 as pb

QUALITY = "How good is it?"
_QUOTED_COMMAND = re.compile(r"`raflora (export|audit --all-sites|set |resume|stop)[^`]*")


def answers_in(status: pb.FederationStatus) -> dict[str, pb.Answer]:
    """Return the answers by their questions."""
    summary = status.summary
    return {QUALITY: summary.quality, "What protects it?": summary.protection, "What now?": summary.next_step}


def with_identity(status: pb.FederationStatus, identity: Path | None) -> pb.FederationStatus:
    """Return the status with the user's `--identity` in the operator's commands, so that they can be pasted."""
    if identity is None:
        return status
    option = f" --identity {shlex.quote(str(identity))}"
    changed = deepcopy(status)
    step = changed.summary.next_step
    if step.command and not step.command.startswith("raflora docs "):
        step.command += option
    for answer in answers_in(changed).values():
        answer.details[:] = [_QUOTED_COMMAND.sub(lambda found: found[0] + option, each) for each in answer.details]
    return changed


def shown_reports(status: pb.FederationStatus) -> list[pb.MetricsReport]:
    """Return the reports by class. An empty one explains why counts are missing, unless the mode has none."""
    return [report for report in status.reports if report.metrics or status.summary.mode != "private"]


def shown_forecast(status: pb.FederationStatus) -> str:
    """Return the forecast of rank collapse, or an empty string if there is no collapse to come."""
    return "" if status.has_finished or status.forecast.factor == 1 else status.forecast.sentence


def shows_verdict(status: pb.FederationStatus) -> bool:
    """Return whether the verdict adds a trend to the summary."""
    if status.summary.score.has_too_few:
        return status.verdict.trend == "unstable"
    return status.verdict.trend not in ("", "unknown")


def count_unreported_gains(status: pb.FederationStatus) -> int:
    """Count the training sites that report no gain, because it is unmeasurable, private or not yet known."""
    evaluators = sum(evaluation.central for evaluation in status.last_round.evaluations)
    return max(0, status.clients_known - evaluators - status.gains.sites)


def describe_change(change: pb.TrainingChange) -> str:
    """Describe a change of settings or a rollback, with the round after which it was made."""
    kind = "Rollback" if change.HasField("to_round") else "Change"
    return f"{kind} after round {change.after_round}: {change.sentence}"


def score_name(metrics: Container[str]) -> str:
    """Return the name of the main score among the metrics, such as accuracy, or "" if there is none."""
    return next((name for name in SCORES if name in metrics), "")
