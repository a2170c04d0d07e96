"""Enrollment and authentication of clients."""

import hashlib
import hmac

from raflora.common.errors import Evicted, IdentityConflict, InvalidRequest, TooBusy, UnknownClient
from raflora.common.reports.preprocessing import has_changed
from raflora.coordinator.federation.ranks import grant_rank, keep_rank
from raflora.coordinator.federation.requests import Join, check_join
from raflora.coordinator.federation.state import Client, Membership, State

UNDECLARED_EVAL_FACTOR = 10  # a worker that reports no evaluation size may evaluate this multiple of num_examples


def member(state: State, client_id: str, enrol_key: str) -> Client:
    """Authenticate a call and return its client. Raises UnknownClient, Evicted or IdentityConflict."""
    client = state.clients.get(client_id)
    if client is None or client.membership is Membership.LEFT:
        raise UnknownClient(f"client {client_id!r} has not joined this federation, or has left it; join first")
    if client.membership is Membership.EVICTED:
        raise Evicted(f"client {client_id!r} was evicted by the operator: {client.last_failure or 'no reason given'}")
    if client.membership is Membership.WITHDRAWN:
        raise Evicted(f"client {client_id!r} has permanently withdrawn from this federation and was removed")
    if not hmac.compare_digest(client.enrol_key_digest, _digest_of(enrol_key)):
        raise IdentityConflict(
            f"client {client_id!r}: another worker joined under this name with a different enrollment key; "
            "give every worker a unique name"
        )
    return client


def check_num_evaluated(client: Client, num_examples: int) -> None:
    """Raise InvalidRequest if an evaluation is weighted by more examples than its client declared when joining."""
    declared = client.profile.num_eval_examples
    allowed = declared or UNDECLARED_EVAL_FACTOR * client.profile.num_examples
    if num_examples > allowed:
        bound = f"it joined with {declared}" if declared else f"it declared no count, so the limit is {allowed}"
        raise InvalidRequest(f"client {client.client_id!r}: an evaluation on {num_examples} examples, but {bound}")


def enrolled(state: State, request: Join) -> Client:
    """Return the client's record after it joins, with its granted rank. An open round keeps its existing ranks.

    Raises InvalidRequest, IdentityConflict or Evicted. Raises TooBusy if the federation is full, or if a client that
    holds a task tries to switch between training and evaluating.
    """
    check_join(request)
    rules = state.known_rules
    known = state.clients.get(request.client_id)
    # A client ID is bound to its key until the client leaves. Being lost does not release the ID.
    if known is not None and known.membership is not Membership.LEFT:
        member(state, request.client_id, request.enrol_key)
    if known is None and len(state.clients) >= rules.max_clients:
        raise TooBusy(f"client {request.client_id!r}: the federation is full; {len(state.clients)} clients have joined")
    if known is not None:
        _reject_role_change(state, known, request)
    # Evaluators are not counted, so that they do not affect the rank levels that training clients get.
    order = known.order if known else sum(not c.profile.evaluates_only for c in state.clients.values())
    if known is not None and known.rank_is_set:
        grant = keep_rank(known, request.profile)
    else:
        grant = grant_rank(rules, request.client_id, request.profile, order)
    return Client(
        client_id=request.client_id,
        enrol_key_digest=_digest_of(request.enrol_key),
        profile=request.profile,
        rank=grant.rank,
        order=order,
        rank_is_set=known.rank_is_set if known else False,
        rank_reason=grant.reason,
        rounds_contributed=known.rounds_contributed if known else 0,
        last_failure=known.last_failure if known and not known.is_shut_out else "",
        gain=known.gain if known else None,
        changed_preprocessing=known is not None and _changes_preprocessing(state, known, request),
    )


def _changes_preprocessing(state: State, known: Client, request: Join) -> bool:
    """Return whether the client has contributed with other preprocessing than it reports now."""
    is_other = has_changed(known.profile.preprocessing, request.profile.preprocessing)
    task = state.open.assignment_of(known.client_id) if state.open else None
    has_contributed = known.rounds_contributed > 0 or (task is not None and task.update is not None)
    return known.changed_preprocessing or (is_other and has_contributed)


def _reject_role_change(state: State, known: Client, request: Join) -> None:
    """Reject a role change while the client holds a task, since the meaning of its num_examples would change."""
    if known.profile.evaluates_only == request.profile.evaluates_only or state.open is None:
        return
    if state.takeable_by(known.client_id) is not None:
        now, then = ("evaluates", "train") if known.profile.evaluates_only else ("trains", "evaluate")
        raise TooBusy(
            f"client {known.client_id!r} {now} and has a task in round {state.open.number}; it may join to {then} when "
            "that round is over, and will be admitted if it keeps retrying"
        )


def _digest_of(enrol_key: str) -> str:
    return hashlib.sha256(enrol_key.encode()).hexdigest()


def known_client(state: State, client_id: str) -> Client:
    """Return a client that has ever joined, regardless of its membership status. Raises UnknownClient."""
    client = state.clients.get(client_id)
    if client is None:
        names = ", ".join(sorted(state.clients)[:5]) or "none"
        raise UnknownClient(f"client {client_id!r} never joined; known: {names}")
    return client
