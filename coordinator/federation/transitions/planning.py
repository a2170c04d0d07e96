"""When the coordinator divides the passes that are left into rounds anew (common/recipe/round_plan.py).

Before round 1 it knows only the sites' sizes, so that round is as short as they allow, and measures speeds and links.
A plan is an ordinary change of `num_rounds` and `local_epochs`.
"""

from dataclasses import replace
from math import isclose

from raflora.common.recipe.round_plan import RoundPlan, Workload, duration_of, plan_rounds
from raflora.coordinator.federation.events import TrainingChanged
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.transitions.extension import planned_change
from raflora.coordinator.federation.workload import rounds_left, with_fixed_rounds, workload_of

_DRIFT = 1.5  # the factor by which the best number of rounds may differ from the planned one
_SLACK = 1.01


def due_plan(state: State, now: float) -> TrainingChanged | None:
    """Return the change to other rounds, if one is due before the next round opens."""
    if (load := workload_of(state, now)) is None:
        return None
    current = rounds_left(state)
    if fixed := with_fixed_rounds(state):
        whole = RoundPlan(max(1, round(load.work)), 1.0, f"{min(fixed)} cannot take short rounds")
        return _change_to(whole, load, state) if current.local_epochs != 1 else None
    if load.skipping(current) and not (state.training and state.training.is_below_block):
        return _change_to(plan_rounds(load), load, state)  # a small site has joined
    if _is_just_planned(state) and _SLACK * current.local_epochs >= load.least_work:
        return None  # a plan changes the number of evaluations, and thus the time left, so plans could alternate
    wanted = plan_rounds(load)
    if wanted.rounds == current.rounds and isclose(wanted.local_epochs, current.local_epochs):
        return None
    has_drifted = not 1 / _DRIFT < wanted.local_epochs / current.local_epochs < _DRIFT
    is_due = (
        _has_new_facts(state)
        or _has_new_passes(state)
        or (has_drifted and max(current.rounds, wanted.rounds) > 2)
        or not _is_feasible(current, load)
    )
    return _change_to(wanted, load, state) if is_due else None


def _is_just_planned(state: State) -> bool:
    """Return whether the latest change is a plan for the next round. An extension still needs one."""
    if not state.changes:
        return False
    last = state.changes[-1]
    return last.is_planned and last.after_round == state.round and not _has_new_passes(state)


def _has_new_passes(state: State) -> bool:
    """Return whether the latest change has given the next round other passes."""
    passes = {change.training.passes for change in state.changes[-2:]}
    return len(passes) > 1 and state.changes[-1].after_round == state.round


def _has_new_facts(state: State) -> bool:
    """Return whether the sizes or speeds have just become known, or an operator or a rollback has made a change."""
    change = state.last_intervention
    return state.round <= 1 or (change is not None and change.after_round >= state.round - 1)


def _is_feasible(plan: RoundPlan, load: Workload) -> bool:
    if plan.local_epochs < 1 and load.records_in(plan.local_epochs) < load.min_records:
        return False  # a site has left
    return _SLACK * plan.local_epochs >= load.least_work and duration_of(load, plan) <= _SLACK * load.seconds_left


def _change_to(plan: RoundPlan, load: Workload, state: State) -> TrainingChanged:
    rules = state.known_rules
    assert state.training is not None and rules.planning is not None, "there is a workload"  # noqa: S101, PT018
    number = state.round + 1
    skipping = load.skipping(plan)
    training = state.training.continued(number, like=number, num_rounds=rules.num_rounds)
    training = replace(training, local_epochs=plan.local_epochs, is_below_block=bool(skipping))
    num_rounds = state.round + plan.rounds
    passes = plan.local_epochs / rules.planning.epoch_parts
    why = f"they are not shorter because {plan.reason}" if state.round else "round 1 measures the speeds and links"
    sentence = f"the coordinator planned rounds {number} to {num_rounds}, of {passes:.2g} passes each; {why}"
    if skipping:
        sentence += f"; {len(skipping)} of {len(load.sites)} sites have so few records that they skip some rounds"
    return planned_change(state, sentence, training, num_rounds)
