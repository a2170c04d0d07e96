"""The provenance record of an exported model, collected from the coordinator and saved as raflora.json.

The record is the source of the model card, and lets `raflora export --from FOLDER` work without a coordinator. It
contains site names only on request.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from pydantic import TypeAdapter, ValidationError

from raflora.common.errors import ConfigError, InvalidRequest
from raflora.common.reports.knowledge import Knowledge
from raflora.common.reports.leakage import Findings, findings_from
from raflora.common.reports.preprocessing import Preprocessing, check_preprocessing, preprocessing_from
from raflora.common.reports.protection import PrivacyRecord, ProtectionSummary, SiteRecord
from raflora.common.reports.report import Estimate
from raflora.common.reports.retention import Retention
from raflora.common.version import software_version
from raflora.v1 import federation_pb2, status_pb2
from raflora.worker.adapter_files.model_record import RECORD_FILE, ModelRecord
from raflora.worker.adapter_files.peft_format import public_name

if TYPE_CHECKING:
    from raflora.coordinator.global_adapter.publishing import PublishedAdapter

_MAX_RECORD_BYTES = 256 << 20
BEST_FOLDER = "best"  # in export_dir, whose top level holds the best adapter, or else the latest
LATEST_FOLDER = "latest"  # likewise, while an earlier round is the best
UPDATE_DIGITS = 16  # of each update's SHA-256


@dataclass(frozen=True)
class Contributor:
    """A client, as described by its last accepted update."""

    client_id: str
    lora_rank: int
    num_examples: int
    updates: int  # accepted updates, at most one per round


@dataclass(frozen=True)
class Group:
    """Totals over the contributors of one rank."""

    lora_rank: int
    clients: int
    num_examples: int
    updates: int


@dataclass(frozen=True)
class Level:
    """Evaluation results of the clients that evaluated at one rank."""

    lora_rank: int
    clients: int
    num_examples: int
    metrics: Mapping[str, float]


@dataclass(frozen=True)
class RoundEvaluation:
    """Evaluation results of one round's adapter."""

    round: int
    federated: Mapping[str, float]  # on the clients' data, weighted by num_examples
    central: Mapping[str, float]  # on the evaluators' data
    levels: tuple[Level, ...] = ()


@dataclass(frozen=True)
class AnswerResult:
    """One metric of an adapter's generated answers."""

    metric: str
    before: Estimate
    after: Estimate
    num_sites: int
    num_examples: int | None  # None: the score is from a noised sum
    has_too_few: bool
    baseline: float | None = None  # the score of a constant answer


@dataclass(frozen=True)
class Best:
    """The best round and the metric by which it was selected."""

    round: int
    metric: str
    value: float
    source: str  # "federated" or "central"


@dataclass(frozen=True)
class PrivacySection:
    """The evidence on an adapter's privacy, beside its `ProtectionSummary`."""

    sites: tuple[SiteRecord, ...]  # numbered, unless names were requested
    leakage: Findings | None  # None: not tested
    asked_of_sites: tuple[str, ...] = ()
    updates: tuple[Mapping[int, str], ...] | None = None  # each site's digests by round; None: not recorded


@dataclass(frozen=True)
class Budget:
    """The privacy budget that a warm start from an adapter must keep."""

    epsilon: float
    trains_core: bool  # its federation trained core matrices, as a private one does


@dataclass(frozen=True)
class Origin(ModelRecord):
    """The provenance record of an exported folder."""

    groups: tuple[Group, ...] = ()  # by rank, ascending
    contributors: tuple[Contributor, ...] = ()  # empty unless names were requested
    measured: RoundEvaluation | None = None  # the latest evaluation of this adapter or an earlier one
    best: Best | None = None
    reports: tuple[dict[str, Any], ...] = ()  # each raflora.v1.MetricsReport of the round in `measured`, as JSON
    preprocessing_differs: tuple[str, ...] = ()  # the settings in which the sites differ
    initial_adapter_digest: str = ""  # for a warm start, the SHA-256 of the weights file that training started from
    changes: tuple[str, ...] = ()  # the changes of settings and the rollbacks before this adapter
    protection: ProtectionSummary | None = None  # None if it is not recorded
    temperature: float | None = None  # by which the output layer's weight and bias are divided; None: not calibrated
    privacy: PrivacySection | None = None  # None if it is not recorded
    is_renamed: bool = False  # the federation trained these layers under the names of the text-only class
    answer_scores: tuple[AnswerResult, ...] = ()  # of this adapter
    site_budget: Budget | None = None  # of the site from whose state folder it was exported

    @property
    def is_site_model(self) -> bool:
        """Whether a site fitted the adapter to its records after the federation, which it does without noise."""
        return self.site_adapter in ("home", "alone")

    @property
    def num_withdrawn(self) -> int:
        """How many sites had withdrawn when the record was written."""
        return sum(site.has_withdrawn for site in self.privacy.sites) if self.privacy else 0

    @property
    def is_evaluated(self) -> bool:
        """Whether the record shows that any of the federation's adapters was scored."""
        has_metrics = self.measured and (self.measured.federated or self.measured.central)
        return bool(self.best or has_metrics or self.answer_scores or self.knowledge)

    @property
    def was_never_evaluated(self) -> bool:
        """Whether it is known that none was. A site's folders and `export_dir` record nothing about the rounds."""
        return bool(self.groups or (self.privacy and self.privacy.updates is not None)) and not self.is_evaluated

    def metrics_reports(self) -> list[status_pb2.MetricsReport]:
        """Parse `reports`. Raises ParseError."""
        return [ParseDict(report, status_pb2.MetricsReport(), ignore_unknown_fields=True) for report in self.reports]


