"""State transitions for a departing client: lost, left, evicted, revoked or withdrawn."""

from dataclasses import dataclass, replace

from raflora.coordinator.federation.head import Head, Retraining
from raflora.coordinator.federation.rounds import RoundRecord, Scoring
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.federation.state import Client, Membership, Phase, Profile, State

NO_NAME = ""  # replaces the ID of a withdrawn client in its evaluations
_SECOND_SUM = "a second secure sum of head statistics would reveal those of the removed site"


@dataclass(frozen=True)
class ClientLost:
    """The journal event for a client that has been silent for longer than its lease."""

    client_id: str
    heard_at: float  # the time of the last contact


def with_membership(
    state: State, client_id: str, membership: Membership, reason: str = "", *, heard_at: float | None = None
) -> State:
    """Record that a client was lost, returned, left or was evicted. An evicted client also leaves the open round."""
    client = state.clients[client_id]
    failure = reason if reason or membership is Membership.EVICTED else client.last_failure
    state = state.with_client(replace(client, membership=membership, last_failure=failure, heard_at=heard_at))
    if len(state.training_clients) < state.known_rules.min_clients:
        state = replace(state, rejoin_until=0.0)  # a new stall begins, so the rejoin timer is reset
    return _without_assignment(state, client_id) if membership is Membership.EVICTED else state


def without_identity(state: State, client_id: str, reason: str) -> State:
    """Record that the operator revoked a client's identity."""
    client = replace(state.clients[client_id], membership=Membership.LEFT, last_failure=reason)
    return _without_assignment(state.with_client(client), client_id)


def withdrawn(state: State, client_id: str) -> State:
    """Erase a client, except for its ID, rank, weight and privacy budget in the published adapters.

    Its evaluations are anonymized and still count toward the means of their rounds.
    """
    known = state.clients[client_id]
    profile = Profile(
        max_rank=known.rank,
        num_examples=known.profile.num_examples if known.rounds_contributed else 0,
        evaluates_only=known.profile.evaluates_only,
        privacy=known.profile.privacy if known.rounds_contributed else None,  # it still covers those updates
    )
    kept = Client(
        client_id=client_id,
        enrol_key_digest="",
        profile=profile,
        rank=known.rank,
        order=known.order,
        membership=Membership.WITHDRAWN,
        rounds_contributed=known.rounds_contributed,
    )
    history = tuple(_without_name(record, client_id) for record in state.history)
    initial = state.initial and _without_name(state.initial, client_id)
    scorings = tuple(_without_scores(each, client_id) for each in state.scorings)
    state = replace(state.with_client(kept), history=history, initial=initial, scorings=scorings)
    return _without_assignment(state, client_id)


def with_retraining(state: State, retraining: Retraining) -> State:
    """Forget the head and the initial adapter as far as they hold a removed site's data. The rollback follows."""
    head = state.head
    if head is not None and retraining.dropped_head:
        is_secure = state.known_rules.masks_updates
        failure = _SECOND_SUM * is_secure
        head = Head(exchanges=head.exchanges, is_trained=is_secure, failure=failure)
    elif head is not None and retraining.start_digest:  # as if it were late, so that it is computed again
        head = replace(head, after_round=max(1, head.after_round)).back_at(0)
    state = replace(state, head=head, retrainings=(*state.retrainings, retraining))
    if digest := retraining.start_digest:
        state = replace(state, adapter_digest=digest, initial=RoundRecord(0, 0, digest, 0.0, 0.0, 0.0, ()), best=None)
    return state


def _without_name(record: RoundRecord, client_id: str) -> RoundRecord:
    if all(name != client_id for name, _, _ in record.evaluations):
        return record
    evaluations = ((NO_NAME if name == client_id else name, rank, result) for name, rank, result in record.evaluations)
    return replace(record, evaluations=tuple(evaluations))


def _without_scores(scoring: Scoring, client_id: str) -> Scoring:
    return replace(scoring, by_site={name: values for name, values in scoring.by_site.items() if name != client_id})


def _without_assignment(state: State, client_id: str) -> State:
    """Remove the client from the open round, unless the round's inputs are already frozen."""
    if state.open is None or state.phase is Phase.AGGREGATING:
        return state
    return replace(state, open=state.open.without(client_id))


def describe_dropped_head(rules: Rules) -> str:
    """Say what replaces a head, or bases from the data, that held a removed site's data."""
    if rules.has_data_bases:
        return "the bases start at random"
    if rules.masks_updates:
        return f"the head is trained with the adapter, because {_SECOND_SUM}"
    return "the head is computed again from the other sites' statistics"
