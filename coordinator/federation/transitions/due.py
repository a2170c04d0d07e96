"""Events that follow from the state and the time alone: open, close, extend or abandon a round; stop or reopen."""

from collections.abc import Iterator
from math import inf

from raflora.coordinator.federation.events import (
    Event,
    FederationReopened,
    FederationStopped,
    MembersAwaited,
    RoundExtended,
    RoundOpened,
)
from raflora.coordinator.federation.pooling import EvaluationClosed
from raflora.coordinator.federation.ranks import cohort_of
from raflora.coordinator.federation.rounds import Assignment, Kind, OpenRound
from raflora.coordinator.federation.scores import reason_to_stop
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.federation.transitions.audits import due_audit, due_scoring
from raflora.coordinator.federation.transitions.deadlines import (
    ProgressTimes,
    first_end,
    may_resume,
    moved_deadline,
    no_progress,
)
from raflora.coordinator.federation.transitions.divergence import (
    has_divergent_site,
    rollback_after_round,
    rollback_in_round,
)
from raflora.coordinator.federation.transitions.evaluations import due_in_evaluation
from raflora.coordinator.federation.transitions.exchanges import due_in_exchange, exchange_before_round
from raflora.coordinator.federation.transitions.extension import due_extension
from raflora.coordinator.federation.transitions.invitations import missing_invited, next_in_wait
from raflora.coordinator.federation.transitions.masked_rounds import ANSWERS, abandon_attempt, after_step, needed
from raflora.coordinator.federation.transitions.planning import due_plan
from raflora.coordinator.federation.transitions.repeated_sums import next_cohort, pause_for_other_members
from raflora.coordinator.federation.transitions.upgrades import due_upgrade

_BY_OPERATOR = "the operator stopped it"


def due(state: State, now: float, full_at: float = -inf, progress_at: ProgressTimes = no_progress) -> Event | None:
    """Return the next event that is due without a request, or None.

    `full_at` is the last time that the coordinator had no space to store a submission.
    """
    if state.open is None:
        first = state.rules and (rollback_after_round(state, now) or due_audit(state, now))
        return first or _due_between_rounds(state, now)
    if state.phase is Phase.AGGREGATING:
        return None
    interruption = rollback_in_round(state, state.open, now) or pause_for_other_members(state)
    waiting = moved_deadline(state, state.open, _awaited(state, state.open), now, progress_at)
    return interruption or waiting or _due_in_round(state, state.open, now, full_at)


def awaited(state: State, opened: OpenRound) -> tuple[Assignment, ...]:
    """Return the assignments that can still complete: not done, not failed, and with a client at work."""
    return tuple(_awaited(state, opened))


def next_deadline(state: State) -> float | None:
    """Return the time on the federation's clock at which a `Tick` is needed even if no request arrives."""
    if state.invited is not None and is_waiting_for_invited(state):
        return state.invited.until
    if state.open is None:
        return state.rejoin_until if is_waiting_for_members(state) else None
    return None if state.phase is Phase.AGGREGATING else state.open.deadline_at


def is_waiting_for_members(state: State) -> bool:
    """Return whether a round could open but is waiting for clients of the previous round."""
    is_between = state.phase is Phase.WAITING_FOR_CLIENTS and not state.is_paused
    return is_between and state.rejoin_until > 0.0 and _has_enough(state) and bool(state.missing_members)


def is_waiting_for_invited(state: State) -> bool:
    """Return whether the first round could open but is waiting for sites that hold a token."""
    return bool(missing_invited(state)) and not state.is_paused and _has_enough(state)


def _awaited(state: State, opened: OpenRound) -> Iterator[Assignment]:
    pending = (a for a in opened.assignments if a.is_outstanding)
    return (a for a in pending if state.clients[a.client_id].is_active or may_resume(state, opened, a))


def _is_awaiting(state: State, opened: OpenRound) -> bool:
    return opened.tally.outstanding > 0 and any(True for _ in _awaited(state, opened))


