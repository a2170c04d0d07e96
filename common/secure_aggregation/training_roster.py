"""The roster of a training round, whose ranges and weights the coordinator and every member derive from the plan."""

from collections.abc import Sequence
from dataclasses import replace

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.chat import largest_change
from raflora.common.recipe.classifier import core_divisor, muon_reach
from raflora.common.recipe.update_weight import update_weight
from raflora.common.secure_aggregation.narrow_words import MAX_NARROW_MEMBERS
from raflora.common.secure_aggregation.quantization import limit_of, steps_of
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster

# This defines a secure sum's words, so no recipe can change it.
_PEAK = 2.0  # the range for Muon's slices, over the bound on their root mean square


def training_roster(
    attempt: Attempt, members: Sequence[Member], plan: TrainingPlan, min_organisations: int, *, has_cores: bool
) -> Roster:
    """Return the roster. `has_cores` says whether the federation trains core matrices with the slices."""
    weights = [update_weight(plan, member.num_examples) for member in members]
    steps = [steps_in(plan, each.examples) for each in weights]
    members = [replace(member, num_examples=each.weight) for member, each in zip(members, weights, strict=True)]
    roster = Roster(attempt, tuple(members), _limit(plan, max(steps)), min_organisations)
    if not has_cores:
        return roster
    return replace(
        roster,
        core_limit=_core_limit(plan, max(steps)),
        core_divisors=tuple(core_divisor(plan, each) for each in steps),
        epoch_part=(plan.part_number, plan.epoch_parts) if plan.has_parts else (),
    )


def with_narrow_words(roster: Roster, bounds: Sequence[float]) -> Roster:
    """Return the roster with narrow words for the factors, unless it is too large or there are no bounds.

    The bounds are multiples of the roster's limit, so that they follow the learning rate.
    """
    if len(roster.members) > MAX_NARROW_MEMBERS or not roster.limit:
        return roster
    return replace(roster, change_bounds=tuple(bound * roster.limit for bound in bounds))


def steps_in(plan: TrainingPlan, num_examples: int) -> int:
    """Return the number of optimizer steps on this many examples. A site that trains on a part takes fewer."""
    return steps_of(
        num_examples, local_steps=plan.local_steps, local_epochs=plan.local_epochs, batch_size=plan.batch_size
    )


def _limit(plan: TrainingPlan, steps: int) -> float:
    return max(limit_of(plan.learning_rate, steps), _PEAK * largest_change(plan, steps))


def _core_limit(plan: TrainingPlan, steps: int) -> float:
    with_adamw = plan.recipe.core_step * _limit(plan, steps)  # as in a custom loop
    return max(muon_reach(plan, steps), with_adamw)
