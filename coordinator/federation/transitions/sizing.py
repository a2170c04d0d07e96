"""How a federation with few records trains (`rounds.adapt_to_size`). docs/decisions/0046 has the reasons."""

from collections.abc import Sequence
from dataclasses import replace

from raflora.common.recipe.rules import factor_without_momentum
from raflora.common.recipe.versions import FIRST
from raflora.coordinator.federation.events import TrainingChanged
from raflora.coordinator.federation.schedule import Change, Training
from raflora.coordinator.federation.state import Planning, State
from raflora.coordinator.federation.workload import rounds_for


def sized(training: Training, planning: Planning, records: Sequence[int]) -> Training:
    """Return the settings for sites with these numbers of records."""
    if not training.passes or not 0 < sum(records) < (planning.few_records or 0):
        return training
    factor = factor_without_momentum(FIRST, records)
    passes = training.passes + round(training.passes * (factor - 1))
    return replace(training, learning_rate=factor * training.learning_rate, passes=passes, has_few_records=True)


def sizing_sentence(training: Training, records: int) -> str:
    """Describe the result of `sized`."""
    return (
        f"the sites have only {records} records, so they make {training.passes:g} passes at a learning rate of "
        f"{training.learning_rate:.3g}, with drift correction in place of server momentum (rounds.adapt_to_size)"
    )


def due_sizing(state: State) -> TrainingChanged | None:
    """Return the change for few records before round 1, or its end once the records are no longer few."""
    rules = state.known_rules
    current = state.training
    if not (rules.planning and rules.training and current):
        return None
    records = [client.profile.num_examples for client in state.enrolled_to_train]
    wanted = sized(rules.training, rules.planning, records)
    if wanted.has_few_records == current.has_few_records:
        return None
    if current.has_few_records:
        is_raised = current.learning_rate == state.changes[0].training.learning_rate  # nobody has set another since
        rate = wanted.learning_rate if is_raised else current.learning_rate
        wanted = replace(current, learning_rate=rate, has_few_records=False)
        sentence = f"the sites have {sum(records)} records, and go on with server momentum in place of drift correction"
        num_rounds = rules.num_rounds
    elif state.round or state.changes or not all(each.profile.min_round_examples for each in state.enrolled_to_train):
        return None  # an operator's choice stays, and so do the rounds among which a site has divided its budget
    else:
        sentence = sizing_sentence(wanted, sum(records))
        num_rounds = rounds_for(state, wanted.passes or 0.0)
    return TrainingChanged(Change(state.round, sentence, wanted, num_rounds, state.configured_rounds, is_planned=True))
