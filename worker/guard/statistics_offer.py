"""Whether this site offers head statistics when it joins. A site that offers none is never asked for them."""

import structlog

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.head_statistics import OutputLayer, output_layer_for
from raflora.common.lora.statistics_file import MAX_WIDTH
from raflora.worker.config import WorkerConfig
from raflora.worker.guard import egress
from raflora.worker.messages import HandshakeResult

OFFERED = "; offers head statistics"  # marks a join in the egress log; logs are compared with it, so it must not change

log = structlog.get_logger()


def offered_layer(config: WorkerConfig, welcome: HandshakeResult, spec: AdapterSpec) -> OutputLayer | None:
    """Return the layer whose statistics this site sends on request, or None. Reads the egress log."""
    layer = output_layer_for(spec, welcome.model.task, len(welcome.model.labels)) if welcome.wants_statistics else None
    if layer is None or layer.width > MAX_WIDTH:
        return None
    if reason := reason_to_withhold(config):
        log.info("this site sends no head statistics", why=reason)
        return None
    if config.policy.may_send_head_statistics is None and _has_joined_without_offer(config):
        log.warning(
            "this site sends no head statistics",
            why="it first joined under terms that did not include them; set policy.may_send_head_statistics = true",
        )
        return None
    return layer


def reason_to_withhold(config: WorkerConfig) -> str:
    """Return why these settings rule out head statistics, or an empty string."""
    if config.evaluator:
        return "it only evaluates"
    if config.trainer.script:
        return "it trains with a custom script"
    if config.policy.privacy is not None:
        return "its privacy budget would not cover them"
    return "policy.may_send_head_statistics is false" if config.policy.may_send_head_statistics is False else ""


def _has_joined_without_offer(config: WorkerConfig) -> bool:
    """Return whether the site agreed to join before it could know of head statistics, as under an earlier release."""
    joins = [entry["words"] for entry in egress.read_entries(config.state_dir)[0] if entry["kind"] == "join"]
    return bool(joins) and not any(OFFERED in words for words in joins)
