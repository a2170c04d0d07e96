"""The data of the dashboard's overview page: overall health, client activity and the estimated time left.

These are pure functions from a status message to plain values. Strings from clients are passed on unescaped, because
the dashboard only renders them as text.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from hashlib import sha256
from typing import Any

from raflora.cli.reports.metrics_text import baseline_verdict, text_of
from raflora.cli.support.formatting import named
from raflora.cli.watching.gain_chart import gain_chart
from raflora.cli.watching.summary import answers_in, describe_change, shown_forecast, shown_reports, shows_verdict
from raflora.cli.web.curves import curve_point, json_number
from raflora.common.reports.retention import GLOBAL_ADAPTER, Retention
from raflora.v1 import status_pb2 as pb

MAX_SHOWN = 100  # clients listed for the open round, most urgent first; the dashboard counts the rest
MAX_CLASSES = 200  # rows of the per-class table
# Client states, from most to least urgent.
_NEEDS_ATTENTION = ("failed", "lost", "late", "left", "evicted", "revoked", "withdrawn")
_ORDER = {state: index for index, state in enumerate((*_NEEDS_ATTENTION, "working", "waiting", "done"))}
_UNAVAILABLE = frozenset({"lost", "left", "evicted", "revoked", "withdrawn"})
_WAITING = frozenset({pb.PHASE_WAITING_FOR_SPEC, pb.PHASE_WAITING_FOR_CLIENTS})


def build_overview(status: pb.FederationStatus) -> dict[str, Any]:
    """Return the data of the overview page."""
    conditions = [condition_of(assignment) for assignment in status.assignments]
    return {
        "answers": [_answer(*each) for each in answers_in(status).items()],
        "score": _score(status.summary.score) if status.summary.score.title else None,
        "site_scores": [_score(each) for each in status.summary.site_scores],
        "new_test_rounds": list(status.summary.new_test_rounds),
        "initial": curve_point(status.initial_round) if status.HasField("initial_round") else None,
        "federation": status.federation,
        "base_model": status.base_model,
        "task": status.task,
        "method": status.method,
        "global_rank": status.global_rank,
        "held_rank": {"rank": held.rank, "sentence": held.sentence} if (held := status.held_rank).rank else None,
        "manifest_digest": status.manifest_digest,
        "adapter_digest": status.adapter_digest,
        "adapter_edition": adapter_edition(status),
        "version": status.software_version,
        "outdated": named(status.outdated_clients),
        "security": status.security,
        "head": status.head,
        "exchanges_statistics": status.exchanges_statistics,
        "verdict": verdict_of(status, conditions),
        "explanation": status.explanation,
        "learning_rate": json_number(status.learning_rate),
        "trend": status.verdict.sentence if status.verdict.next_step and shows_verdict(status) else "",
        "changes": [describe_change(change) for change in status.changes],
        "never_evaluated": status.verdict.never_evaluated,
        "discarded": _discarded_spans(status),
        "warm_start": status.warm_start.sentence,
        "initial_digest": status.warm_start.digest,
        "adapter_round": status.adapter_round if status.HasField("training") else status.last_round.round,
        "round": status.round,
        "num_rounds": status.num_rounds,
        "finished_rounds": status.last_round.round,
        "deadline_seconds": json_number(status.deadline_seconds),
        "seconds_left": _seconds_left(status),
        "states": dict(sorted(Counter(conditions).items(), key=lambda both: _ORDER[both[0]])),
        "sites": _most_urgent(status.assignments, conditions),
        "warnings": [{"text": warning, "advice": status.advice.get(warning, "")} for warning in status.warnings],
        "forecast": shown_forecast(status),
        "best": {"round": status.best.round} if status.HasField("best") else None,
        "gains": asdict(gain_chart(status)) if status.HasField("gains") else None,
        "retention": _retention(status),
        "reports": [_report(report, status) for report in shown_reports(status)],
        "sent_by_sites": list(status.sent_by_sites),
        "connected": status.clients_connected,
        "known": status.clients_known,
        "bytes_sent": status.bytes_sent,
        "bytes_received": status.bytes_received,
        "disk_bytes": status.disk_bytes,
        "disk_free_bytes": status.disk_free_bytes,
        "uptime_seconds": json_number(status.uptime_seconds),
    }


def adapter_edition(status: pb.FederationStatus) -> str:
    """Return a word that changes with the adapters on offer, and with their scores, tests and findings."""
    summary = status.summary
    messages = (status.last_round, status.best, summary.protection, *status.changes[-1:])
    facts = (status.adapter_digest, status.has_finished, summary.next_step.headline)
    parts = (repr(facts).encode(), *(each.SerializeToString(deterministic=True) for each in messages))
    return sha256(b"".join(parts)).hexdigest()[:16]


def verdict_of(status: pb.FederationStatus, conditions: Sequence[str]) -> Mapping[str, str]:
    """Summarize the federation's health as a kind (well, waits, look or done) and a short label."""
    if status.has_finished:
        return {
            "kind": "done",
            "words": "Finished, but never evaluated" if status.verdict.never_evaluated else "Finished",
        }
    if status.paused:
        return {"kind": "look", "words": "Paused"}
    if status.warnings or status.verdict.never_evaluated:
        return {"kind": "look", "words": "Needs attention" if status.warnings else "Never evaluated"}
    if status.phase in _WAITING:
        return {"kind": "waits", "words": "Waiting"}
    if any(condition in _NEEDS_ATTENTION for condition in conditions):
        return {"kind": "look", "words": "Running with sites missing"}
    if any(answer.needs_attention for answer in answers_in(status).values()):
        return {"kind": "look", "words": "Needs attention"}
    return {"kind": "well", "words": "Going well"}


