"""How a federation with few records trains (`rounds.adapt_to_size`). docs/decisions/0046 has the reasons."""

from collections.abc import Sequence
from dataclasses import replace

from raflora.common.recipe.momentum import factor_without_momentum
from raflora.common.recipe.run_length import (
    USUAL_LEARNING_RATE,
    USUAL_REPEATS,
    rate_in_short_run,
    rate_limit,
    repeats_per_pass,
)
from raflora.common.recipe.versions import FOURTH
from raflora.coordinator.federation.events import TrainingChanged
from raflora.coordinator.federation.rules import Planning, Rules
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.transitions.extension import most_passes, planned_change
from raflora.coordinator.federation.workload import records_in, rounds_for


def sized(training: Training, rules: Rules, records: Sequence[int], lowest_rank: int) -> Training:
    """Return the settings for sites with these numbers of records and this lowest rank."""
    planning = rules.planning
    if not (planning and training.passes and _are_few(planning, records)):
        return training
    passes = training.passes
    if not planning.trains_until_learned:
        factor = factor_without_momentum(FOURTH, records)
        passes += round(passes * (factor - 1))
    elif training.learning_rate != USUAL_LEARNING_RATE:
        factor = 1.0  # the operator has chosen the rate
    else:
        repeats = repeats_per_pass(records, planning.epoch_parts, training.batch_size)
        usual = replace(planning, max_passes=min(USUAL_REPEATS, planning.max_passes or 0.0))
        trained_records = most_passes(usual, training, records) * repeats * sum(records)
        factor = rate_in_short_run(trained_records, lowest_rank / rules.global_rank)
    return replace(training, learning_rate=factor * training.learning_rate, passes=passes, has_few_records=True)


def sizing_sentence(given: Training, training: Training, records: int) -> str:
    """Describe the result of `sized` for the given settings."""
    change = f"has chosen a learning rate of {training.learning_rate:.3g} and rounds.passes = {training.passes:g}"
    if (training.learning_rate, training.passes) == (given.learning_rate, given.passes):
        change = "has adapted how it combines their updates"
    reason = f"the sites have only {records} records"
    return f"{reason}, so the coordinator {change}, which needs no action (rounds.adapt_to_size)"


def sized_passes(state: State, rules: Rules) -> float:
    """Return the passes that edited settings amount to, so that a higher setting never gives fewer."""
    training = rules.training
    if training and state.training and state.training.has_few_records:
        training = sized(training, rules, records_in(state), _lowest_rank(state))
    return (training and training.passes) or 0.0


def due_sizing(state: State) -> TrainingChanged | None:
    """Return the change for few records before round 1, a lower rate for a lower rank, or the rule's end."""
    rules = state.known_rules
    current = state.training
    if current is None or (state.round and not current.has_few_records):
        return None
    given = rules.training or current
    records = records_in(state)
    # A site that cannot take short rounds has a budget or a quota for the announced ones, or its own training loop.
    applies = _are_few(rules.planning, records) and all(c.profile.min_round_examples for c in state.enrolled_to_train)
    if current.has_few_records:
        return _lowered(state, current, given) if applies else _end(state, current, given.learning_rate)
    is_as_given = (current.learning_rate, current.passes) == (given.learning_rate, given.passes)
    if not (applies and is_as_given and current.passes):
        return None
    wanted = sized(current, rules, records, _lowest_rank(state))
    sentence = sizing_sentence(current, wanted, sum(records))
    return planned_change(state, sentence, wanted, rounds_for(state, wanted.passes or 0.0))


def _lowered(state: State, current: Training, given: Training) -> TrainingChanged | None:
    """Limit the raised learning rate anew, since a site of a lower rank may have joined, or a rank may have fallen."""
    rules = state.known_rules
    if not (rules.planning and rules.planning.trains_until_learned and _has_sized_rate(state)):
        return None
    rank = _lowest_rank(state)
    rate = given.learning_rate * rate_limit(rank / rules.global_rank)
    if current.learning_rate <= rate:
        return None
    sentence = f"a site trains at rank {rank}, so the coordinator has lowered the learning rate to {rate:.3g}"
    return planned_change(state, sentence, replace(current, learning_rate=rate), rules.num_rounds)


def _has_sized_rate(state: State) -> bool:
    """Return whether this module has chosen the learning rate, and not an operator or a rollback."""
    before = state.known_rules.training
    is_sized = False
    for change in state.changes:
        if before is not None and change.training.learning_rate != before.learning_rate:
            is_sized = change.is_planned
        before = change.training
    return is_sized


def _end(state: State, current: Training, given_rate: float) -> TrainingChanged:
    """Return to the settings' learning rate, unless an operator or a rollback has chosen another."""
    rate = given_rate if _has_sized_rate(state) else current.learning_rate
    number = state.round + 1
    num_rounds = state.known_rules.num_rounds
    training = current.continued(number, like=number, num_rounds=num_rounds)
    sentence = "the rule for few records no longer applies, so training goes on with the usual settings"
    return planned_change(state, sentence, replace(training, learning_rate=rate, has_few_records=False), num_rounds)


def _lowest_rank(state: State) -> int:
    return min((client.rank for client in state.enrolled_to_train), default=state.known_rules.global_rank)


def _are_few(planning: Planning | None, records: Sequence[int]) -> bool:
    """Return whether the records are few, and at several sites, since a single one has no drift."""
    return planning is not None and len(records) > 1 and 0 < sum(records) < (planning.few_records or 0)
