"""When a run makes more passes because its validation loss is still falling (`rounds.max_passes`).

The decision comes after two thirds of the passes, while the learning rate is still high. At the end, its decay lowers
the loss even if further passes would not. docs/decisions/0045 has the reasons.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import accumulate

from raflora.common.telemetry.metric_names import LOSS
from raflora.coordinator.federation.events import TrainingChanged
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.schedule import Change, Training
from raflora.coordinator.federation.scores import are_comparable, counted_value
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.workload import rounds_for, with_fixed_rounds, work_in

_CLEAR_FALL = 0.05  # of the loss, during a third of the passes
_MIN_FALL = 0.01  # a loss near zero keeps falling by large fractions
_TOLERANCE = 1e-6


@dataclass(frozen=True)
class _Evaluated:
    """A round with a validation loss."""

    record: RoundRecord
    progress: float  # the share of the passes that is complete
    loss: float


def due_extension(state: State) -> TrainingChanged | None:
    """Return the change to twice the passes, or to their limit, if the latest evaluation calls for it."""
    planning = state.known_rules.planning
    current = state.training
    if not (planning and planning.max_passes and current and current.passes and state.history):
        return None
    if current.passes >= planning.max_passes or state.history[-1].evaluated_at is None:
        return None
    is_set_by_operator = any(not change.is_planned for change in _changes_of_passes(state))
    if is_set_by_operator or state.finish_at or current.has_few_records or with_fixed_rounds(state):
        return None
    compared = _compared(state, current.passes * planning.epoch_parts)
    if compared is None:
        return None
    before, latest = compared
    if before.loss - latest.loss < max(_MIN_FALL, _CLEAR_FALL * before.loss):
        return None
    passes = min(planning.max_passes, 2 * current.passes)
    num_rounds = rounds_for(state, passes)
    sentence = (
        f"the validation loss fell from {before.loss:.3g} in round {before.record.number} to {latest.loss:.3g}, so the "
        f"run makes {passes:g} passes in place of {current.passes:g} (rounds.max_passes)"
    )
    number = state.round + 1
    fraction = _fraction_in_longer_run(current, number, num_rounds)
    training = replace(current, passes=passes, first_round=number, start_fraction=fraction)
    change = Change(state.round, sentence, training, num_rounds, state.configured_rounds, is_planned=True)
    return TrainingChanged(change)


def extended_fraction(state: State, after_round: int) -> float | None:
    """Return the learning rate's fraction after this round if the run has been extended since, and otherwise None."""
    for change in reversed(list(_changes_of_passes(state))):
        if change.is_planned and change.after_round >= max(1, after_round):  # before round 1, it is sizing.py's
            return _fraction_in_longer_run(change.training, after_round + 1, change.num_rounds)
    return None


def _changes_of_passes(state: State) -> Iterator[Change]:
    before = state.known_rules.training
    for change in state.changes:
        if before is not None and before.passes != change.training.passes:
            yield change
        before = change.training


def _compared(state: State, work: float) -> tuple[_Evaluated, _Evaluated] | None:
    """Return an evaluation of about a third of the passes ago and the latest one, if that decides.

    Only the first one from two thirds on that can be compared does, since noise would get a chance at each.
    """
    rule = replace(state.known_rules.stopping, metric=LOSS)
    records = state.kept_history
    done = accumulate(map(work_in, records))
    every = (_Evaluated(each, own / work, counted_value(each, rule)) for each, own in zip(records, done, strict=True))
    evaluated = [each for each in every if each.loss >= 0]  # a round without a loss has NaN
    for latest in (each for each in evaluated if each.progress >= 2 / 3 - _TOLERANCE):
        earlier = [
            each
            for each in evaluated
            if 1 / 6 <= latest.progress - each.progress <= 1 / 2
            and are_comparable(each.record, latest.record, is_central=rule.is_central)
        ]
        if earlier:
            before = min(earlier, key=lambda each: abs(latest.progress - each.progress - 1 / 3))
            return (before, latest) if latest.record.number == state.round else None
    return None


def _fraction_in_longer_run(training: Training, number: int, num_rounds: int) -> float:
    """Return the learning rate's fraction in this round if the run had always had so many."""
    return replace(training, first_round=1, start_fraction=1.0).fraction(number, num_rounds)