def origin_of(
    header: status_pb2.AdapterHeader,
    status: status_pb2.FederationStatus,
    rounds: Sequence[status_pb2.RoundSummary],
    *,
    with_client_names: bool,
) -> Origin:
    """Build the record of the adapter with this `header` from the coordinator's status and rounds."""
    initial = [status.initial_round] if status.HasField("initial_round") and not header.round else []
    until = [s for s in (*initial, *rounds) if s.round <= header.round and s.round not in header.skipped_rounds]
    evaluated = [summary for summary in until if summary.evaluations or summary.federated_metrics]
    if status.summary.HasField("knowledge"):  # the sites may have no test records, and report only that
        evaluated = [summary for summary in evaluated if summary.federated_metrics or summary.central_metrics]
    contributors = _contributors(until)
    published = next((s.adapter_digest for s in until if s.round == header.round), "")
    kept = status.summary.retention
    best = Best(status.best.round, status.best.metric, status.best.value, status.best.source)
    return Origin(
        federation=status.federation,
        base_model=public_name(header.base_model),
        base_model_digest=header.base_model_digest,
        task=header.task,
        labels=tuple(header.labels),
        modules=tuple(header.modules),
        modules_to_save=tuple(header.modules_to_save),
        manifest_digest=status.manifest_digest,
        adapter_digest=published,
        method=status.method,
        round=header.round,
        num_rounds=status.num_rounds,
        global_rank=status.global_rank,
        rank=header.lora_rank,
        software_version=status.software_version,
        groups=_groups(contributors),
        contributors=contributors if with_client_names else (),
        measured=_measured(evaluated[-1]) if evaluated else None,
        best=best if status.HasField("best") and (header.round or not best.round) else None,
        reports=tuple(
            _report_record(report, with_client_names=with_client_names)
            for report in status.reports
            if evaluated and report.round == evaluated[-1].round
        ),
        preprocessing=preprocessing_from(header.preprocessing) if header.HasField("preprocessing") else None,
        preprocessing_differs=tuple(header.preprocessing_differs),
        initial_adapter_digest=status.warm_start.digest,
        changes=tuple(change.sentence for change in status.changes if change.after_round < header.round),
        protection=_protection(header.protection) if header.HasField("protection") else None,
        chat_template=header.chat_template,
        temperature=header.temperature or None,
        privacy=_privacy_of(header, status, until, with_names=with_client_names),
        answer_scores=tuple(_answer_result(one) for one in status.summary.answer_scores if one.round == header.round),
        retention=Retention(tuple(kept.base), tuple(kept.kept)) if kept.base and kept.round == header.round else None,
        knowledge=_knowledge(status.summary.knowledge, header.round),
        accepted_risks=tuple(header.privacy.initial_findings),
    )


def _knowledge(counted: status_pb2.Knowledge, number: int) -> Knowledge | None:
    found = Knowledge(counted.num_facts, counted.num_known, counted.num_questions, counted.num_right)
    return found if number and counted.round == number else None


def privacy_section(record: PrivacyRecord, asked: Sequence[str] = (), *, with_names: bool = False) -> PrivacySection:
    """Return an export's form of the coordinator's record."""
    numbered = (replace(site, client_id=f"site {n}") for n, site in enumerate(record.sites, start=1))
    return PrivacySection(record.sites if with_names else tuple(numbered), findings_from(record.leakage), tuple(asked))


def record_from(message: status_pb2.PrivacyRecord) -> PrivacyRecord:
    """Decode the coordinator's record."""
    sites = (SiteRecord(**{key.name: value for key, value in site.ListFields()}) for site in message.sites)
    return PrivacyRecord(tuple(sites), tuple(message.leakage))