def condition_of(assignment: pb.AssignmentStatus) -> str:
    """Return a client's state in the open round as a single word."""
    if assignment.state == pb.ASSIGNMENT_STATE_DONE:
        return "done"
    if assignment.state == pb.ASSIGNMENT_STATE_FAILED:
        return "failed"
    if assignment.activity in _UNAVAILABLE:
        return assignment.activity
    if assignment.late:
        return "late"
    return "working" if assignment.state == pb.ASSIGNMENT_STATE_WORKING else "waiting"


def _seconds_left(status: pb.FederationStatus) -> float | None:
    is_known = status.HasField("pace") and not (status.paused or status.summary.waits_for_lost_site)
    return json_number(status.pace.seconds_left) if is_known else None


def _answer(question: str, answer: pb.Answer) -> dict[str, Any]:
    return {
        "question": question,
        "headline": answer.headline,
        "details": list(answer.details),
        "more": list(answer.more),
        "command": answer.command,
        "needs_attention": answer.needs_attention,
    }


def _score(score: pb.MainScore) -> dict[str, Any]:
    estimate = score.estimate
    return {
        "site": score.client_id,
        "title": score.title,
        "is_percentage": score.is_percentage,
        "round": score.round,
        "value": json_number(estimate.value),
        "low": json_number(estimate.low) if estimate.HasField("low") else None,
        "high": json_number(estimate.high) if estimate.HasField("high") else None,
        "initial": json_number(score.initial.value) if score.HasField("initial") else None,
        "chance": json_number(score.chance) if score.HasField("chance") else None,
        "chance_title": score.chance_title,
        "num_sites": score.num_sites,
        "num_examples": score.num_examples,
        "has_too_few": score.has_too_few,
        "findings": list(score.findings),
    }


def _discarded_spans(status: pb.FederationStatus) -> list[tuple[int, int]]:
    """Return the first and last round of each span whose updates are not in the global adapter."""
    targets = {change.after_round: change.to_round for change in status.changes if change.HasField("to_round")}
    spans = []
    number = status.last_round.round
    for after_round in sorted(targets, reverse=True):
        if after_round < number or after_round == status.last_round.round:
            spans.append((targets[after_round] + 1, after_round))
            number = targets[after_round]
    return spans


def _most_urgent(assignments: Sequence[pb.AssignmentStatus], conditions: Sequence[str]) -> list[dict[str, Any]]:
    ordered = sorted(zip(assignments, conditions, strict=True), key=lambda both: (_ORDER[both[1]], both[0].client_id))
    return [
        {
            "id": assignment.client_id,
            "rank": assignment.lora_rank,
            "state": condition,
            "activity": assignment.activity,
            "waiting_seconds": json_number(assignment.waiting_seconds),
            "step": assignment.step,
            "steps": assignment.total_steps,
            "loss": json_number(assignment.train_loss) if assignment.step else None,
            "silent_seconds": json_number(assignment.silent_seconds),
            "failure": assignment.last_failure,
        }
        for assignment, condition in ordered[:MAX_SHOWN]
    ]


def _report(report: pb.MetricsReport, status: pb.FederationStatus) -> dict[str, Any]:
    return asdict(text_of(report, max_classes=MAX_CLASSES)) | {
        "warning": baseline_verdict(report),
        "is_best": report.round == status.best.round,
        "is_earlier": report.round != status.reports[0].round,
    }


def _retention(status: pb.FederationStatus) -> list[str]:
    counts = status.summary.retention
    return list(Retention(tuple(counts.base), tuple(counts.kept)).sentences(GLOBAL_ADAPTER)) if counts.base else []
