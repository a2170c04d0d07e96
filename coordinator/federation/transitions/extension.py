"""When a run makes more passes because its validation loss is still falling (`rounds.max_passes`).

The decision comes after two thirds of the passes, while the learning rate is still high. At the end, its decay lowers
the loss even if further passes would not. docs/decisions/0045 has the reasons.
"""

from dataclasses import dataclass, replace
from itertools import accumulate

from raflora.common.telemetry.metric_names import LOSS
from raflora.coordinator.federation.events import TrainingChanged
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.schedule import Change, Training
from raflora.coordinator.federation.scores import are_comparable, counted_value
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.workload import rounds_for, work_in

CLEAR_FALL = 0.05  # of the loss, during a third of the passes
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
    if current.passes >= planning.max_passes or state.history[-1].evaluated_at is None or not _may_extend(state):
        return None
    *earlier, latest = _evaluations(state, current.passes * planning.epoch_parts) or [None]
    if latest is None or latest.record.number != state.round or not earlier:
        return None
    if not earlier[-1].progress < 2 / 3 - _TOLERANCE <= latest.progress:
        return None  # each further look would be another chance for noise to decide
    before = min(earlier, key=lambda each: abs(latest.progress - 1 / 3 - each.progress))
    if not are_comparable(before.record, latest.record, is_central=state.known_rules.stopping.is_central):
        return None
    if before.loss - latest.loss < max(_MIN_FALL, CLEAR_FALL * before.loss):
        return None
    passes = min(planning.max_passes, 2 * current.passes)
    num_rounds = rounds_for(state, passes)
    sentence = (
        f"the validation loss fell from {before.loss:.3g} in round {before.record.number} to {latest.loss:.3g}, so the "
        f"run makes {passes:g} passes in place of {current.passes:g} (rounds.max_passes)"
    )
    training = replace(_on_longer_schedule(current, state.round + 1, num_rounds), passes=passes)
    return TrainingChanged(
        Change(state.round, sentence, training, num_rounds, state.configured_rounds, is_planned=True)
    )


def _may_extend(state: State) -> bool:
    """Return whether nothing else has settled the length of the run."""
    first = state.known_rules.training
    settings = [first, *(change.training for change in state.changes)]
    chosen_passes = (
        before is not None and before.passes != change.training.passes and not change.is_planned
        for before, change in zip(settings, state.changes, strict=False)
    )
    # A site that cannot take short rounds has a budget or a quota for the announced ones, or its own training loop.
    are_free = all(client.profile.min_round_examples for client in state.enrolled_to_train)
    has_few_records = state.training is not None and state.training.has_few_records
    return are_free and not (any(chosen_passes) or state.finish_at or has_few_records)


def _evaluations(state: State, work: float) -> list[_Evaluated]:
    records = state.kept_history
    rule = replace(state.known_rules.stopping, metric=LOSS)
    done = accumulate(map(work_in, records))
    found = (_Evaluated(each, own / work, counted_value(each, rule)) for each, own in zip(records, done, strict=True))
    return [each for each in found if each.loss >= 0]  # a round without a loss has NaN


def _on_longer_schedule(training: Training, number: int, num_rounds: int) -> Training:
    """Return the settings at the learning rate that this round would have if the run had always been so long."""
    return replace(training, first_round=1, start_fraction=1.0).continued(number, like=number, num_rounds=num_rounds)
