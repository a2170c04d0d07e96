"""What operators may decide of a federation, and what comes of it."""

from raflora.common.errors import InvalidRequest, StaleRound, WrongRank
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.federation.events import (
    ClientRevoked,
    ClientWithdrawn,
    EvaluationClosed,
    MembershipChanged,
    PauseSet,
    RankSet,
    RoundAbandoned,
)
from raflora.coordinator.federation.masked_rounds import after_step, given_up, is_masked, needed
from raflora.coordinator.federation.members import known_client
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
    Withdraw,
)
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.state import Membership, Phase, State


def pause(state: State, _request: Pause, _now: float) -> Decision:
    """No further round opens."""
    is_moot = state.is_paused or state.phase is Phase.FINISHED
    return NOTHING if is_moot else (Outcome.ACCEPTED, (PauseSet(True),))


def resume(state: State, _request: Resume, _now: float) -> Decision:
    """Goes on."""
    return (Outcome.ACCEPTED, (PauseSet(False),)) if state.is_paused else NOTHING


def close_round(state: State, request: CloseRound, now: float) -> Decision:
    """Ends the open round, or its step, with what is here."""
    opened = _named_round(state, request.number)
    if opened.kind is Kind.EVALUATE:
        return Outcome.ACCEPTED, (EvaluationClosed(now),)
    have = opened.tally.done
    if not have:
        raise InvalidRequest(f"round {opened.number} holds no update yet, so it cannot be closed; abort it instead")
    if opened.step is not MaskedStep.WORK and have < (fewest := needed(state.known_rules, opened)):
        raise InvalidRequest(
            f"round {opened.number} is masked: its sum can be opened once {fewest} of {opened.roster_size} sites have "
            f"answered, and {have} have; abort it instead"
        )
    return Outcome.ACCEPTED, (after_step(state.known_rules, opened, now),)


def abort_round(state: State, request: AbortRound, now: float) -> Decision:
    """Throws the open round's results away."""
    opened = _named_round(state, request.number, may_aggregate=True)
    if opened.kind is Kind.EVALUATE:
        return Outcome.ACCEPTED, (EvaluationClosed(now),)
    return Outcome.ACCEPTED, (given_up(state.known_rules, opened, request.reason),)


def _named_round(state: State, number: int, *, may_aggregate: bool = False) -> OpenRound:
    if state.open is None or state.open.number != number:
        now_open = f"round {state.open.number}" if state.open else "none"
        raise StaleRound(f"round {number} is not open; open is {now_open}")
    if state.phase is Phase.AGGREGATING and not may_aggregate:
        raise StaleRound(f"round {number} is closed already and is being aggregated")
    return state.open


def evict(state: State, request: Evict, _now: float) -> Decision:
    """Shuts a client out."""
    client = known_client(state, request.client_id)
    if client.membership in (Membership.EVICTED, Membership.WITHDRAWN):
        return NOTHING
    evicted = MembershipChanged(request.client_id, Membership.EVICTED, request.reason)
    return Outcome.ACCEPTED, (evicted, *_unmerged(state, request.client_id, "was evicted"))


def revoke(state: State, request: Revoke, _now: float) -> Decision:
    """Takes a client's part out of the open round."""
    client, opened = known_client(state, request.client_id), state.open
    if client.membership in (Membership.EVICTED, Membership.WITHDRAWN):
        return NOTHING
    abandoned = _unmerged(state, request.client_id, "was revoked")
    is_frozen = opened is None or state.phase is Phase.AGGREGATING
    has_part = opened is not None and not is_frozen and opened.without(request.client_id) != opened
    if client.membership is Membership.LEFT and not has_part and not abandoned:
        return NOTHING
    return Outcome.ACCEPTED, (ClientRevoked(request.client_id, request.reason), *abandoned)


def withdraw(state: State, request: Withdraw, _now: float) -> Decision:
    """Takes a client out for good, whatever it was before."""
    client = known_client(state, request.client_id)
    if client.membership is Membership.WITHDRAWN:
        return NOTHING
    return Outcome.ACCEPTED, (
        ClientWithdrawn(request.client_id),
        *_unmerged(state, request.client_id, "has withdrawn"),
    )


def _unmerged(state: State, client_id: str, why: str) -> tuple[RoundAbandoned, ...]:
    """The end of a closed round that holds an update of this client.

    It must not be merged, and the frozen list must not change: the round is opened again. A masked one is merged all
    the same: a second sum without this client would show its update.
    """
    opened = state.open
    if opened is None or state.phase is not Phase.AGGREGATING or not _contributed(opened, client_id):
        return ()
    if is_masked(state.known_rules, opened):
        return ()
    return (given_up(state.known_rules, opened, f"{client_id} {why}"),)


def _contributed(opened: OpenRound, client_id: str) -> bool:
    return any(contribution.client_id == client_id for contribution in opened.contributions)


def set_rank(state: State, request: SetRank, _now: float) -> Decision:
    """Grants a rank from the next round on."""
    client = known_client(state, request.client_id)
    if state.known_rules.trains_core:
        raise WrongRank(
            f"client {request.client_id!r}: rank {request.rank}, but every site of this federation trains the same "
            f"core, of rank {state.known_rules.global_rank}, which only a new federation can change"
        )
    highest = min(client.profile.max_rank, state.known_rules.global_rank)
    if not 1 <= request.rank <= highest:
        raise WrongRank(
            f"client {request.client_id!r}: rank {request.rank}, but 1 to {highest} is possible (the client declares "
            f"{client.profile.max_rank}, the global adapter has {state.known_rules.global_rank})"
        )
    return Outcome.ACCEPTED, (RankSet(request.client_id, request.rank),)
