"""When a run makes more passes because it still has something to learn (`rounds.max_passes`)."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from raflora.common.recipe.chat import grown_passes, passes_within
from raflora.common.recipe.round_plan import repeats_per_pass
from raflora.coordinator.federation.events import TrainingChanged
from raflora.coordinator.federation.learning import improvement_in
from raflora.coordinator.federation.rules import Planning
from raflora.coordinator.federation.schedule import Change, Training
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.workload import records_in, rounds_for, with_fixed_rounds


def due_extension(state: State) -> TrainingChanged | None:
    """Return the change to more passes, if the latest evaluation calls for it."""
    planning = state.known_rules.planning
    current = state.training
    if not (planning and planning.max_passes and current and current.passes and state.history):
        return None
    if state.history[-1].evaluated_at is None:
        return None
    is_set_by_operator = any(not change.is_planned for change in _changes_of_passes(state))
    if is_set_by_operator or state.finish_at or with_fixed_rounds(state):
        return None
    grown = grown_passes(current.passes, cools_down=planning.trains_until_learned)
    passes = min(most_passes(planning, current, records_in(state)), grown)
    if passes <= current.passes or (found := improvement_in(state)) is None or found.round != state.round:
        return None
    num_rounds = rounds_for(state, passes)
    sentence = (
        f"{found.sentence}, so the run makes {passes:g} passes in place of {current.passes:g} (rounds.max_passes)"
    )
    training = replace(current.in_longer_run(state.round + 1, num_rounds), passes=passes)
    return planned_change(state, sentence, training, num_rounds)


def planned_change(state: State, sentence: str, training: Training, num_rounds: int) -> TrainingChanged:
    """Return the event for a change that the coordinator has derived from the passes."""
    change = Change(state.round, sentence, training, num_rounds, state.configured_rounds, is_planned=True)
    return TrainingChanged(change)


def most_passes(planning: Planning, training: Training, records: Sequence[int]) -> float:
    """Return the passes up to which a run of sites with so many records grows by itself."""
    limit = planning.max_passes or 0.0
    if planning.trains_until_learned:
        repeats = repeats_per_pass(records, planning.epoch_parts, training.batch_size)
        limit = passes_within(limit, repeats_per_pass=repeats, epoch_parts=planning.epoch_parts)
    return max(training.passes or 0.0, limit)


def extended_fraction(state: State, after_round: int) -> float | None:
    """Return the learning rate's fraction after this round if the run has been extended since, and otherwise None."""
    for change in reversed(list(_changes_of_passes(state))):
        is_longer_run = change.is_planned or change.training.decay == "cooldown"
        if is_longer_run and change.after_round >= max(1, after_round):  # before round 1, no run is extended
            return change.training.in_longer_run(after_round + 1, change.num_rounds).start_fraction
    return None


def _changes_of_passes(state: State) -> Iterator[Change]:
    before = state.known_rules.training
    for change in state.changes:
        if before is not None and before.passes != change.training.passes:
            yield change
        before = change.training
