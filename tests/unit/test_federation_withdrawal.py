"""Permanent withdrawal of a site: only its contribution to published adapters is kept."""

from dataclasses import replace

import pytest
from rounds import (
    ADA,
    BOB,
    CEM,
    after,
    claims,
    does_step,
    evaluates,
    joins,
    one_round,
    opened,
    outcome,
    publishes,
    started,
    trains,
    transition,
)  # fmt: skip

from raflora.common.errors import Evicted
from raflora.coordinator.federation.events import ClientWithdrawn, RoundAbandoned
from raflora.coordinator.federation.gains import Gain
from raflora.coordinator.federation.requests import Evict, Leave, Outcome, Revoke, Withdraw
from raflora.coordinator.federation.scores import scores_of
from raflora.coordinator.federation.state import Membership, Phase, Profile, State
from raflora.coordinator.federation.transitions.members import member
from raflora.coordinator.stores.event_codec import entry_of, event_of, snapshot_of, state_of


def evaluated() -> State:
    """Round 1 is published and evaluated, round 2 open."""
    state = after(*one_round(), start=started(evaluate_every=1))
    return after(*(act for name in (ADA, BOB, CEM) for act in (claims(name), evaluates(name))), start=state)


def test_withdrawal_erases_the_details_of_a_site_and_keeps_its_published_contributions() -> None:
    before = evaluated()
    profile = Profile(8, 10, "H100", 1 << 36, 7.0, "0.2")
    gain = Gain(0.5, 0.6, 0.7, 0.1, "home")
    detailed = replace(before.clients[CEM], profile=profile, rank_reason="declared", gain=gain)
    state = after(Withdraw(CEM), start=before.with_client(detailed))
    known = state.clients[CEM]
    assert (known.membership, known.enrol_key_digest, known.rank_reason) == (Membership.WITHDRAWN, "", "")
    assert (known.profile, known.gain) == (Profile(max_rank=8, num_examples=10), None)
    assert state.history[0].contributions == before.history[0].contributions
    assert [name for name, _, _ in state.history[0].evaluations] == [ADA, BOB, ""]
    assert scores_of(state.history[0]) == scores_of(before.history[0]), "the round's mean is unchanged"


def test_an_open_round_drops_the_withdrawn_update_and_continues() -> None:
    state = after(*trains(CEM), Withdraw(CEM), start=started())
    assert [a.client_id for a in opened(state).assignments] == [ADA, BOB]
    done = after(*trains(ADA), *trains(BOB), publishes(), start=state)
    assert [c.client_id for c in done.history[0].contributions] == [ADA, BOB]


def test_a_round_that_is_aggregating_the_withdrawn_update_is_reopened() -> None:
    state = after(*(act for name in (ADA, BOB, CEM) for act in trains(name)), start=started())
    assert state.phase is Phase.AGGREGATING
    gone = transition(state, Withdraw(CEM))
    assert RoundAbandoned("cem has withdrawn") in gone.events
    again = after(joins("dan"), start=gone.state)
    assert [a.client_id for a in opened(again).assignments] == [ADA, BOB, "dan"]


def test_a_secure_aggregation_that_is_already_unmasked_keeps_the_withdrawn_update() -> None:
    start = started(masks_updates=True, min_clients=3)
    state = after(*does_step(), *does_step(), *does_step(), *does_step(), start=start)
    assert state.phase is Phase.AGGREGATING
    state = after(Withdraw(CEM), publishes(), start=state)
    assert CEM in {c.client_id for c in state.history[0].contributions}
    assert state.clients[CEM].rounds_contributed == 1


def test_a_withdrawn_site_stays_excluded_until_it_is_invited_again() -> None:
    state = after(Withdraw(CEM), start=evaluated())
    with pytest.raises(Evicted, match="withdrawn"):
        member(state, CEM, "key-of-cem")
    with pytest.raises(Evicted, match="withdrawn"):
        after(joins(CEM), start=state)
    assert outcome(state, Withdraw(CEM)) is Outcome.DUPLICATE
    assert outcome(state, Revoke(CEM, "taken back")) is Outcome.DUPLICATE
    assert outcome(state, Evict(CEM, "sends noise")) is Outcome.DUPLICATE
    again = after(Leave(CEM), joins(CEM, key="another"), start=state)  # as the service frees a name
    assert again.clients[CEM].is_active


def test_an_evicted_client_can_also_be_withdrawn() -> None:
    state = after(Evict(CEM, "sends noise"), Withdraw(CEM), start=started())
    assert (state.clients[CEM].status, state.clients[CEM].last_failure) == ("withdrawn", "")


def test_a_withdrawal_round_trips_through_journal_and_snapshot() -> None:
    event = ClientWithdrawn(ADA)
    assert event_of(entry_of(event, 1, 0.0)) == event
    state = after(Withdraw(CEM), start=evaluated())
    assert state_of(snapshot_of(state)) == state
