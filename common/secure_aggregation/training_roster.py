"""The rosters of uploads, whose ranges and weights the coordinator and every member derive from the plan."""

from collections.abc import Sequence
from dataclasses import replace
from math import sqrt

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.moments_and_sketches.basis_sketch import sketch_roster
from raflora.common.moments_and_sketches.moment_sum import MomentSum
from raflora.common.moments_and_sketches.moments import LARGEST
from raflora.common.recipe.adapter_steps import largest_change
from raflora.common.recipe.step_size import core_divisor, muon_reach
from raflora.common.recipe.update_weight import update_weight
from raflora.common.secure_aggregation.core_sum import CoreSum
from raflora.common.secure_aggregation.narrow_words import MAX_NARROW_MEMBERS
from raflora.common.secure_aggregation.quantization import MAX_REFINEMENT, limit_of, steps_of
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster
from raflora.common.secure_aggregation.wide_sum import statistics_roster

# These define a secure sum's words, so no recipe can change them.
_PEAK = 2.0  # the range for Muon's slices, over the bound on their root mean square
_SHORT_STEPS = 16
_MAX_NARROW_STEPS = 128  # up to here, finer cores are not worth their traffic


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
    limit = _core_limit(plan, max(steps))
    roster = replace(
        roster,
        core_limit=limit,
        core_divisors=tuple(core_divisor(plan, each) for each in steps),
        epoch_part=(plan.part_number, plan.epoch_parts) if plan.has_parts else (),
    )
    if roster.sums_moments and all(member.knows_wide_cores for member in members):
        roster = replace(roster, core_refinement=core_refinement(plan, max(steps)))
    # Whitening has already divided a core by the root of its moments. A smaller range gives finer words.
    is_whitened = plan.uses_moments and roster.sums_moments
    return replace(roster, core_limit=limit / sqrt(LARGEST)) if is_whitened else roster


def with_narrow_words(roster: Roster, bounds: Sequence[float]) -> Roster:
    """Return the roster with narrow words for the factors, unless it is too large or there are no bounds.

    The bounds are multiples of the roster's limit, so that they follow the learning rate.
    """
    if len(roster.members) > MAX_NARROW_MEMBERS or not roster.limit:
        return roster
    return replace(roster, change_bounds=tuple(bound * roster.limit for bound in bounds))


def core_refinement(plan: TrainingPlan, steps: int) -> int:
    """Return the divisor that gives the cores of a long round the quantization step of a short one, or 1.

    Their range grows with the steps, but they hardly do, and dividing by the moments amplifies the rounding. The step
    gets no finer than that: a nearly exact sum of a few bfloat16 values with known weights could be taken apart.
    """
    if steps <= _MAX_NARROW_STEPS:
        return 1
    return min(int(_core_limit(plan, steps) / _core_limit(plan, _SHORT_STEPS)), MAX_REFINEMENT)


def core_sum_of(roster: Roster, spec: AdapterSpec) -> CoreSum:
    """Return how the cores of updates with this spec are summed."""
    return (MomentSum if roster.sums_moments else CoreSum)(roster, spec)


def exchange_roster(attempt: Attempt, members: Sequence[Member], min_organisations: int, bases_rank: int) -> Roster:
    """Return the roster of an exchange or a noised sum. `bases_rank` is the global rank if it gives the bases, or 0."""
    if bases_rank:
        return sketch_roster(attempt, members, bases_rank, min_organisations)
    return statistics_roster(attempt, members, min_organisations)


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
