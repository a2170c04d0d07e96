"""Which sums over sites this site adds to, and whether its preprocessing leaves it. It sends only what it offered."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import structlog

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.head_statistics import OutputLayer, output_layer_for
from raflora.common.lora.statistics_file import MAX_WIDTH
from raflora.common.modes import Protection
from raflora.common.reports.counts import MAX_CLASSES, CountLimits, CountsStatus, class_names
from raflora.common.reports.data_summary import DataSummary, disclosed
from raflora.common.reports.preprocessing import (
    MAX_TEMPLATE_CHARACTERS,
    PLAIN_TEXT,
    SITE_MESSAGE,
    UNKNOWN_PARTS,
    Preprocessing,
    prompt_parts_of,
)
from raflora.common.reports.quantities import (
    ANSWER_SUMS,
    CHRF_SUMS,
    CLASS_COUNTS,
    DATA_SUMMARY,
    HEAD_STATISTICS,
    QUANTITIES,
    SWITCHED,
    Quantity,
)
from raflora.common.reports.vectors import MAX_SUMMED_CLASSES
from raflora.common.tasks import Input, task_spec
from raflora.worker.adapter_files.prompting import PromptFormat, Prompting
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import SitePolicy
from raflora.worker.site_state import egress
from raflora.worker.trainer_protocol import Loaded

SENDS_PREPROCESSING = "; preprocessing settings"  # marks a join in the egress log, so it must not change
SENDS_RETENTION = "; offers retention counts"  # likewise
SENDS_CLEARANCE = "; offers its clearance"  # likewise
_SENDS_PROMPT_PARTS = ", prompt_parts "  # likewise, among the preprocessing settings

log = structlog.get_logger()


@dataclass(frozen=True)
class ReportOffer:
    """What this site reports. Each status is SENT or the reason for withholding; None: the federation does not ask."""

    counts: CountsStatus | None = None
    summary: CountsStatus | None = None
    others: Mapping[str, CountsStatus] = field(default_factory=dict)

    @property
    def statuses(self) -> dict[Quantity, CountsStatus]:
        """The status of every quantity that the federation asks for."""
        found = {CLASS_COUNTS.name: self.counts, DATA_SUMMARY.name: self.summary, **self.others}
        return {one: status for name, one in QUANTITIES.items() if (status := found.get(name))}

    @property
    def sent(self) -> tuple[str, ...]:
        """The names of the quantities that this site offers."""
        return tuple(one.name for one, status in self.statuses.items() if status is CountsStatus.SENT)

    @property
    def marks(self) -> str:
        """The words that record this offer in the egress log. Head statistics have theirs only with a layer."""
        return "".join(QUANTITIES[name].mark for name in self.sent if name != HEAD_STATISTICS.name)


def is_summing(config: WorkerConfig, handshake: HandshakeResult) -> bool:
    """Return whether this site's evaluations and data summary leave it only in secure sums."""
    is_offered = handshake.sums_reports and handshake.protection.is_masked
    return is_offered and not config.evaluator and config.policy.may_send_own_results is not True


def offer_by_settings(config: WorkerConfig, handshake: HandshakeResult) -> ReportOffer:
    """Return what the settings allow, as shown to a site that is about to consent."""
    return _offer({name: _status_in(handshake, config, QUANTITIES[name]) for name in handshake.asked_sums})


def offered_reports(config: WorkerConfig, handshake: HandshakeResult) -> ReportOffer:
    """Return the offer for a join. Reads the egress log: an unset permission does not extend earlier terms."""
    offer = offer_by_settings(config, handshake)
    new = [one for one in SWITCHED if one.name in offer.sent and _extends_terms(config, one.mark, one.setting)]
    return _offer({one.name: CountsStatus.POLICY if one in new else status for one, status in offer.statuses.items()})


