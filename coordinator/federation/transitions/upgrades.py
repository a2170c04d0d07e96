"""How a stored federation goes on if it began under training rules that are gone. coordinator/migrate.py marks it."""

from dataclasses import replace

from raflora.coordinator.federation.events import Event, TrainingChanged
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.transitions.exchanges import exchange_failed
from raflora.coordinator.federation.transitions.extension import planned_change
from raflora.coordinator.federation.transitions.masked_rounds import abandon_attempt


def has_outdated_round(state: State, *, is_migrated: bool) -> bool:
    """Return whether today's rules cannot merge what is open. `is_migrated`: that of the rules after the restart."""
    if state.open_training is None and state.exchange is None:
        return False  # an evaluation follows no training rule
    training = state.open_training and state.open_training.training
    return (is_migrated and not state.known_rules.is_migrated) or bool(training and training.is_outdated)


def end_of_outdated_round(state: State, rules: Rules, now: float) -> tuple[Event, ...]:
    """Abort such a round or exchange. Its sites have had other plans, and so other weights and bounds."""
    if not has_outdated_round(state, is_migrated=rules.is_migrated):
        return ()
    reason = "it began under training rules that an upgrade has removed"
    if state.exchange is not None:
        return (exchange_failed(state, reason, now),)
    assert state.open_training is not None, "one of the two is open"  # noqa: S101
    if state.open_training.step.is_unmasking:
        reason += "; its unmasking had begun, so resume only with the same sites"
    return (abandon_attempt(state.known_rules, state.open_training, reason),)


def due_upgrade(state: State) -> TrainingChanged | None:
    """Return to the settings' learning rate, unless an operator or a rollback has chosen another. The passes stay."""
    rules = state.known_rules
    current = state.training
    if current is None or not current.is_outdated:
        return None
    given = rules.training or current
    rate = given.learning_rate if _has_planned_rate(state) else current.learning_rate
    number = state.round + 1
    training = current.continued(number, like=number, num_rounds=rules.num_rounds)
    sentence = f"an upgrade has removed a training rule, so the run goes on at a learning rate of {rate:.3g}"
    return planned_change(state, sentence, replace(training, learning_rate=rate, is_outdated=False), rules.num_rounds)


def _has_planned_rate(state: State) -> bool:
    """Return whether the coordinator has chosen the learning rate, and not an operator or a rollback."""
    before = state.known_rules.training
    is_planned = False
    for change in state.changes:
        if before is not None and change.training.learning_rate != before.learning_rate:
            is_planned = change.is_planned
        before = change.training
    return is_planned
