"""The handshake response: which model a worker must load, and what the rounds will require.

The response depends only on the settings and a digest, so `raflora probe --federation` can build the same one from a
settings file.
"""

import time

from raflora.common.modes import Protection, TrainedParts
from raflora.common.reports.quantities import (
    ANSWER_SUMS,
    CHRF_SUMS,
    CLASS_COUNTS,
    HEAD_STATISTICS,
    KNOWN_FACTS,
    LOSS_SPREAD,
    QUANTITIES,
    RIGHT_REPLIES,
    UNLEARNED,
    Wording,
    asked_sums,
    quantities_of,
)
from raflora.common.tasks import CAUSAL_LM, task_spec
from raflora.common.text import disclosure
from raflora.common.version import PROTOCOL, software_version
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import recipe_of, trained_parts_of, uses_adapter_muon
from raflora.coordinator.settings_rules import counts_facts, scores_answers, sums_reports
from raflora.v1 import federation_pb2 as pb


def handshake_response(
    config: CoordinatorConfig, base_model_digest: str, protocol: int = PROTOCOL
) -> pb.HandshakeResponse:
    """Build the handshake response. The digest is empty until the operator or the first worker has set it."""
    ranks = config.ranks
    parts = trained_parts_of(config)
    has_head = task_spec(config.model.task).has_head and bool(config.adapter.modules_to_save)
    return pb.HandshakeResponse(
        protocol=protocol,
        software_version=software_version(),
        federation=config.name,
        wall_time_seconds=time.time(),
        batch_size=config.training.batch_size,
        lora_dropout=config.training.lora_dropout,
        rank_levels=sorted(set(ranks.levels)),  # only the `cycle` and `hardware` policies have levels
        memory_share=ranks.memory_share,
        hands_out_remainder=config.adapter.gives_whole_adapter,
        trains_core=parts is TrainedParts.CORE,
        trains_core_beside=parts is TrainedParts.FACTORS_AND_CORE,
        wants_statistics=has_head and config.adapter.head == "closed-form",
        has_recipe_5=recipe_of(config).is_chat,
        uses_adapter_muon=uses_adapter_muon(config),
        freezes_token_layers=config.training.freeze_token_layers,
        uses_replay=config.training.replay,
        wants_retention=config.model.task == CAUSAL_LM,
        wants_reports=True,
        wants_sums=wanted_sums(config),
        sums_reports=sums_reports(config),
        epsilon=config.aggregation.epsilon or 0.0,
        min_organisations=config.aggregation.min_organisations if config.aggregation.masked else 0,
        model=pb.ModelRequest(
            base_model=config.model.base_model,
            base_model_digest=base_model_digest,
            task=config.model.task,
            labels=config.model.labels,
            target_modules=config.adapter.target_modules,
            modules_to_save=config.adapter.modules_to_save,
            global_rank=config.adapter.global_rank,
            seed=config.rounds.seed,
            prefers_chat=config.model.prefer_chat and task_spec(config.model.task).is_language_model,
        ),
    )


def wanted_sums(config: CoordinatorConfig) -> list[str]:
    """Return the names of the quantities that this federation adds up, except those with a field of their own."""
    by_settings = dict.fromkeys((ANSWER_SUMS, CHRF_SUMS, LOSS_SPREAD), scores_answers(config))
    by_settings |= dict.fromkeys((KNOWN_FACTS, RIGHT_REPLIES, UNLEARNED), counts_facts(config))
    possible = quantities_of(config.model.task, config.aggregation.protection)
    return [one.name for one in possible if by_settings.get(one, one.size)]


def sent_by_sites(config: CoordinatorConfig) -> list[str]:
    """List everything that a federation with these settings asks a site to send."""
    asked = handshake_response(config, "")
    preprocessing = disclosure.describe_preprocessing(config.model.task)
    protection = config.aggregation.protection
    names = asked_sums(
        config.model.task,
        statistics=asked.wants_statistics,
        reports=True,
        others=asked.wants_sums,
        protection=protection,
    )
    sums = [QUANTITIES[name] for name in names]
    if protection is Protection.SECURE and not asked.sums_reports:
        sums = [one for one in sums if one.is_uploaded or not one.is_sensitive]
    wording = Wording(config.model.task, "a site has", CLASS_COUNTS in sums, is_summed=asked.sums_reports)
    if protection is Protection.PRIVATE:
        noised = disclosure.describe_noised_sums(has_head=asked.wants_statistics)
        noised += (one.words(wording) for one in sums if one is not HEAD_STATISTICS)
        how = f"with the noise that the site's budget requires; {disclosure.SUMMED.format(asked.min_organisations)}"
        unnoised = [preprocessing, disclosure.CLEARANCE, *[disclosure.RETENTION] * asked.wants_retention]
        rest = disclosure.MASKING, *(f"{each} (if the site's policy allows)" for each in unnoised), disclosure.PROGRESS
        return [*(f"{words}, {how}" for words in noised), *rest, disclosure.TECHNICAL]
    update = disclosure.describe_update(
        trains_core=asked.trains_core,
        has_extra_core=asked.trains_core_beside,
        modules_to_save=config.adapter.modules_to_save,
        fewest=asked.min_organisations,
    )
    optional = (
        *((one.words(wording), True) for one in sums),
        (preprocessing, bool(task_spec(config.model.task).processor)),
        (disclosure.describe_metrics(config.model.task), True),
        (disclosure.GAIN, True),
        (disclosure.CLEARANCE, True),
        (disclosure.RETENTION, asked.wants_retention),
    )
    return [
        f"in each round, {update}",
        *([disclosure.MASKING] if protection.is_masked else []),
        *(f"{words} (if the site's policy allows)" for words, is_asked in optional if is_asked),
        *(["metrics, counts and summaries only in secure sums, unless a site chooses otherwise"] * asked.sums_reports),
        disclosure.PROGRESS,
        disclosure.TECHNICAL,
    ]
