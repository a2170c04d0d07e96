"""The steps of a round whose updates are masked: when one is over, what follows, and what clients answer.

The coordinator learns the sum alone, so a round should not be summed twice with other members: once a list was told, it
is asked for until it can be opened. docs/protocol.md has the exchange.
"""

from raflora.common.errors import UnknownTask, UpdateConflict
from raflora.common.secure_aggregation.roster import MaskedStep, threshold_of
from raflora.coordinator.federation.events import RoundAbandoned, RoundClosed, StepAnswered, StepOpened
from raflora.coordinator.federation.requests import NOTHING, AnswerStep, Decision, Outcome
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.state import Phase, Rules, State, check_lease_was_given

_NEXT = {MaskedStep.WORK: MaskedStep.SHARE, MaskedStep.SHARE: MaskedStep.MASK, MaskedStep.MASK: MaskedStep.OPEN}
ANSWERS = {  # for people
    MaskedStep.WORK: "updates",
    MaskedStep.SHARE: "sites that share their secrets",
    MaskedStep.MASK: "masked updates",
    MaskedStep.OPEN: "answers that open the sum",
}


def is_masked(rules: Rules, opened: OpenRound) -> bool:
    """Whether a round goes through the steps."""
    return rules.masks_updates and opened.kind is Kind.TRAIN


def needed(rules: Rules, opened: OpenRound) -> int:
    """How many clients must do what the round asks now."""
    if opened.step is MaskedStep.WORK:
        return rules.quorum_of(len(opened.assignments))
    return threshold_of(opened.roster_size)


def after_step(rules: Rules, opened: OpenRound, now: float) -> RoundClosed | StepOpened:
    """What follows when enough have answered: the next step, or the end with a frozen list."""
    if is_masked(rules, opened) and opened.step in _NEXT:
        return StepOpened(_NEXT[opened.step], now + rules.round_deadline_seconds)
    return RoundClosed(opened.contributions, now)


def given_up(rules: Rules, opened: OpenRound, reason: str) -> RoundAbandoned:
    """The end of an attempt without an adapter; the federation pauses itself after too many.

    At once if a list was told: a second sum with other members would show who is in one of them alone, so an operator
    has to want it.
    """
    is_pausing = opened.attempt % rules.max_attempts == 0 or opened.step is MaskedStep.OPEN
    return RoundAbandoned(reason, is_pausing)


def answer_step(state: State, request: AnswerStep, _now: float) -> Decision:
    """Takes a client's answer to a step. Raises UnknownTask, UpdateConflict for a second, different answer."""
    opened, whose = state.open, f"client {request.client_id!r}, round {request.number}"
    if not state.known_rules.masks_updates:
        raise UnknownTask(f"{whose}: no such task, for this federation does not mask updates")
    # The evaluation of a round has its number, too, and a repeated answer may come as late as that.
    asked = (Kind.TRAIN, request.number, request.attempt)
    if opened is None or (opened.kind, opened.number, opened.attempt) != asked:
        return Outcome.STALE, ()
    assignment = opened.assignment_of(request.client_id)
    if assignment is None:
        raise UnknownTask(f"{whose}: it has no task in this round")
    if known := assignment.answer_to(request.step):
        if known == request.digest:
            return NOTHING
        raise UpdateConflict(
            f"{whose}: another answer than {known[:12]}, which was accepted before; the first one stays"
        )
    if state.phase is Phase.AGGREGATING or assignment.step is not request.step or assignment.is_failed:
        return Outcome.ROUND_CLOSED, ()
    check_lease_was_given(assignment, request.lease_token, whose, newest=state.last_lease_token)
    if request.lease_token != assignment.lease_token:
        return Outcome.SUPERSEDED, ()
    return Outcome.ACCEPTED, (StepAnswered(request.client_id, request.step, request.digest),)
