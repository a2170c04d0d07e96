"""Builds the metrics reports and the data report for observers, without changing anything."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from functools import lru_cache

from raflora.common.reports.counts import MAX_CLASSES, CountsStatus, class_names, explain_status
from raflora.common.reports.data_findings import SiteData, findings_of, total_of
from raflora.common.reports.data_summary import LENGTH_EDGES, DataSummary
from raflora.common.tasks import Target, task_spec
from raflora.common.text.formatting import plain
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.rounds import Evaluation, RoundRecord
from raflora.coordinator.federation.state import State
from raflora.v1 import federation_pb2
from raflora.v1 import status_pb2 as pb

MAX_SITES = 100  # listed in the data report; the total and the findings cover all
MAX_FINDINGS = 50
_MAX_NAME_CHARS = 80  # of a class; three reports with the most classes then fit into one message
_SHOWN = 3  # sites named in a note
_COPY = "the same test records as another site, which count once"


def metrics_reports(state: State, config: CoordinatorConfig) -> Iterator[pb.MetricsReport]:
    """Yield the reports of the latest evaluation, then that of the best round if it is an earlier one."""
    names = _names(config)
    newest = state.newest_evaluated
    if not names or newest is None:
        return
    for is_central in (False, True):
        if any(result.is_central == is_central for _, _, result in newest.evaluations):
            yield _metrics_report(newest, names, is_central=is_central)
    if (best := state.best) is not None and best.round != newest.number:
        record = next((record for record in state.history if record.number == best.round), None)
        if record is not None and record.pooled_of(is_central=best.is_central):
            yield _metrics_report(record, names, is_central=best.is_central)


def data_report(state: State, config: CoordinatorConfig) -> pb.DataReport:
    """Describe the data of the sites that take part or may return."""
    names = _names(config)
    sites = [
        SiteData(client_id, client.profile.data or DataSummary(status=""), client.profile.evaluates_only)
        for client_id, client in sorted(state.clients.items())
        if not client.is_shut_out
    ]
    summed = [SiteData("the secure sum", state.summed_data)] if state.summed_data else []
    readable = [*(site for site in sites if site.summary.status != CountsStatus.SUMMED), *summed]
    findings = findings_of(readable, names)
    if len(findings) > MAX_FINDINGS:
        findings[MAX_FINDINGS:] = [f"{len(findings) - MAX_FINDINGS} more findings are not shown"]
    return pb.DataReport(
        classes=names[:MAX_CLASSES],
        of_entities=task_spec(config.model.task).target is Target.TAGS,
        length_edges=LENGTH_EDGES,
        num_sites=len(sites),
        num_examples=sum(state.clients[s.client_id].profile.num_examples for s in sites if not s.evaluates_only),
        total=federation_pb2.DataSummary(**asdict(total_of(readable))),
        findings=findings,
        sites=[
            pb.SiteData(
                client_id=site.client_id,
                evaluates_only=site.evaluates_only,
                num_examples=state.clients[site.client_id].profile.num_examples,
                num_test_examples=state.clients[site.client_id].profile.num_eval_examples,
                summary=federation_pb2.DataSummary(**asdict(site.summary)),
            )
            for site in sites[:MAX_SITES]
        ],
    )


def _names(config: CoordinatorConfig) -> list[str]:
    return [plain(name, _MAX_NAME_CHARS) for name in class_names(config.model.task, config.model.labels)]


def _metrics_report(record: RoundRecord, names: Sequence[str], *, is_central: bool) -> pb.MetricsReport:
    report = pb.MetricsReport()
    pooled = record.pooled_of(is_central=is_central)
    if pooled is not None and pooled.report_json:
        report.CopyFrom(report_message(pooled.report_json, tuple(names)))
    report.round = record.number
    report.central = is_central
    reasons: dict[str, list[str]] = {}
    for client_id, _, result in record.evaluations:
        if result.is_central == is_central:
            report.sites += 1
            report.reporting_sites += result.counts_status in ("sent", "reduced", "summed")
            if reason := _omission(result, record):
                reasons.setdefault(reason, []).append(client_id or "a withdrawn site")
    for reason, sites in reasons.items():
        shown = sites[:_SHOWN] + ([f"{len(sites) - _SHOWN} more"] if len(sites) > _SHOWN else [])
        report.omissions.add(sites=len(sites), names=", ".join(shown), reason=reason)
    return report


def _omission(result: Evaluation, record: RoundRecord) -> str:
    if result.counts_status == CountsStatus.NOT_SUMMED and record.withheld:
        return record.withheld
    if result.counts_status == CountsStatus.SUMMED:
        return "the same test records as another site, which a secure sum counts again" if result.is_copy else ""
    if result.counts_status != "sent":
        return f"class counts: {explain_status(result.counts_status)}"
    return _COPY if result.is_copy else ""


@lru_cache(maxsize=4)
def report_message(report_json: str, names: tuple[str, ...]) -> pb.MetricsReport:
    """Convert a MetricsReport in JSON to its message. The result is shared, so callers must not change it."""
    fields = json.loads(report_json)
    fields["confusion"] = [{"actual": true, "predicted": guess, "count": n} for true, guess, n in fields["confusion"]]
    for name, one in zip(names, fields["classes"], strict=True):
        one["name"] = name
        for curve in ("roc", "pr"):
            one[curve] = [{"x": x, "y": y} for x, y in one[curve]]
    return pb.MetricsReport(**fields)
