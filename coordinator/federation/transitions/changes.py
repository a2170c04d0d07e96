"""Decisions that change a running federation: new training settings, new rules, and rollbacks.

Round numbers never repeat. A rollback makes an earlier adapter the global one and marks the rounds after it as
discarded, so the workers' result caches, secure aggregation records and privacy ledgers need not know about it.
"""

from collections.abc import Iterable
from dataclasses import replace

from raflora.common.errors import InvalidRequest
from raflora.common.modes import Protection
from raflora.common.text.durations import parse_duration
from raflora.coordinator.federation.events import (
    EndSet,
    FederationReopened,
    RolledBack,
    RulesChanged,
    StopSet,
    TrainingChanged,
)
from raflora.coordinator.federation.head import Head, Retraining
from raflora.coordinator.federation.provenance import may_return_to, updates_in
from raflora.coordinator.federation.requests import (
    NOTHING,
    ChangeRules,
    ChangeTraining,
    Decision,
    Outcome,
    Retrain,
    RollBack,
)
from raflora.coordinator.federation.rounds import Kind, RoundRecord
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.schedule import LENGTH_SETTINGS, Change, Training
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.transitions.extension import extended_fraction
from raflora.coordinator.federation.transitions.upgrades import end_of_outdated_round
from raflora.coordinator.federation.workload import rounds_for


def next_round(state: State) -> int:
    """Return the first round whose settings are not fixed yet."""
    return state.round + 1 + (state.open_training is not None)


def change_training(state: State, request: ChangeTraining, now: float) -> Decision:
    """Change the training settings or the number of rounds. An open round keeps the settings that it opened with."""
    current = state.training or request.initial
    before = state.known_rules.num_rounds
    num_rounds = rounds_for(state, request.passes) if request.passes else request.num_rounds or before
    number = next_round(state)
    continued = current.until(number, before=before, num_rounds=num_rounds)
    sets_rounds = request.passes or request.num_rounds or request.settings.keys() & LENGTH_SETTINGS
    training = replace(_with_passes(continued, request.passes) if sets_rounds else continued, **request.settings)
    if "learning_rate" in request.settings:
        training = replace(training, start_fraction=1.0)
    ends = (_end_in(parse_duration(request.finish_in), now),) if request.finish_in else ()
    goes_on = _without_stop(state) if request.passes or request.num_rounds else ()
    if (training, num_rounds) == (continued, before):
        if not (ends or goes_on):
            return NOTHING
        training = current
    named = [f"training.{name} = {value}" for name, value in request.settings.items()]
    named += [f"rounds.num_rounds = {num_rounds}"] * bool(request.num_rounds)
    named += [f"rounds.passes = {request.passes:g}"] * bool(request.passes)
    named += [f"rounds.finish_in = {request.finish_in}"] * bool(ends)
    sentence = f"from round {number} on: {', '.join(named)}"
    change = Change(state.round, sentence, training, num_rounds, state.configured_rounds)
    has_rounds = num_rounds > state.round and (goes_on or not state.is_stopped)
    reopens = (FederationReopened(),) if ends and state.phase is Phase.FINISHED and has_rounds else ()
    return Outcome.ACCEPTED, (TrainingChanged(change), *goes_on, *reopens, *ends)


def change_rules(state: State, request: ChangeRules, now: float) -> Decision:
    """Apply the rules that the coordinator was restarted with. An unedited number of rounds overrides no change."""
    rules = request.rules
    before = state.known_rules.num_rounds
    passes = _passes_in(rules)
    is_edited = rules.num_rounds != state.configured_rounds or passes != _passes_in(state.known_rules)
    if not is_edited:
        rules = replace(rules, num_rounds=before)
    events = end_of_outdated_round(state, rules, now)
    events += (RulesChanged(rules),) if rules != state.rules else ()
    events += _without_stop(state) if is_edited else ()
    if state.finish_at is not None and rules.finish_in_seconds != state.known_rules.finish_in_seconds:
        events += (_end_in(rules.finish_in_seconds, now),)
    current = state.training or rules.training
    if is_edited and current is not None and (state.changes or rules.continues_schedule or passes):
        number = next_round(state)
        setting = f"rounds.passes = {passes:g}" if passes else f"rounds.num_rounds = {rules.num_rounds}"
        num_rounds = rounds_for(replace(state, rules=rules), passes) if passes else rules.num_rounds
        training = _with_passes(current.until(number, before=before, num_rounds=num_rounds), passes)
        change = Change(state.round, f"from round {number} on: {setting}", training, num_rounds, rules.num_rounds)
        return Outcome.ACCEPTED, (*events, TrainingChanged(change))
    return (Outcome.ACCEPTED, events) if events else NOTHING


def _without_stop(state: State) -> tuple[StopSet, ...]:
    """Take back a stop, because the operator has asked for rounds since."""
    return (StopSet(False),) * state.is_stopped


def _passes_in(rules: Rules) -> float:
    return rules.training.passes or 0.0 if rules.training else 0.0


def _with_passes(training: Training, passes: float) -> Training:
    """Return the settings with these passes. With 0, the rounds are fixed, at the length that the settings give."""
    if passes:
        return replace(training, passes=passes, local_steps=0)
    return replace(training, passes=0.0, local_epochs=1.0) if training.passes else training


def _end_in(seconds: float, now: float) -> EndSet:
    return EndSet(now + seconds if seconds else 0.0)