def _due_between_rounds(state: State, now: float) -> Event | None:
    if state.phase is Phase.FINISHED:
        return FederationReopened() if _has_rounds_left(state) else due_scoring(state, now)
    # A pause holds back rounds, but not the end.
    is_held_back = state.is_paused and not (state.has_trained_all or state.trains_no_more)
    if state.phase is not Phase.WAITING_FOR_CLIENTS or is_held_back:
        return None
    rules = state.known_rules
    if state.is_evaluation_due:
        return _evaluation(state, now) if state.active_clients else EvaluationClosed(now)
    if state.round >= rules.num_rounds:
        return FederationStopped("")
    if reason := _BY_OPERATOR if state.trains_no_more else reason_to_stop(state.best, rules.stopping):
        return FederationStopped(reason)
    if not _has_enough(state):
        return None
    if _has_stalled(state, now) and state.missing_members and now < (state.rejoin_until or now + rules.rejoin_seconds):
        return None if state.rejoin_until else MembersAwaited(now + rules.rejoin_seconds)
    if missing_invited(state):
        return next_in_wait(state, now)
    if end := first_end(state, now):
        return end
    preparation = exchange_before_round(state, now) or _initial_evaluation(state, now)
    return preparation or due_upgrade(state) or due_extension(state) or due_plan(state, now) or _next_round(state, now)


def _initial_evaluation(state: State, now: float) -> RoundOpened | None:
    """Return the evaluation of round 0, if the federation keeps that round and has not trained yet."""
    is_due = state.initial is not None and state.initial.evaluated_at is None and state.known_rules.evaluate_every
    return _evaluation(state, now) if is_due and not state.round and not state.attempt else None


def _evaluation(state: State, now: float) -> RoundOpened:
    cohort = cohort_of(state.known_rules, state.active_clients)
    deadline = now + state.known_rules.round_deadline_seconds
    return RoundOpened(Kind.EVALUATE, state.round, state.attempt + 1, now, deadline, cohort)


def _next_round(state: State, now: float) -> RoundOpened:
    deadline = now + state.known_rules.round_deadline_seconds
    return RoundOpened(Kind.TRAIN, state.round + 1, state.attempt + 1, now, deadline, next_cohort(state))


def _has_enough(state: State) -> bool:
    fewest = state.known_rules.min_clients
    return len(state.clients) >= fewest and len(state.training_clients) >= fewest


def _has_stalled(state: State, now: float) -> bool:
    """Return whether the next round was delayed, which happens only for lack of clients or during a pause."""
    if not state.history or state.attempt:
        return False
    last = state.history[-1]
    ended_at = last.published_at if last.evaluated_at is None else last.evaluated_at
    return now > max(ended_at, state.head.ended_at if state.head else 0.0)


def _has_rounds_left(state: State) -> bool:
    """Return whether the rules, which may have changed since the federation finished, call for more rounds."""
    rules = state.known_rules
    is_still_stopped = bool(state.stopped_early and reason_to_stop(state.best, rules.stopping))
    return state.round < rules.num_rounds and not (is_still_stopped or state.is_stopped)


def _due_in_round(state: State, opened: OpenRound, now: float, full_at: float) -> Event | None:
    # Clients retry after a full disk. That delay is the coordinator's fault, so the round gets another full deadline.
    had_no_room = full_at > opened.deadline_at - state.known_rules.round_deadline_seconds
    if opened.kind is Kind.EVALUATE:
        return due_in_evaluation(state, opened, now, is_awaiting=_is_awaiting(state, opened), had_no_room=had_no_room)
    if opened.kind is Kind.STATISTICS:
        is_awaiting = _is_awaiting(state, opened)
        return due_in_exchange(state, opened, now, is_awaiting=is_awaiting, had_no_room=had_no_room)
    return _due_in_training(state, opened, now, had_no_room=had_no_room)


def _due_in_training(state: State, opened: OpenRound, now: float, *, had_no_room: bool) -> Event | None:
    rules = state.known_rules
    fewest = needed(rules, opened)
    have = opened.tally.done
    what = ANSWERS[opened.step]
    is_late = now >= opened.deadline_at
    is_opening = opened.step.is_unmasking
    if have >= fewest and (is_late or is_opening or not _is_awaiting(state, opened)):
        return after_step(rules, opened, now)
    if have + opened.tally.outstanding < fewest:
        if not is_late and has_divergent_site(state, opened) and _is_awaiting(state, opened):
            return None  # the slower sites have yet to show whether training has diverged for them too
        reason = f"only {have} of {fewest} {what}, and too many clients failed: {_failures(opened)}"
        return abandon_attempt(rules, opened, reason)
    # Once unmasking has begun, keep extending: a second sum over different members would leak information.
    if is_late and (is_opening or had_no_room or not opened.is_extended):
        return RoundExtended(now + rules.round_deadline_seconds)
    if is_late:
        reason = f"only {have} of {fewest} {what} after the deadline was extended once"
        return abandon_attempt(rules, opened, reason)
    return None


def _failures(opened: OpenRound) -> str:
    failed = [f"{a.client_id} ({a.failure or 'gone'})" for a in opened.assignments if a.is_failed]
    return ", ".join(failed[:3]) or "the clients were evicted"
