"""The steps of a secure aggregation round: when a step is complete, what follows it, and how answers are accepted.

The coordinator must learn only one sum, so a round should not be summed twice over different members. Once the list of
received updates has been announced, the round waits until that sum can be unmasked. docs/reference/protocol.md
describes the exchange.
"""

from raflora.common.errors import UnknownTask, UpdateConflict
from raflora.common.secure_aggregation.roster import MaskedStep, threshold_of
from raflora.coordinator.federation.events import RoundAbandoned, RoundClosed, StepAnswered, StepOpened
from raflora.coordinator.federation.requests import NOTHING, AnswerStep, Decision, Outcome
from raflora.coordinator.federation.rounds import Kind, OpenRound, kind_of_upload
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.state import Phase, State, check_lease_was_issued

_NEXT = {
    MaskedStep.WORK: MaskedStep.SHARE,
    MaskedStep.SHARE: MaskedStep.MASK,
    MaskedStep.MASK: MaskedStep.OPEN,
    MaskedStep.CONFIRM: MaskedStep.OPEN,
}
ANSWERS = {  # what each step collects, as shown in status messages
    MaskedStep.WORK: "updates",
    MaskedStep.SHARE: "sets of secret shares",
    MaskedStep.MASK: "masked updates",
    MaskedStep.CONFIRM: "signatures of the list of updates",
    MaskedStep.OPEN: "unmasking responses",
}


def is_masked(rules: Rules, opened: OpenRound) -> bool:
    """Return whether the round uses secure aggregation."""
    return rules.masks_updates and (rules.sums_reports or opened.kind is not Kind.EVALUATE)


def needed(rules: Rules, opened: OpenRound) -> int:
    """Return the number of clients that must complete the round's current step."""
    if opened.step is MaskedStep.WORK:
        return rules.quorum_of(len(opened.assignments))
    return threshold_of(opened.roster_size)


def after_step(rules: Rules, opened: OpenRound, now: float) -> RoundClosed | StepOpened:
    """Return the event that follows a completed step: the next step opens, or the round closes with frozen inputs."""
    if is_masked(rules, opened) and opened.step in _NEXT:
        confirms = opened.step is MaskedStep.MASK and opened.is_confirmed
        return StepOpened(MaskedStep.CONFIRM if confirms else _NEXT[opened.step], now + rules.round_deadline_seconds)
    return RoundClosed(opened.contributions, now)


def abandon_attempt(rules: Rules, opened: OpenRound, reason: str) -> RoundAbandoned:
    """Return the event that abandons an attempt. The federation pauses after too many attempts.

    It pauses immediately if unmasking has begun. A second sum over different members would reveal the update of a
    client that is in only one of the sums, so an operator must decide whether to retry.
    """
    is_pausing = opened.attempt % rules.max_attempts == 0 or opened.step.is_unmasking
    return RoundAbandoned(reason, is_pausing)


def answer_step(state: State, request: AnswerStep, _now: float) -> Decision:
    """Accept a client's answer to a step. Raises UnknownTask, or UpdateConflict for a second, different answer."""
    whose = f"client {request.client_id!r}, round {request.number}"
    if not state.known_rules.masks_updates:
        raise UnknownTask(f"{whose}: no such task, because this federation does not use secure aggregation")
    # Compare the kind too: a round's evaluation has the same number, and a retried answer can arrive that late.
    kind = Kind.EVALUATE if request.of_evaluation else kind_of_upload(request.number)
    if (opened := state.open_as(kind, request.number, request.attempt)) is None:
        return Outcome.STALE, ()
    assignment = opened.assignment_of(request.client_id)
    if assignment is None:
        raise UnknownTask(f"{whose}: the client has no task in this round")
    if known := assignment.answer_to(request.step):
        if known == request.digest:
            return NOTHING
        raise UpdateConflict(
            f"{whose}: this answer differs from {known[:12]}, which was already accepted; the first one is kept"
        )
    if state.phase is Phase.AGGREGATING or assignment.step is not request.step or assignment.is_failed:
        return Outcome.ROUND_CLOSED, ()
    check_lease_was_issued(assignment, request.lease_token, whose, newest=state.last_lease_token)
    if request.lease_token != assignment.lease_token:
        return Outcome.SUPERSEDED, ()
    return Outcome.ACCEPTED, (StepAnswered(request.client_id, request.step, request.digest, request.confirms),)
