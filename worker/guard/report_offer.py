"""Whether class counts and the data summary leave this site. A site that offers neither at its join sends neither."""

from dataclasses import dataclass, replace

import structlog

from raflora.common.reports.counts import MAX_CLASSES, CountLimits, CountsStatus, class_names
from raflora.common.reports.data_summary import DataSummary, disclosed
from raflora.common.reports.preprocessing import MAX_TEMPLATE_CHARACTERS, Preprocessing
from raflora.common.tasks import Input, task_spec
from raflora.worker.config import SitePolicy, WorkerConfig
from raflora.worker.guard import egress
from raflora.worker.messages import HandshakeResult

# These mark a join in the egress log. Logs are compared with them, so they must not change.
OFFERS_COUNTS = "; offers class counts"
OFFERS_SUMMARY = "; sends a data summary"

SENDS_PREPROCESSING = "; preprocessing settings"

log = structlog.get_logger()


@dataclass(frozen=True)
class ReportOffer:
    """What this site reports. Each field is SENT or the reason for withholding; None: the federation does not ask."""

    counts: CountsStatus | None = None
    summary: CountsStatus | None = None

    @property
    def marks(self) -> str:
        """The words that record this offer in the egress log."""
        offers = ((OFFERS_COUNTS, self.counts), (OFFERS_SUMMARY, self.summary))
        return "".join(mark for mark, status in offers if status is CountsStatus.SENT)


def offer_by_settings(config: WorkerConfig, welcome: HandshakeResult) -> ReportOffer:
    """Return what the settings allow, as shown to a site that is about to consent."""
    if not welcome.wants_reports:
        return ReportOffer()
    policy, num_classes = config.policy, len(class_names(welcome.model.task, welcome.model.labels))
    # An unset permission follows the permissions for other data that reveal the same.
    may_count = policy.may_send_metrics and policy.may_send_head_statistics is not False
    counts = _status(config, policy.may_send_class_counts, by_default=may_count)
    if counts is CountsStatus.SENT and welcome.min_organisations:
        counts = CountsStatus.SECURE_AGGREGATION
    if counts is CountsStatus.SENT and num_classes > MAX_CLASSES:
        counts = CountsStatus.TOO_LARGE
    summary = _status(config, policy.may_send_data_summary, by_default=policy.may_send_metrics)
    return ReportOffer(counts if num_classes else None, summary)


def offered_reports(config: WorkerConfig, welcome: HandshakeResult) -> ReportOffer:
    """Return the offer for a join. Reads the egress log: an unset permission does not extend earlier terms."""
    offer = offer_by_settings(config, welcome)
    if not offer.marks:
        return offer

    def agreed(status: CountsStatus | None, mark: str, setting: str) -> CountsStatus | None:
        is_withheld = status is CountsStatus.SENT and _extends_terms(config, mark, setting)
        return CountsStatus.POLICY if is_withheld else status

    return ReportOffer(
        agreed(offer.counts, OFFERS_COUNTS, "may_send_class_counts"),
        agreed(offer.summary, OFFERS_SUMMARY, "may_send_data_summary"),
    )


def offers_preprocessing(config: WorkerConfig, welcome: HandshakeResult) -> bool:
    """Return whether the settings allow sending the site's preprocessing, and the federation has a use for it."""
    has_any = not config.trainer.script and task_spec(welcome.model.task).input is not Input.FEATURES
    return welcome.wants_reports and has_any and config.policy.may_send_preprocessing is not False


def preprocessing_to_send(
    config: WorkerConfig, welcome: HandshakeResult, used: Preprocessing | None
) -> Preprocessing | None:
    """Return the part of the site's preprocessing that may leave it. Reads the egress log."""
    if used is None or not offers_preprocessing(config, welcome):
        return None
    if _extends_terms(config, SENDS_PREPROCESSING, "may_send_preprocessing"):
        return None
    if len(used.prompt_template) > MAX_TEMPLATE_CHARACTERS:
        log.warning(
            "this site withholds a report", why=f"data.prompt_template exceeds {MAX_TEMPLATE_CHARACTERS} characters"
        )
        return None
    is_measured = config.data.image_range is None
    # A measured range holds the exact extremes of the site's pixels, so it is a statistic of the data.
    may_describe = config.policy.may_send_metrics and offer_by_settings(config, welcome).summary is CountsStatus.SENT
    return replace(used, image_range=()) if is_measured and not may_describe else used


def limits_of(policy: SitePolicy) -> CountLimits:
    """Return the policy's limits on small counts."""
    return CountLimits(policy.min_class_records, policy.min_cell_size)


def summary_to_send(offer: ReportOffer, policy: SitePolicy, summary: DataSummary | None) -> DataSummary | None:
    """Return the part of the site's summary that may leave it, or only the reason why nothing does."""
    if offer.summary not in (None, CountsStatus.SENT):
        return DataSummary(status=str(offer.summary))
    if offer.summary is None or summary is None:
        return None
    return disclosed(summary, limits_of(policy), offer.counts or CountsStatus.SENT)


def _extends_terms(config: WorkerConfig, mark: str, setting: str) -> bool:
    """Return whether a permission is unset and the site has so far joined only without using it. If so, log that."""
    if getattr(config.policy, setting) is not None:
        return False
    joins = [entry["words"] for entry in egress.read_entries(config.state_dir)[0] if entry["kind"] == "join"]
    if not joins or any(mark in words for words in joins):
        return False
    why = f"it first joined under terms that did not include it; set policy.{setting} = true"
    log.warning("this site withholds a report", why=why)
    return True


def _status(config: WorkerConfig, permission: bool | None, *, by_default: bool) -> CountsStatus:
    if config.policy.privacy is not None:
        return CountsStatus.DIFFERENTIAL_PRIVACY
    if config.trainer.script:
        return CountsStatus.CUSTOM_SCRIPT
    return CountsStatus.SENT if (by_default if permission is None else permission) else CountsStatus.POLICY
