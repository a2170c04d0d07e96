"""The state machine's handlers for operator requests."""

from raflora.common.errors import InvalidRequest, StaleRound, WrongRank
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.events import (
    ClientRevoked,
    ClientWithdrawn,
    ExchangeFailed,
    MembershipChanged,
    PauseSet,
    RankSet,
    RoundAbandoned,
    StopSet,
)
from raflora.coordinator.federation.requests import (
    NOTHING,
    AbortRound,
    CloseRound,
    Decision,
    Evict,
    Outcome,
    Pause,
    Resume,
    Revoke,
    SetRank,
    Stop,
    Withdraw,
)
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.state import Membership, Phase, State
from raflora.coordinator.federation.transitions.divergence import recovery
from raflora.coordinator.federation.transitions.evaluations import after_answers, without_sum
from raflora.coordinator.federation.transitions.exchanges import exchange_failed
from raflora.coordinator.federation.transitions.invitations import end_of_wait, missing_invited
from raflora.coordinator.federation.transitions.masked_rounds import abandon_attempt, after_step, is_masked, needed
from raflora.coordinator.federation.transitions.members import known_client


def pause(state: State, _request: Pause, _now: float) -> Decision:
    """Pause the federation, so that no further round opens."""
    is_moot = state.is_paused or state.has_finished
    return NOTHING if is_moot else (Outcome.ACCEPTED, (PauseSet(True),))


def resume(state: State, _request: Resume, _now: float) -> Decision:
    """Resume a paused or stopped federation, or stop waiting for invited sites."""
    if state.is_paused or state.is_stopped:
        return Outcome.ACCEPTED, (*[PauseSet(False)] * state.is_paused, *[StopSet(False)] * state.is_stopped)
    return (Outcome.ACCEPTED, (end_of_wait(state),)) if missing_invited(state) else NOTHING


def stop(state: State, _request: Stop, _now: float) -> Decision:
    """End the federation after the open round, or after the latest one if none is open."""
    if state.is_stopped or state.has_finished:
        return NOTHING
    if not state.round and state.open_training is None:
        raise InvalidRequest("round 1 is not open, so there is no run to stop; `raflora pause` holds it back")
    return Outcome.ACCEPTED, (StopSet(True),)


def close_round(state: State, request: CloseRound, now: float) -> Decision:
    """Close the open round, or its current step, with the results received so far."""
    opened = _named_round(state, request.number)
    if opened.kind is Kind.EVALUATE:
        return Outcome.ACCEPTED, (after_answers(state, opened, now),)
    have = opened.tally.done
    if not have:
        raise InvalidRequest(f"round {request.number} holds no update yet, so it cannot be closed; abort it instead")
    if opened.step is not MaskedStep.WORK and have < (fewest := needed(state.known_rules, opened)):
        raise InvalidRequest(
            f"round {request.number} uses secure aggregation: unmasking needs answers from {fewest} of "
            f"{opened.roster_size} sites, but {have} have answered; abort it instead"
        )
    return Outcome.ACCEPTED, (after_step(state.known_rules, opened, now),)


def abort_round(state: State, request: AbortRound, now: float) -> Decision:
    """Abort the open round and discard its results."""
    opened = _named_round(state, request.number, may_aggregate=True)
    if opened.kind is Kind.EVALUATE:
        return Outcome.ACCEPTED, (without_sum(state, request.reason, now),)
    if opened.kind is Kind.STATISTICS:
        return Outcome.ACCEPTED, (exchange_failed(state, request.reason, now),)
    recovering = state.known_rules.recovery
    if request.has_diverged and recovering is not None and recovering.clips_updates:
        why = f"the aggregate of round {opened.number} was too large or not finite"
        return Outcome.ACCEPTED, (recovery(state, why, None, now),)
    return Outcome.ACCEPTED, (abandon_attempt(state.known_rules, opened, request.reason),)


