"""The rounds that a coordinator would derive from `rounds.passes` for the planned sites."""

from dataclasses import replace
from math import inf

from raflora.cli.planning.cost import PlanInputs, plan_federation, training_seconds
from raflora.common.recipe.round_plan import SiteWork, Workload, blocks_per_part, evaluation_interval, plan_rounds
from raflora.common.tasks import CUSTOM
from raflora.coordinator.manifest import passes_of, rules_of

_UNKNOWN = (
    "Large sites get more and shorter rounds, and so more traffic. To plan those, give each site's records and "
    "--tokens-per-second."
)


def with_planned_rounds(inputs: PlanInputs) -> tuple[PlanInputs, tuple[str, ...]]:
    """Return the inputs with the rounds as settings, and any note on them."""
    config = inputs.config
    rules = rules_of(config)
    passes = passes_of(config)
    if not (passes and rules.planning) or inputs.setting.is_private or config.model.task == CUSTOM:
        return inputs, ()
    parts = rules.planning.epoch_parts
    sites = []
    for site in inputs.sites:
        blocks = blocks_per_part(site.profile.num_examples, parts, config.training.batch_size)
        sites.append(SiteWork(site.name, blocks, training_seconds(config, site)))
    if not all(site.seconds for site in sites):
        return inputs, (_UNKNOWN,)
    whole = plan_federation(inputs)
    overhead = whole.aggregation_seconds + max(level.transfer_seconds for level in whole.levels)
    load = Workload(
        passes * parts,
        sites,
        overhead,
        rules.finish_in_seconds or inf,
        rules.masks_updates,
        min_blocks=rules.planning.min_blocks,
        overhead_share=rules.planning.overhead_share,
    )
    plan = plan_rounds(load)
    every = evaluation_interval(plan.rounds) if rules.planning.spaces_evaluations else rules.evaluate_every
    sections = {
        "rounds": config.rounds.model_copy(update={"num_rounds": plan.rounds, "evaluate_every": every}),
        "training": config.training.model_copy(update={"local_epochs": plan.local_epochs}),
    }
    note = f"The rounds follow from rounds.passes = {passes:g}. They are not shorter because {plan.reason}."
    return replace(inputs, config=config.model_copy(update=sections)), (note,)
