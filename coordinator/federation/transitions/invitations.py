"""The wait before round 1 for sites that hold a join token but have not joined."""

from dataclasses import replace

from raflora.coordinator.federation.events import InvitedAwaited
from raflora.coordinator.federation.requests import NOTHING, Decision, NoteInvited, Outcome
from raflora.coordinator.federation.state import Invited, State


def note_invited(state: State, request: NoteInvited, _now: float) -> Decision:
    """Record who holds a token. That no longer matters once the first task has been assigned."""
    known = state.invited or Invited()
    if state.has_begun or known.names == request.names:
        return NOTHING
    return Outcome.ACCEPTED, (InvitedAwaited(replace(known, names=request.names)),)


def missing_invited(state: State) -> tuple[str, ...]:
    """Return the invited sites and workers that have never joined, unless nothing waits for them any more."""
    if state.invited is None or state.invited.is_over or not state.known_rules.first_round_seconds:
        return ()
    joined = {*state.clients, *(client_id.partition(".")[0] for client_id in state.clients)}
    return tuple(name for name in state.invited.names if name not in joined)


def next_in_wait(state: State, now: float) -> InvitedAwaited | None:
    """Return the event that starts or ends the wait, or None. Call this only while `missing_invited` names somebody."""
    invited = state.invited or Invited()
    if invited.until is None:
        return InvitedAwaited(replace(invited, until=now + state.known_rules.first_round_seconds))
    return end_of_wait(state) if now >= invited.until else None


def end_of_wait(state: State) -> InvitedAwaited:
    """Return the event after which the first round opens without the missing sites."""
    return InvitedAwaited(replace(state.invited or Invited(), is_over=True))