def _named_round(state: State, number: int, *, may_aggregate: bool = False) -> OpenRound:
    """Return the open round. An exchange also answers to the number of the round that it precedes, as in the status."""
    shown = state.round + 1 if state.exchange or state.open is None else state.open.number
    if state.open is None or number not in (state.open.number, shown):
        now_open = f"round {shown}" if state.open else "none"
        raise StaleRound(f"round {number} is not open; currently open: {now_open}")
    if state.phase is Phase.AGGREGATING and not may_aggregate:
        raise StaleRound(f"round {number} is already closed and is being aggregated")
    return state.open


def evict(state: State, request: Evict, now: float) -> Decision:
    """Evict a client, which then cannot rejoin."""
    client = known_client(state, request.client_id)
    if client.membership in (Membership.EVICTED, Membership.WITHDRAWN):
        return NOTHING
    evicted = MembershipChanged(request.client_id, Membership.EVICTED, request.reason)
    return Outcome.ACCEPTED, (evicted, *_abandon_if_contributed(state, request.client_id, "was evicted", now))


def revoke(state: State, request: Revoke, now: float) -> Decision:
    """Remove a revoked client from the federation and from the open round."""
    client = known_client(state, request.client_id)
    opened = state.open
    if client.membership in (Membership.EVICTED, Membership.WITHDRAWN):
        return NOTHING
    abandoned = _abandon_if_contributed(state, request.client_id, "was revoked", now)
    is_frozen = opened is None or state.phase is Phase.AGGREGATING
    has_part = opened is not None and not is_frozen and opened.without(request.client_id) != opened
    if client.membership is Membership.LEFT and not has_part and not abandoned:
        return NOTHING
    return Outcome.ACCEPTED, (ClientRevoked(request.client_id, request.reason), *abandoned)


def withdraw(state: State, request: Withdraw, now: float) -> Decision:
    """Remove a client permanently, regardless of its membership status."""
    client = known_client(state, request.client_id)
    if client.membership is Membership.WITHDRAWN:
        return NOTHING
    abandoned = _abandon_if_contributed(state, request.client_id, "has withdrawn", now)
    return Outcome.ACCEPTED, (ClientWithdrawn(request.client_id), *abandoned)


def _abandon_if_contributed(
    state: State, client_id: str, why: str, now: float
) -> tuple[RoundAbandoned | ExchangeFailed, ...]:
    """Abandon a closed round if it contains an update from this client.

    The update must not be aggregated and the frozen input list must not change, so the round is retried. A secure
    aggregation round is aggregated anyway, because a second sum without this client would reveal its update.
    """
    opened = state.open
    if opened is None or state.phase is not Phase.AGGREGATING or is_masked(state.known_rules, opened):
        return ()
    if all(each.client_id != client_id for each in opened.contributions):
        return ()
    if opened.kind is Kind.STATISTICS:
        return (ExchangeFailed(f"{client_id} {why}", now),)  # the other clients are asked again
    return (abandon_attempt(state.known_rules, opened, f"{client_id} {why}"),)


def set_rank(state: State, request: SetRank, _now: float) -> Decision:
    """Set a client's rank, effective from the next round."""
    client = known_client(state, request.client_id)
    if state.known_rules.trains_core:
        raise WrongRank(
            f"client {request.client_id!r}: rank {request.rank}, but every site of this federation trains the same "
            f"core matrices, of rank {state.known_rules.global_rank}, which only a new federation can change"
        )
    highest = min(client.profile.max_rank, state.known_rules.global_rank)
    if not 1 <= request.rank <= highest:
        raise WrongRank(
            f"client {request.client_id!r}: rank {request.rank}, but 1 to {highest} is allowed (the client declares "
            f"{client.profile.max_rank}, the global adapter has {state.known_rules.global_rank})"
        )
    return Outcome.ACCEPTED, (RankSet(request.client_id, request.rank),)