def offered_layer(
    config: WorkerConfig, handshake: HandshakeResult, spec: AdapterSpec, offer: ReportOffer | None = None
) -> OutputLayer | None:
    """Return the layer whose statistics this site sends on request, or None. `offer` is from `offered_reports`."""
    layer = output_layer_for(spec, handshake.model.task, len(handshake.model.labels))
    is_offered = HEAD_STATISTICS.name in (offer or offered_reports(config, handshake)).sent
    return layer if is_offered and layer is not None and layer.width <= MAX_WIDTH else None


def scores_answers(offer: ReportOffer, used: Preprocessing | None) -> bool:
    """Return whether this site may be asked for answer scores. Plain text has no answers."""
    return ANSWER_SUMS.name in offer.sent and used is not None and used.prompt_format != PLAIN_TEXT


def will_score(offer: ReportOffer, policy: SitePolicy, loaded: Loaded, *, is_private: bool) -> bool:
    """Return whether a join offers answer scores. Without noise, they need enough test records."""
    if not scores_answers(offer, loaded.preprocessing):
        return False
    fewest = 0 if is_private else max(policy.min_class_records, policy.min_cell_size, policy.min_examples)
    if loaded.num_test_examples < fewest:
        log.info("too few test records to send answer scores", test_records=loaded.num_test_examples, fewest=fewest)
    return loaded.num_test_examples >= fewest


def offers_preprocessing(config: WorkerConfig, handshake: HandshakeResult) -> bool:
    """Return whether the settings allow sending the site's preprocessing, and the federation has a use for it."""
    has_any = not config.trainer.script and task_spec(handshake.model.task).input is not Input.FEATURES
    return handshake.wants_reports and has_any and config.policy.may_send_preprocessing is not False


def preprocessing_to_send(
    config: WorkerConfig, handshake: HandshakeResult, used: Preprocessing | None, prompting: Prompting | None = None
) -> Preprocessing | None:
    """Return the part of the site's preprocessing that may leave it. Reads the egress log."""
    if used is None or not offers_preprocessing(config, handshake):
        return None
    if _extends_terms(config, SENDS_PREPROCESSING, "may_send_preprocessing"):
        return None
    if len(used.prompt_template) > MAX_TEMPLATE_CHARACTERS:
        log.warning(
            "this site withholds a report", why=f"data.prompt_template exceeds {MAX_TEMPLATE_CHARACTERS} characters"
        )
        return None
    if prompting and prompting.asked:
        used = replace(used, prompt_parts=_prompt_parts(config, prompting.asked))
    is_measured = config.data.image_range is None
    # A measured range holds the exact extremes of the site's pixels, so it is a statistic of the data.
    may_describe = config.policy.may_send_metrics and offer_by_settings(config, handshake).summary is CountsStatus.SENT
    return (
        replace(used, image_range=()) if is_measured and (not may_describe or is_summing(config, handshake)) else used
    )


def _prompt_parts(config: WorkerConfig, asked: PromptFormat) -> str:
    """A site that joined without this report has not agreed to it. No noise would cover what the records have."""
    joins = [entry["words"] for entry in egress.read_entries(config.state_dir)[0] if entry["kind"] == "join"]
    if config.evaluator or (joins and not any(_SENDS_PROMPT_PARTS in words for words in joins)):
        return ""
    if config.policy.privacy is None:
        return prompt_parts_of(asked.parts)
    return " ".join([*asked.parts & {SITE_MESSAGE}, UNKNOWN_PARTS])


def offers_retention(config: WorkerConfig, handshake: HandshakeResult) -> bool:
    """Return whether the settings allow sending the global adapter's retention, and the federation asks for it."""
    policy = config.policy
    # A budget turns off `may_send_metrics`, which is about the records.
    is_usual = policy.may_send_metrics or policy.privacy is not None
    is_allowed = is_usual if policy.may_send_retention is None else policy.may_send_retention
    return handshake.wants_retention and is_allowed and not config.trainer.script


