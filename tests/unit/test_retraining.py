"""Going on without a removed site, as the state machine decides it."""

from dataclasses import replace

import pytest
from rounds import ADA, BOB, CEM, after, founded, joins, one_round, opened, outcome, started, trains

from raflora.common.errors import InvalidRequest
from raflora.coordinator.federation.provenance import privacy_record
from raflora.coordinator.federation.requests import ChangeRules, Join, Outcome, PublishHead, Retrain, RollBack, Withdraw
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.rules import Recovery
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Profile
from raflora.coordinator.stores.event_codec import snapshot_of, state_of

TRAINING = Training(1e-3, "linear", 0.1, 0, 1.0, 8)


def without(name, kept=(1, 2, 3)):
    return Withdraw(name), Retrain(TRAINING, (name,), kept, "start")


def offers(name):
    return Join(name, f"key-of-{name}", Profile(4, 10, sends_statistics=True))


def exchange(*names):
    def publishes(state):
        return PublishHead(opened(state).attempt, f"head-{opened(state).attempt}", f"sum-{opened(state).attempt}", 0)

    return *(act for name in names for act in trains(name)), publishes


def late_joiner():
    """Cem joins during round 1, sends statistics after it, and trains round 2. Round 3 is open."""
    state = after(offers(ADA), offers(BOB), start=founded(num_rounds=4, min_clients=2, exchanges_statistics=True))
    return after(*exchange(ADA, BOB), offers(CEM), *one_round(ADA, BOB), *exchange(CEM), *one_round(), start=state)


@pytest.mark.parametrize(("kept", "target", "digest"), [((1, 2), 1, "adapter-1"), ((2,), 0, "start")])
def test_training_goes_on_from_the_last_kept_adapter_without_the_site_and_with_a_new_head(kept, target, digest):
    before = late_joiner()
    assert [before.statistics_in(number) for number in (1, 2)] == [{ADA, BOB}, {ADA, BOB, CEM}]
    state = after(*without(CEM, kept), start=before)
    assert (state.adapter_round, state.start_digest, state.known_rules.num_rounds) == (target, digest, 6 - target)
    assert (opened(state).kind, [each.client_id for each in opened(state).assignments]) == (Kind.STATISTICS, [ADA, BOB])
    assert "sum-2" not in state.required_blobs
    assert state.statistics_in(target) == ({ADA, BOB} if target else set())
    state = after(*exchange(ADA, BOB), *one_round(ADA, BOB), start=state_of(snapshot_of(state)))
    held = [(site.updates, site.is_in_head, site.has_withdrawn) for site in privacy_record(state, 3).sites]
    assert held == [(1 + target, True, False)] * 2 + [(0, False, True)]
    with pytest.raises(InvalidRequest, match="may hold data of a site that has been removed"):
        after(RollBack(TRAINING, 2), start=state)
    assert outcome(state, without(CEM)[1]) is Outcome.DUPLICATE


def test_a_head_without_the_site_is_computed_again_from_its_own_sum():
    state = founded(num_rounds=4, min_clients=2, exchanges_statistics=True)
    state = after(offers(ADA), offers(BOB), joins(CEM), start=state)
    state = after(*exchange(ADA, BOB), *one_round(), *without(CEM), start=state)
    assert (state.adapter_digest, state.head.statistics_digest) == ("start", "sum-1")
    assert (opened(state).kind, opened(state).assignments) == (Kind.STATISTICS, ())


def test_a_site_that_has_contributed_nothing_changes_nothing():
    state = after(joins("dora"), *one_round(), start=started(num_rounds=4))
    assert after(*without("dora"), start=state).changes == ()


def test_the_rounds_with_the_site_are_barred_even_if_a_rollback_has_already_discarded_them():
    state = after(*one_round(ADA, BOB), start=after(Withdraw(CEM), start=started(num_rounds=6, min_clients=2)))
    state = after(joins("dora"), *one_round(ADA, BOB), *one_round(ADA, BOB, "dora"), RollBack(TRAINING, 2), start=state)
    with pytest.raises(InvalidRequest, match="may hold data"):
        after(*without("dora"), RollBack(TRAINING, 3), start=state)


def sketches(*names):
    """Return the acts of a stored exchange of basis sketches, with the upgrade that has ended such exchanges."""
    return (
        *(act for name in names for act in trains(name)),
        lambda state: ChangeRules(replace(state.rules, exchanges_statistics=False)),
        lambda state: PublishHead(opened(state).attempt, "bases", "", 0),
    )


@pytest.mark.parametrize("offer_of_cem", [offers, joins])
def test_bases_from_the_data_are_recorded_and_are_dropped_with_a_removed_site(offer_of_cem):
    state = founded(num_rounds=4, min_clients=3, exchanges_statistics=True, has_data_bases=True)
    state = after(offers(ADA), offers(BOB), offer_of_cem(CEM), start=state)
    state = after(*sketches(*(each.client_id for each in opened(state).assignments)), start=state)
    assert (opened(state).kind, state.start_digest, state.freezes_head) == (Kind.TRAIN, "bases", False)
    state = after(offers("dan"), *one_round(), start=state_of(snapshot_of(state)))
    assert opened(state).kind is Kind.TRAIN, "a site that joins later is not asked"
    held = [(site.is_in_head, site.is_in_bases) for site in privacy_record(state, 1).sites]
    assert held == [(False, True), (False, True), (False, offer_of_cem is offers)]

    state = after(*without(CEM), start=state)
    assert (state.start_digest, state.statistics_in(0)) == ("start", set())
    assert opened(state).kind is Kind.TRAIN


def test_stored_bases_that_never_held_the_removed_site_are_kept():
    rules = {"exchanges_statistics": True, "has_data_bases": True, "recovery": Recovery(3, 1e-3, True)}
    state = founded(num_rounds=4, min_clients=3, training=TRAINING, **rules)
    state = after(offers(ADA), offers(BOB), joins(CEM), *sketches(ADA, BOB), *one_round(), *without(CEM), start=state)
    assert (state.start_digest, state.statistics_in(0), state.exchange) == ("bases", {ADA, BOB}, None)
