"""The coordinator's three answers, and which panels have something to say, for the terminal and the dashboard."""

import shlex
from copy import deepcopy
from pathlib import Path

from raflora.v1 import status_pb2 as pb


def answers_in(status: pb.FederationStatus) -> dict[str, pb.Answer]:
    """Return the answers by their questions. A coordinator of an earlier release has none."""
    if not status.HasField("summary"):
        return {}
    summary = status.summary
    return {"How good is it?": summary.quality, "What protects it?": summary.protection, "What now?": summary.next_step}


def with_identity(status: pb.FederationStatus, identity: Path | None) -> pb.FederationStatus:
    """Return the status with the user's `--identity` in the next command, so that it can be pasted."""
    command = status.summary.next_step.command
    if identity is None or not command or command.startswith("raflora docs "):
        return status
    changed = deepcopy(status)
    changed.summary.next_step.command = f"{command} --identity {shlex.quote(str(identity))}"
    return changed


def shown_reports(status: pb.FederationStatus) -> list[pb.MetricsReport]:
    """Return the reports by class. An empty one explains why counts are missing, unless the mode has none."""
    return [report for report in status.reports if report.metrics or status.summary.mode != "private"]


def shown_forecast(status: pb.FederationStatus) -> str:
    """Return the forecast of rank collapse, or an empty string if there is no collapse to come."""
    is_over = status.phase == pb.PHASE_FINISHED
    return "" if is_over or status.forecast.factor == 1 else status.forecast.sentence


def shows_verdict(status: pb.FederationStatus) -> bool:
    """Return whether the verdict adds a trend to the summary, or there is no summary."""
    return not status.HasField("summary") or status.verdict.trend not in ("", "unknown")