def roll_back(state: State, request: RollBack, now: float) -> Decision:
    """Go on from an earlier adapter, at the point of the schedule that followed it. The caller keeps its blob."""
    if request.number == state.adapter_round:
        return NOTHING
    if (target := state.record_of(request.number)) is None:
        raise InvalidRequest(f"round {request.number} has no adapter; the latest published round is {state.round}")
    if not may_return_to(state, request.number):
        raise InvalidRequest(f"the adapter of round {request.number} may hold data of a site that has been removed")
    if state.exchange is not None:
        raise InvalidRequest("head statistics are being exchanged; roll back once the next round has opened")
    change = rollback_to(state, request.number, _training_after(state, target, request.initial))
    event = RolledBack(replace(change, sentence=f"the operator {change.sentence}"), now, kept=request.kept)
    return Outcome.ACCEPTED, (paused_if_unmasking(state, event),)


def retrain(state: State, request: Retrain, now: float) -> Decision:
    """Go on from the latest adapter and head that never held these clients' data, or else from the start."""
    names = set(request.clients)
    head = state.head or Head()
    opened = state.open
    if state.exchange is not None:
        raise InvalidRequest("head statistics are being exchanged; try again once the next round has opened")

    def is_clean(number: int) -> bool:
        return names.isdisjoint({*updates_in(state, number), *state.statistics_in(number)})

    drops_head = not names.isdisjoint(head.counted)
    is_in_open_sum = opened is not None and any(each.client_id in names for each in opened.contributions)
    has_updates = (r.number for r in state.history if any(each.client_id in names for each in r.contributions))
    is_reachable = any(may_return_to(state, number) for number in has_updates)
    if is_clean(state.adapter_round) and not (drops_head or is_in_open_sum or is_reachable):
        return NOTHING
    candidates = sorted(state.lineage_of(state.adapter_round).intersection(request.kept), reverse=True)
    number = next(filter(is_clean, candidates), 0)
    if state.known_rules.protection is Protection.PRIVATE and (drops_head or not number):
        raise InvalidRequest(
            "a private federation cannot start again, because its sites have spent their privacy budgets; remove the "
            "site without --retrain, which leaves its noised sums in the adapter, or start a new federation"
        )
    start_digest = request.start_digest
    if state.known_rules.has_data_bases and head.counted and not (number or drops_head):
        if state.initial is None:  # the bases do not hold these clients' data, but they are no longer stored
            drops_head = True
        else:
            start_digest = state.initial.adapter_digest
    target = state.record_of(number) or RoundRecord(0, 0, "", 0.0, 0.0, 0.0, ())
    change = rollback_to(state, number, _training_after(state, target, request.initial))
    change = replace(change, sentence=f"to go on without a removed site, the operator {change.sentence}")
    retraining = Retraining(state.round, number, "" if number else start_digest, head.since if drops_head else {})
    event = RolledBack(change, now, kept=tuple(each for each in candidates if each <= number), retraining=retraining)
    return Outcome.ACCEPTED, (*_without_stop(state), paused_if_unmasking(state, event))


def _training_after(state: State, target: RoundRecord, initial: Training) -> Training:
    """Return the current settings at the rate that followed `target`, or at a rate that has been chosen since."""
    current = state.training or initial
    then = target.training or initial
    planned = then.fraction(target.number + 1, target.num_rounds or state.configured_rounds)
    fraction = extended_fraction(state, target.number) or planned
    if current.learning_rate != then.learning_rate:
        for change in reversed(state.changes):  # back to the change that chose the current rate
            if change.training.learning_rate != current.learning_rate:
                break
            fraction = change.training.start_fraction
    return replace(current, first_round=state.round + 1, start_fraction=fraction)


def paused_if_unmasking(state: State, event: RolledBack) -> RolledBack:
    """Make a rollback pause the federation if it ends a round whose unmasking has begun, as `abandon_attempt` does."""
    if state.open is None or not state.open.step.is_unmasking or state.open.kind is Kind.EVALUATE:
        return event
    advice = (
        "a second sum may reveal the removed site's update" if event.retraining else "resume only with the same sites"
    )
    sentence = f"{event.change.sentence}; unmasking of round {state.open.number} had begun, so {advice}"
    return replace(event, change=replace(event.change, sentence=sentence), is_pausing=True)


def rollback_to(state: State, number: int, training: Training) -> Change:
    """Return the change that returns to a round's adapter.

    A round is added for each discarded one and removed for each restored one, unless a site has a privacy budget, which
    has paid for those rounds.
    """
    kept = state.lineage_of(number)
    had = state.lineage_of(state.adapter_round)
    is_private = any(client.profile.privacy is not None for client in state.enrolled_to_train)
    added = 0 if is_private else len(had) - len(kept)
    discarded = f", discarding {_rounds(had - kept)}" if had - kept else ""
    target = f"the adapter of round {number}" if number else "the initial adapter"
    sentence = f"returned to {target}{discarded}"
    before = state.known_rules.num_rounds
    num_rounds = max(before + added, min(before, state.round))
    return Change(state.round, sentence, training, num_rounds, state.configured_rounds, number)


def _rounds(numbers: Iterable[int]) -> str:
    first, *others = sorted(numbers)
    return f"rounds {first} to {others[-1]}" if others else f"round {first}"
