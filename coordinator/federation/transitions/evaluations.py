"""The end of an evaluation, and the steps of its secure sum.

The sum is tried once. Whatever happens in it, the evaluation closes at a deadline at the latest and training goes on.
"""

from raflora.common.reports.sums import LEAKAGE
from raflora.common.secure_aggregation.roster import MaskedStep, threshold_of
from raflora.coordinator.federation.events import Event, RoundExtended
from raflora.coordinator.federation.pooling import EvaluationClosed
from raflora.coordinator.federation.requests import Decision, Outcome, PublishSums
from raflora.coordinator.federation.rounds import Kind, OpenRound, SecureSum
from raflora.coordinator.federation.state import State
from raflora.coordinator.federation.transitions.masked_rounds import after_step


def due_in_evaluation(
    state: State, opened: OpenRound, now: float, *, is_awaiting: bool, had_no_room: bool
) -> Event | None:
    """Return the next event of the open evaluation, or None. `is_awaiting`: an active client has yet to answer."""
    tally = opened.tally
    fewest = threshold_of(opened.roster_size)
    if opened.quantity == LEAKAGE and opened.step is MaskedStep.WORK:
        is_awaiting = tally.outstanding > 0  # sites start their workers for it
    if opened.step is not MaskedStep.WORK and tally.done < fewest:
        is_awaiting = tally.done + tally.outstanding >= fewest  # the sum depends on the lost clients too
    if not is_awaiting or (opened.step is MaskedStep.OPEN and tally.done >= fewest):
        return after_answers(state, opened, now)
    if now < opened.deadline_at:
        return None
    extended = RoundExtended(now + state.known_rules.round_deadline_seconds)
    return extended if had_no_room else after_answers(state, opened, now)


def after_answers(state: State, opened: OpenRound, now: float) -> Event:
    """Return the event that follows the evaluation's current step, with the answers so far."""
    rules = state.known_rules
    members = opened.roster_size
    have = opened.tally.done
    if members < rules.min_organisations or not members:
        return without_sum(
            state, f"only {members} of the {rules.min_organisations} organizations that it needs took part", now
        )
    if opened.step is not MaskedStep.WORK and have < threshold_of(members):
        return without_sum(state, f"only {have} of the {threshold_of(members)} sites that it needs completed it", now)
    return after_step(rules, opened, now)


def without_sum(state: State, reason: str, now: float) -> EvaluationClosed:
    """Close the evaluation with only the results that came in the clear. `reason` is about the secure sum, if any."""
    has_sum = state.open is not None and state.open.roster_size > 0
    return EvaluationClosed.of(state, now, SecureSum(f"there is no secure sum: {reason}") if has_sum else None)


def publish_sums(state: State, request: PublishSums, now: float) -> Decision:
    """Close the evaluation with what its secure sum has given."""
    if state.open_as(Kind.EVALUATE, request.number, request.attempt) is None:
        return Outcome.STALE, ()
    return Outcome.ACCEPTED, (EvaluationClosed.of(state, now, request.secure, request.totals),)
