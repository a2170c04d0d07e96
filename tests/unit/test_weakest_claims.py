"""The privacy claim of each contribution, of which every report shows the weakest."""

import re
from dataclasses import replace

import pytest
from rounds import ADA, BOB, CEM, EVERYBODY, after, does_step, founded, one_round, opened, publishes, trains, transition

from raflora.cli.results.card import escaped
from raflora.cli.results.privacy_section import site_rows
from raflora.common.reports.protection import SiteRecord, unit_in_words
from raflora.coordinator.config import AggregationConfig
from raflora.coordinator.federation.claims import PrivacyClaim, weakest
from raflora.coordinator.federation.provenance import privacy_record
from raflora.coordinator.federation.requests import Initialize, Join, Leave, PublishHead, RollBack, Withdraw
from raflora.coordinator.federation.schedule import Training
from raflora.coordinator.federation.state import Phase, Profile, State
from raflora.coordinator.servicers.federation_messages import claim_of
from raflora.coordinator.servicers.status_view import _privacy_sentence
from raflora.coordinator.stores.event_codec import entry_of, snapshot_of, state_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.replay import replay
from raflora.v1 import federation_pb2 as pb

ONE = PrivacyClaim(1.0, 1e-5, unit="person", group_by="patient_id")
EIGHT = replace(ONE, epsilon=8.0)
VISITS = replace(ONE, unit="group", group_by="encounter_id")
TRAINING = Training(1e-3, "linear", 0.1, 0, 1.0, 8)


def joins(name, claim, *, sends_statistics=False):
    return Join(name, f"key-of-{name}", Profile(4, 10, privacy=claim, sends_statistics=sends_statistics))


def epsilons(state, number):
    return [site.epsilon for site in privacy_record(state, number).sites]


def computes_head(state):
    return PublishHead(opened(state).attempt, "head", "sum", 0)


def summed(state, ending):
    while state.phase is not Phase.AGGREGATING:
        state = after(*does_step(next(a.client_id for a in opened(state).assignments if not a.is_done)), start=state)
    return after(ending, start=state)


# Ada adds a budget after round 1, Bob lowers his, and Cem drops his after round 2 without training again.
CHANGES = (
    joins(ADA, None),
    joins(BOB, EIGHT),
    joins(CEM, ONE),
    *one_round(),
    joins(ADA, ONE),
    joins(BOB, ONE),
    *one_round(),
    joins(CEM, None),
)


def test_a_later_budget_does_not_cover_earlier_updates():
    state = after(*CHANGES, start=founded(num_rounds=4))
    assert epsilons(state, 2) == [None, 8, 1]
    assert [state.claim_of(state.clients[name]) for name in EVERYBODY] == [None, EIGHT, None]
    assert "1 of 3 sites claim differential privacy, epsilon 8;" in _privacy_sentence(
        after(Leave(ADA), start=state), AggregationConfig()
    )
    assert epsilons(after(Withdraw(BOB), start=state), 2) == [None, 8, 1]
    assert state_of(snapshot_of(state)) == state


def test_a_discarded_round_does_not_count():
    state = after(*(joins(name, ONE) for name in EVERYBODY), start=founded(num_rounds=4))
    state = after(*one_round(), joins(ADA, None), *one_round(), joins(ADA, ONE), RollBack(TRAINING, 1), start=state)
    state = after(*one_round(), start=state)
    assert [epsilons(state, number)[0] for number in (1, 2, 3)] == [1, None, 1]


def test_an_update_keeps_its_claim_if_the_site_rejoins_before_the_round_closes():
    state = after(*(joins(name, None) for name in EVERYBODY), *trains(ADA), start=founded())
    state = after(joins(ADA, ONE), joins(BOB, ONE), *one_round(BOB, CEM), start=state)
    assert epsilons(state, 1) == [None, 1, None]


def test_a_masked_update_has_the_weaker_claim_of_its_training_and_its_upload():
    state = after(joins(ADA, None), joins(BOB, ONE), joins(CEM, ONE), *does_step(), start=founded(masks_updates=True))
    state = summed(after(joins(ADA, ONE), joins(BOB, EIGHT), start=state), publishes())
    assert epsilons(state, 1) == [None, 8, 1]


@pytest.mark.parametrize(("is_private", "expected"), [(True, [None, 8, 1]), (False, [None] * 3)])
def test_head_statistics_count_and_have_a_budget_only_as_noised_sums(is_private, expected):
    private = {"epsilon": 8.0, "head_queries": ("mean", "classes")} if is_private else {}
    state = founded(masks_updates=True, exchanges_statistics=True, min_organisations=3, **private)
    first = {ADA: None, BOB: EIGHT, CEM: ONE}
    state = summed(after(*(joins(*each, sends_statistics=True) for each in first.items()), start=state), computes_head)
    state = after(*(joins(name, ONE, sends_statistics=True) for name in EVERYBODY), start=state)
    state = summed(summed(state, computes_head) if is_private else state, publishes())
    assert epsilons(state, 0) == epsilons(state, 1) == expected


def test_a_snapshot_without_the_claims_is_replaced_by_a_replay(tmp_path):
    state = State()
    events = []
    for act in (Initialize(founded(num_rounds=4).rules, "manifest", "adapter-0"), *CHANGES):
        made = transition(state, act)
        state = made.state
        events += made.events
    entries = [entry_of(event, number, 0.0) for number, event in enumerate(events, 1)]
    assert not any(re.search('"claims?"', entry.body) for entry in entries)
    earlier = replace(state, history=tuple(replace(record, claims={}) for record in state.history))
    journal = SqlJournal(f"sqlite:///{tmp_path / 'journal.sqlite'}")
    journal.append("digits", entries)
    journal.save_snapshot("digits", len(entries), snapshot_of(earlier))
    assert epsilons(replay("digits", journal).state, 2) == [None, 8, 1]
    journal.close()


@pytest.mark.parametrize(
    ("other", "words"),
    [
        (EIGHT, "per person (patient_id)"),
        (replace(ONE, group_by=""), "per person"),
        (VISITS, "per encounter_id"),
        (PrivacyClaim(1.0, 1e-5, unit="record"), "per record"),
        (PrivacyClaim(1.0, 1e-5), "unit not disclosed"),
    ],
)
def test_the_weaker_unit_is_reported(other, words):
    found = weakest(ONE, other)
    assert (found, unit_in_words(found.unit, found.group_by)) == (weakest(other, ONE), words)


def test_each_parameter_is_the_weaker_one():
    slides = PrivacyClaim(0.5, 1e-3, shares_noise=True, unit="group", group_by="slide_id")
    assert weakest(VISITS, slides) == PrivacyClaim(1.0, 1e-3, shares_noise=True, unit="record")


def test_the_name_of_a_column_is_bounded_and_stays_text():
    sent = pb.PrivacyClaim(epsilon=1, delta=1e-5, unit="group", group_by="<b>|[a](b)\n\x1b" + "x" * 10_000)
    claim = claim_of(pb.RankProfile(privacy=sent))
    assert (len(claim.group_by), claim.group_by.isprintable()) == (100, True)
    [(_, _, budget, _)] = site_rows([SiteRecord("a", 1, **vars(claim))])
    assert r"per \<b\>\|\[a\]" in escaped(budget)
    assert "person" not in budget