def sends_retention(config: WorkerConfig, handshake: HandshakeResult) -> bool:
    """Return whether a join offers the retention. Reads the egress log."""
    return offers_retention(config, handshake) and not _extends_terms(config, SENDS_RETENTION, "may_send_retention")


def offers_clearance(config: WorkerConfig) -> bool:
    """Return whether the settings allow sending the site's word on the result, which no privacy budget covers."""
    policy = config.policy
    is_usual = policy.may_send_metrics and policy.privacy is None
    is_allowed = is_usual if policy.may_send_clearance is None else policy.may_send_clearance
    return is_allowed and not (config.trainer.script or config.evaluator)


def sends_clearance(config: WorkerConfig) -> bool:
    """Return whether a join offers the clearance. Reads the egress log."""
    return offers_clearance(config) and not _extends_terms(config, SENDS_CLEARANCE, "may_send_clearance")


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


def summary_to_sum(
    offer: ReportOffer, policy: SitePolicy, summary: DataSummary | None, handshake: HandshakeResult
) -> DataSummary | None:
    """Return the part of the site's summary that goes into secure sums. Head statistics hold the records per class."""
    if offer.summary is not CountsStatus.SENT or summary is None:
        return None
    found = disclosed(summary, CountLimits(min_cell_size=policy.min_cell_size), offer.counts or CountsStatus.SENT)
    return replace(found, class_counts=() if handshake.wants_statistics else found.class_counts, test_class_counts=())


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


def _offer(statuses: dict[str, CountsStatus]) -> ReportOffer:
    return ReportOffer(statuses.pop(CLASS_COUNTS.name, None), statuses.pop(DATA_SUMMARY.name, None), statuses)


def _status_in(handshake: HandshakeResult, config: WorkerConfig, quantity: Quantity) -> CountsStatus:
    is_private = handshake.protection is Protection.PRIVATE
    if is_private and quantity is not HEAD_STATISTICS:  # any other quantity leaves only in a noised evaluation
        if not (is_summing(config, handshake) and config.policy.sends_noised_counts):
            return CountsStatus.POLICY
        if quantity not in SWITCHED:
            return CountsStatus.SENT
    if (status := _status(config, quantity, is_noised=is_private)) is not CountsStatus.SENT:
        return status
    if quantity.is_uploaded:
        return status
    if config.policy.may_send_own_results is False and not is_summing(config, handshake):
        return CountsStatus.POLICY
    if handshake.protection.is_masked and quantity.is_sensitive and not handshake.sums_reports:
        return CountsStatus.SECURE_AGGREGATION
    most = MAX_SUMMED_CLASSES if is_summing(config, handshake) else MAX_CLASSES
    is_large = quantity is CLASS_COUNTS and len(class_names(handshake.model.task, handshake.model.labels)) > most
    return CountsStatus.TOO_LARGE if is_large else status


def _status(config: WorkerConfig, quantity: Quantity, *, is_noised: bool = False) -> CountsStatus:
    if config.evaluator and (quantity.is_uploaded or not quantity.counts_test_records):
        return CountsStatus.EVALUATOR
    if config.policy.privacy is not None and not is_noised:
        return CountsStatus.DIFFERENTIAL_PRIVACY
    if config.trainer.script:
        return CountsStatus.CUSTOM_SCRIPT
    if config.data.opt_out and quantity is DATA_SUMMARY:  # two summaries would differ by one person's classes
        return CountsStatus.POLICY
    if quantity in (ANSWER_SUMS, CHRF_SUMS) and not config.policy.max_new_tokens:
        return CountsStatus.POLICY
    if (permission := getattr(config.policy, quantity.setting)) is None:
        # A budget turns off `may_send_metrics`, which is about values without noise.
        permission = is_noised or all(getattr(config.policy, other) is not False for other in quantity.follows)
    return CountsStatus.SENT if permission else CountsStatus.POLICY