def origin_of_published(published: PublishedAdapter, asked_of_sites: Sequence[str] = ()) -> Origin:
    """Build the record for an export by the coordinator itself, which includes no clients or evaluations."""
    manifest = published.manifest
    return Origin(
        federation=manifest.federation,
        base_model=public_name(manifest.model.base_model),
        base_model_digest=manifest.base_model_digest,
        task=manifest.model.task,
        labels=manifest.model.labels,
        modules=tuple(module.name for module in manifest.spec.modules),
        modules_to_save=manifest.adapter.modules_to_save,
        manifest_digest=manifest.digest,
        adapter_digest=published.digest,
        method=manifest.aggregation.method,
        round=published.round,
        num_rounds=published.num_rounds,
        global_rank=manifest.adapter.global_rank,
        rank=published.adapter.rank,
        software_version=software_version(),
        preprocessing=published.preprocessing,
        preprocessing_differs=published.preprocessing_differs,
        initial_adapter_digest=manifest.warm_start.digest if manifest.warm_start else "",
        changes=tuple(change.sentence for change in published.changes if change.after_round < published.round),
        protection=published.protection,
        chat_template=manifest.warm_start.chat_template if manifest.warm_start else "",
        temperature=published.temperature,
        privacy=privacy_section(published.privacy, asked_of_sites) if published.privacy else None,
        accepted_risks=published.privacy.initial_findings if published.privacy else (),
    )


def read_origin(folder: Path) -> Origin:
    """Read the folder's raflora.json. Raises ConfigError if the folder is not a raflora export."""
    path = folder / RECORD_FILE
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_RECORD_BYTES)
        origin = TypeAdapter(Origin).validate_json(content)
        origin.metrics_reports()
        check_preprocessing(origin.preprocessing or Preprocessing())
        return origin
    except InvalidRequest as error:
        raise ConfigError(f"{path}: is damaged: {error}; export the folder again") from None
    except ParseError as error:
        raise ConfigError(f"{path}: is damaged: reports: {error}; export the folder again") from None
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read: {error.strerror}; --from expects a folder written by `raflora export`, "
            "or a coordinator's export_dir"
        ) from None
    except ValidationError as error:
        problem = error.errors()[0]
        key = ".".join(map(str, problem["loc"])) or "the file"
        raise ConfigError(f"{path}: is damaged: {key}: {problem['msg']}; export the folder again") from None


def _privacy_of(
    header: status_pb2.AdapterHeader,
    status: status_pb2.FederationStatus,
    rounds: Sequence[status_pb2.RoundSummary],
    *,
    with_names: bool,
) -> PrivacySection | None:
    if not header.HasField("privacy"):
        return None
    updates: dict[str, dict[int, str]] = {site.client_id: {} for site in header.privacy.sites}
    for summary in rounds:
        for one in summary.contributions:
            updates.setdefault(one.client_id, {})[summary.round] = one.digest[:UPDATE_DIGITS]
    section = privacy_section(record_from(header.privacy), status.sent_by_sites, with_names=with_names)
    return replace(section, updates=tuple(updates.values()))


def _contributors(rounds: Sequence[status_pb2.RoundSummary]) -> tuple[Contributor, ...]:
    contributions = [one for summary in rounds for one in summary.contributions]
    last = {one.client_id: one for one in contributions}
    counts = Counter(one.client_id for one in contributions)
    return tuple(
        Contributor(name, last[name].lora_rank, last[name].site_examples or last[name].num_examples, counts[name])
        for name in sorted(last)
    )


def _groups(contributors: Sequence[Contributor]) -> tuple[Group, ...]:
    ranks = sorted({one.lora_rank for one in contributors})
    of_rank = {rank: [one for one in contributors if one.lora_rank == rank] for rank in ranks}
    return tuple(
        Group(rank, len(some), sum(one.num_examples for one in some), sum(one.updates for one in some))
        for rank, some in of_rank.items()
    )


def _measured(summary: status_pb2.RoundSummary) -> RoundEvaluation:
    levels = tuple(
        Level(level.lora_rank, level.clients, level.num_examples, dict(level.metrics)) for level in summary.rank_levels
    )
    return RoundEvaluation(summary.round, dict(summary.federated_metrics), dict(summary.central_metrics), levels)


def _answer_result(score: status_pb2.MainScore) -> AnswerResult:
    before, after = (Estimate(each.value, each.low, each.high) for each in (score.initial, score.estimate))
    baseline = score.chance if score.HasField("chance") else None
    count = score.num_examples or None
    return AnswerResult(score.metric, before, after, score.num_sites, count, score.has_too_few, baseline)


def _report_record(report: status_pb2.MetricsReport, *, with_client_names: bool) -> dict[str, Any]:
    record = MessageToDict(report, preserving_proto_field_name=True)
    for omission in () if with_client_names else record.get("omissions", ()):
        omission["names"] = f"{omission['sites']} of the sites"
    return record


def _protection(told: federation_pb2.Protection) -> ProtectionSummary:
    budget = (told.max_epsilon, told.max_delta) if told.HasField("max_epsilon") else ()
    return ProtectionSummary(
        told.secure_aggregation, told.min_organisations, told.num_sites, told.num_private_sites, *budget
    )
