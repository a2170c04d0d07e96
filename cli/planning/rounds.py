"""The rounds that a coordinator would derive from `rounds.passes` for the planned sites."""

from dataclasses import replace

from raflora.cli.planning.cost import plan_federation, training_seconds
from raflora.cli.planning.inputs import PlanInputs
from raflora.common.recipe.round_plan import evaluation_interval, plan_rounds
from raflora.common.tasks import CUSTOM
from raflora.coordinator.federation.state import Client
from raflora.coordinator.federation.transitions.extension import most_passes
from raflora.coordinator.federation.workload import initial_workload
from raflora.coordinator.settings_rules import passes_of, rules_of

_UNKNOWN = (
    "Large sites get more and shorter rounds, and so more traffic. To plan those, give each site's records and "
    "--tokens-per-second, or --data."
)
_EXTENSION = (
    "The figures are for {passes:g} passes. Until the facts are learned, the run makes up to {most:.3g} "
    "(rounds.max_passes), with up to {times:.2g} times the time and traffic."
)
_REPEATED = " That setting is {limit:g}, but a pass trains the records of a small site several times."


def with_added_passes(inputs: PlanInputs) -> tuple[PlanInputs, tuple[str, ...]]:
    """Return the inputs with the factor by which the run may grow, and any note on that."""
    config = inputs.config
    rules = rules_of(config)
    if not (rules.planning and rules.training) or inputs.setting.is_private or config.model.task == CUSTOM:
        return inputs, ()
    is_known = all(site.knows_examples for site in inputs.sites)
    records = [site.profile.num_examples for site in inputs.sites if is_known]
    passes = rules.training.passes or 0.0
    most = 0.0 if rules.finish_in_seconds else most_passes(rules.planning, rules.training, records)
    if most <= passes:
        return inputs, ()
    limit = rules.planning.max_passes or 0.0
    repeated = _REPEATED.format(limit=limit) * (limit - most >= 1)
    note = _EXTENSION.format(passes=passes, most=most, times=most / passes) + repeated
    return replace(inputs, growth=most / passes), (note,)


def with_planned_rounds(inputs: PlanInputs) -> tuple[PlanInputs, tuple[str, ...]]:
    """Return the inputs with the rounds as settings, and any note on them."""
    config = inputs.config
    rules = rules_of(config)
    passes = passes_of(config)
    if not (passes and rules.planning and rules.training) or inputs.setting.is_private or config.model.task == CUSTOM:
        return inputs, ()
    seconds = {site.name: training_seconds(config, site) for site in inputs.sites}
    if not all(seconds.values()):
        return inputs, (_UNKNOWN,)
    whole = plan_federation(inputs)
    overhead = whole.aggregation_seconds + max(level.overhead_seconds for level in whole.levels)
    clients = [
        Client(site.name, "", replace(site.profile, min_round_examples=1), site.rank, 0) for site in inputs.sites
    ]
    load = replace(initial_workload(rules, rules.training, clients, seconds), overhead_seconds=overhead)
    plan = plan_rounds(load)
    every = evaluation_interval(plan.rounds) if rules.planning.spaces_evaluations else rules.evaluate_every
    sections = {
        "rounds": config.rounds.model_copy(update={"num_rounds": plan.rounds, "evaluate_every": every}),
        "training": config.training.model_copy(update={"local_epochs": plan.local_epochs}),
    }
    note = f"The rounds follow from rounds.passes = {passes:g}. They are not shorter because {plan.reason}."
    if skipping := load.skipping(plan):
        note += f" {len(skipping)} of the sites are so small that they skip some, and have less traffic than shown."
    return replace(inputs, config=config.model_copy(update=sections)), (note,)
