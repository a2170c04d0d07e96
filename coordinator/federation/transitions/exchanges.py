"""Exchanges of head statistics: when one opens, who is asked, and when it ends.

An exchange is an open round of kind STATISTICS between two training rounds. Its round number is 0, and its attempt
counts the exchanges. Whatever happens in it, it ends at a deadline at the latest and never pauses the federation.
After a rollback, an exchange without clients computes the head of the existing sum for the restored adapter.

A private head is different: it takes one exchange for each of its sums, all before round 1. It cannot be trained
instead, so a failed exchange is repeated, and the federation pauses like after a round's failed attempts.
"""

from collections.abc import Iterable

from raflora.common.secure_aggregation.roster import MaskedStep, largest_roster, threshold_of
from raflora.coordinator.federation.events import (
    Event,
    ExchangeFailed,
    HeadComputed,
    RoundClosed,
    RoundExtended,
    RoundOpened,
)
from raflora.coordinator.federation.head import Asked, Head
from raflora.coordinator.federation.requests import Decision, Outcome, PublishHead
from raflora.coordinator.federation.rounds import EXCHANGE, Kind, OpenRound
from raflora.coordinator.federation.state import Client, Phase, State
from raflora.coordinator.federation.transitions.masked_rounds import after_step

MAX_TIMES_ASKED = 3  # per client
MAX_IN_A_ROW = 3  # exchanges between two rounds, so that a stream of new clients cannot keep the next round waiting


def exchange_before_round(state: State, now: float) -> RoundOpened | ExchangeFailed | None:
    """Return the event that must precede the training round that could open now, or None."""
    rules = state.known_rules
    head = state.head or Head()
    if head.is_outdated:
        return RoundOpened(Kind.STATISTICS, EXCHANGE, head.exchanges + 1, now, now + rules.round_deadline_seconds, ())
    was_dropped = head.exchanges and not head.asked  # by a retraining, which may have ended an attempt
    if not rules.exchanges_statistics or head.is_trained or (state.attempt and not was_dropped):
        return None
    has_had_enough = state.freezes_head and head.after_round == state.round and head.in_a_row >= MAX_IN_A_ROW
    if not state.head_query and (rules.head_queries or has_had_enough):
        return None
    asked = _to_ask(state, head)
    if shortfall := _shortfall(state, asked):
        if state.freezes_head and not state.head_query:
            return None
        return exchange_failed(state, f"{shortfall} head statistics", now)
    cohort = tuple((client.client_id, client.rank) for client in asked)
    return RoundOpened(Kind.STATISTICS, EXCHANGE, head.exchanges + 1, now, now + rules.round_deadline_seconds, cohort)


def due_in_exchange(
    state: State, opened: OpenRound, now: float, *, is_awaiting: bool, had_no_room: bool
) -> Event | None:
    """Return the next event of the open exchange, or None. `is_awaiting`: an active client has yet to answer."""
    if state.head is not None and state.head.is_outdated:
        return RoundClosed((), now)
    rules = state.known_rules
    is_late = now >= opened.deadline_at
    shortfall = _shortfall_of_step(state, opened)
    if not shortfall and (not is_awaiting or opened.step.is_unmasking):
        return after_step(rules, opened, now)
    if is_late and is_awaiting and had_no_room:
        return RoundExtended(now + rules.round_deadline_seconds)
    if not is_late and (is_awaiting or _waits_for_the_lost(state, opened)):
        return None
    return exchange_failed(state, shortfall, now) if shortfall else after_step(rules, opened, now)


def exchange_failed(state: State, reason: str, now: float) -> ExchangeFailed:
    """Return the event that ends an exchange without a new head. If there is none yet, the head is trained instead."""
    if state.head_query:
        head = state.head or Head()
        rules = state.known_rules
        pauses = state.open is None or (head.exchanges - len(head.answered)) % rules.max_attempts == 0
        return ExchangeFailed(f"the private head cannot be computed: {reason}", now, pauses=pauses)
    return ExchangeFailed(reason, now, trains_head=not state.freezes_head)


def publish_head(state: State, request: PublishHead, now: float) -> Decision:
    """Accept the head that was computed for the closed exchange."""
    opened = state.exchange
    if opened is None or state.phase is not Phase.AGGREGATING or opened.attempt != request.attempt:
        return Outcome.STALE, ()  # the exchange was aborted meanwhile
    computed = HeadComputed(
        request.adapter_digest,
        request.statistics_digest,
        request.missing_classes,
        now,
        request.site_impurities,
        request.skew_factor,
    )
    return Outcome.ACCEPTED, (computed,)


def _to_ask(state: State, head: Head) -> list[Client]:
    """Return the clients whose statistics are missing. One that did not deliver is asked again after the next round."""
    counted = set(head.counted)
    found = []
    for client in state.training_clients:
        asked = head.asked.get(client.client_id, Asked())
        is_due = not state.freezes_head or (asked.times < MAX_TIMES_ASKED and asked.after_round < state.round)
        is_missing = client.client_id not in counted and is_due and not asked.is_final
        if client.profile.sends_statistics and (is_missing or state.head_query):
            found.append(client)
    return found[: largest_roster(len({client.rank for client in found}))] if state.known_rules.masks_updates else found


def _shortfall(state: State, clients: Iterable[Client], verb: str = "offered") -> str:
    """Return why these clients are too few for a sum, or an empty string."""
    found = len({client.organisation for client in clients})
    fewest = state.known_rules.min_organisations
    if found < fewest:
        return f"only {found} of the {fewest} organizations that secure aggregation needs {verb}"
    return "" if found else f"no site {verb}"


def _shortfall_of_step(state: State, opened: OpenRound) -> str:
    """Return why the current step cannot complete with the answers so far, or an empty string."""
    if opened.step is not MaskedStep.WORK:
        have = opened.tally.done
        fewest = threshold_of(opened.roster_size)
        return "" if have >= fewest else f"only {have} of {fewest} sites completed the secure sum"
    if opened.tally.done and not state.known_rules.masks_updates:
        return ""
    done = (state.clients[a.client_id] for a in opened.assignments if a.is_done and not a.is_failed)
    return _shortfall(state, done, "sent head statistics")


def _waits_for_the_lost(state: State, opened: OpenRound) -> bool:
    """Return whether to wait for inactive clients: a secure sum depends on them, or no round could open anyway."""
    tally = opened.tally
    if opened.step is not MaskedStep.WORK:
        return tally.done + tally.outstanding >= threshold_of(opened.roster_size)
    return tally.outstanding > 0 and len(state.training_clients) < state.known_rules.min_clients
