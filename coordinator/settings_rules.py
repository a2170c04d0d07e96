"""What a federation's settings mean for the state machine: its rules, and what it asks of the sites."""

from dataclasses import replace

from raflora.common.modes import Protection, TrainedParts
from raflora.common.privacy.queries import HEAD_QUERIES
from raflora.common.tasks import CAUSAL_LM, task_spec
from raflora.common.telemetry.metric_names import LOSS, POOLED, TOKEN_ACCURACY
from raflora.common.text.durations import parse_duration
from raflora.coordinator.config import CoordinatorConfig, RoundsConfig
from raflora.coordinator.federation.rules import Planning, Recovery, Rules, StoppingRules, Timing
from raflora.coordinator.manifest import (
    Manifest,
    epoch_parts_of,
    num_rounds_of,
    recipe_of,
    trained_parts_of,
    training_of,
)
from raflora.coordinator.migrate import Retired


def rules_of(source: Manifest | CoordinatorConfig) -> Rules:
    """Build the state machine's rules from a manifest or from the settings."""
    rounds = source.rounds
    ranks = source.ranks
    is_private = source.aggregation.protection is Protection.PRIVATE
    exchanges = isinstance(source, Manifest) and source.closed_form_layer is not None
    retired = source.retired if isinstance(source, Manifest) else Retired()
    counts_organisations = (exchanges and source.aggregation.masked) or caps_rare_ranks(source) or sums_reports(source)
    tries = source.recovery.max_rollbacks
    usual = source.recovery.usual_learning_rate
    passes = passes_of(source)
    needs_training = tries or rounds.continue_schedule or passes
    return Rules(
        planning=_planning_of(source) if passes else None,
        timing=_timing_of(rounds),
        scores_answers=scores_answers(source),
        first_round_seconds=rounds.first_round_seconds,
        continues_schedule=rounds.continue_schedule,
        is_warm=isinstance(source, Manifest) and source.warm_start is not None,
        recovery=Recovery(tries, usual, source.aggregation.max_change is not None) if tries else None,
        training=replace(training_of(source.training), passes=passes) if needs_training else None,
        has_momentum=bool(source.aggregation.momentum),
        exchanges_statistics=exchanges,
        has_data_bases=retired.has_data_bases,
        is_migrated=retired.changes_uploads,
        min_organisations=source.aggregation.min_organisations if counts_organisations else 0,
        caps_rare_ranks=caps_rare_ranks(source),
        sums_reports=sums_reports(source),
        epsilon=source.aggregation.epsilon,
        head_queries=tuple(map(str, HEAD_QUERIES)) if exchanges and is_private else (),
        num_rounds=num_rounds_of(source),
        global_rank=source.adapter.global_rank,
        seed=rounds.seed,
        min_clients=rounds.min_clients,
        fraction=rounds.fraction,
        quorum=rounds.quorum,
        round_deadline_seconds=rounds.round_deadline_seconds,
        lease_ttl_seconds=rounds.lease_ttl_seconds,
        rejoin_seconds=rounds.rejoin_seconds,
        evaluate_every=rounds.evaluate_every,
        max_failures=rounds.max_failures,
        max_attempts=rounds.max_attempts,
        max_clients=rounds.max_clients,
        rank_policy=ranks.policy,
        rank_table=tuple((rule.client, rule.rank) for rule in ranks.table),
        rank_levels=ranks.levels,
        memory_share=ranks.memory_share,
        masks_updates=source.aggregation.masked,
        trains_core=trained_parts_of(source) is TrainedParts.CORE,
        stopping=_stopping_of(source),
    )


def passes_of(source: Manifest | CoordinatorConfig) -> float | None:
    """Return the passes from which the coordinator derives the rounds, or None if the settings fix the rounds."""
    training = source.training
    is_fixed = source.rounds.num_rounds or training.local_steps or training.warmup_steps or training.local_epochs != 1
    return None if is_fixed or source.aggregation.protection is Protection.PRIVATE else source.rounds.passes


def _planning_of(source: Manifest | CoordinatorConfig) -> Planning:
    recipe = recipe_of(source)
    return Planning(
        epoch_parts_of(source),
        "evaluate_every" not in source.rounds.model_fields_set,
        min_blocks=int(recipe.min_round_blocks),
        overhead_share=source.rounds.overhead_share or recipe.overhead_share,
        skips_small_sites=source.rounds.skip_small_sites,
        min_records=source.rounds.min_records or None,
        max_passes=source.rounds.max_passes,
        trains_until_learned=_trains_until_learned(source),
    )


def _trains_until_learned(source: Manifest | CoordinatorConfig) -> bool:
    return source.training.decay == "cooldown" and recipe_of(source).is_chat


def _stopping_of(source: Manifest | CoordinatorConfig) -> StoppingRules:
    evaluation = source.evaluation
    metric = evaluation.metric_of(source.model.task)
    is_private = source.aggregation.protection is Protection.PRIVATE
    has_fallback = metric in POOLED and source.model.task != "custom" and not is_private
    is_by_default = not (evaluation.metric or evaluation.patience or evaluation.min_delta) and metric == LOSS
    return StoppingRules(
        # Noise would decide which adapter is the best one.
        metric="" if is_private and evaluation.source != "central" else metric,
        is_larger_better=evaluation.is_larger_better(source.model.task),
        is_central=evaluation.source == "central",
        min_delta=evaluation.min_delta,
        patience=evaluation.patience,
        tie_metric=LOSS if metric != LOSS else "",
        fallback_metric=LOSS if has_fallback else "",
        # The loss rises as a model grows sure of itself, also while it still learns facts.
        second_metric=TOKEN_ACCURACY if _trains_until_learned(source) and is_by_default else "",
    )


def _timing_of(rounds: RoundsConfig) -> Timing | None:
    timing = Timing(rounds.max_wait_seconds, parse_duration(rounds.finish_in))
    return timing if timing.max_wait_seconds or timing.finish_in_seconds else None


def sums_reports(source: Manifest | CoordinatorConfig) -> bool:
    """Return whether evaluations and data summaries are summed securely."""
    return source.aggregation.masked and source.aggregation.secure_reports


def scores_answers(source: Manifest | CoordinatorConfig) -> bool:
    """Return whether generated answers are scored at the end. Any other method than `loss` has a score of its own."""
    is_wanted = source.evaluation.scored_answers > 0 and source.evaluation.method == "loss"
    return is_wanted and source.rounds.evaluate_every > 0 and task_spec(source.model.task).writes_answers


def counts_facts(source: Manifest | CoordinatorConfig) -> bool:
    """Return whether each evaluation counts the facts that the adapter knows."""
    is_evaluated = source.rounds.evaluate_every > 0 and source.aggregation.protection is not Protection.PRIVATE
    return is_evaluated and source.model.task == CAUSAL_LM and _trains_until_learned(source)


def caps_rare_ranks(source: Manifest | CoordinatorConfig) -> bool:
    """Return whether a site gets a lower rank if too few share its own. A core matrix makes up for the rest."""
    return source.aggregation.masked and source.adapter.core
