"""Small sites skip rounds and keep their share, and no round is planned for too few records."""

from dataclasses import replace

import pytest
from planned_runs import Run

from raflora.coordinator.federation.requests import NoteSilence, Pause, Resume
from raflora.coordinator.federation.small_sites import may_skip
from raflora.coordinator.migrate import own_examples
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.coordinator.watching.participation import missing_from_training, participation_in
from raflora.coordinator.watching.participation_words import round_warnings

SIZES = {"a": 1280, "b": 960, "c": 640, "d": 175, "e": 64}


def federation(sizes=SIZES, **rounds):
    sites = {name: (records, 1.0) for name, records in sizes.items()}
    run = Run({}, overhead=0.0, optimizer="muon", **{"min_clients": 2, **rounds})
    run.ask(Pause())
    for name, site in sites.items():
        run.join(name, *site)
    run.ask(Resume())
    return run


def weights_of(state, name):
    return [
        each.update.covered_examples
        for record in state.history
        for each in record.contributions
        if each.client_id == name
    ]


def test_a_small_site_keeps_its_passes_and_its_share_without_setting_the_rounds():
    assert federation().until().state.round == 6
    run = federation(skip_small_sites=True).until()
    state = run.state
    assert (state.round, len(weights_of(state, "d")), len(weights_of(state, "e"))) == (60, 15, 6)
    assert {name: sum(weights_of(state, name)) / state.round for name in SIZES} == pytest.approx(SIZES)
    trained = [max(end for (own, _), end in run.positions.items() if own == name) for name in SIZES]
    sites = participation_in(state, run.manifest, state.round)
    assert trained == pytest.approx([3] * 5)
    assert [each.passes for each in sites] == pytest.approx(trained)
    assert not missing_from_training(state, sites, state.round)
    assert state_of(snapshot_of(state)) == state


def passes_of(run):
    return {name: max(end for (own, _), end in run.positions.items() if own == name) for name in run.sites}


def test_the_smallest_of_three_sites_skips_no_round():
    run = federation({"a": 1920, "b": 960, "c": 175}, skip_small_sites=True).until()
    assert [len(record.contributions) for record in run.state.history] == [3] * 15
    assert passes_of(run) == pytest.approx(dict.fromkeys("abc", 3))


@pytest.mark.parametrize("min_clients", [4, 5])
def test_no_round_has_fewer_sites_than_min_clients(min_clients):
    run = federation(skip_small_sites=True, min_clients=min_clients).until()
    assert min(len(record.contributions) for record in run.state.history) == min_clients
    assert passes_of(run) == pytest.approx(dict.fromkeys(SIZES, 3))


def test_a_small_site_that_takes_the_place_of_a_lost_one_keeps_its_passes():
    run = federation({"a": 640, "b": 640, "c": 640, "d": 64}, skip_small_sites=True).until(10)
    run.ask(NoteSilence("c", is_lost=True))
    history = run.until().state.history
    assert min(len(record.contributions) for record in history[11:]) == 3
    assert passes_of(run)["d"] <= 3.5  # half a pass is one block


def test_a_round_that_a_site_skips_is_not_called_missed():
    run = federation(skip_small_sites=True).until(2)
    assert [each.client_id for each in run.state.history[-1].contributions] == ["a", "b", "c"]
    assert not list(round_warnings(run.state))
    first, second = run.state.history
    without_c = replace(run.state, history=(first, replace(second, contributions=second.contributions[:2])))
    assert [key for key, _ in round_warnings(without_c)] == ["missing from a round: c"]


def test_a_skipping_sites_records_count_once_even_in_a_round_of_an_earlier_release():
    state = federation(skip_small_sites=True).until(1).state
    (record,) = state.history
    assert {each.client_id: own_examples(state, record, each) for each in record.contributions} == SIZES
    last = record.contributions[-1]
    earlier = replace(last, update=replace(last.update, num_examples=10 * 64, rounds_covered=None))
    assert earlier.update.covered_examples == last.update.covered_examples
    assert own_examples(state, record, earlier) == 64


def test_a_small_site_that_joins_late_does_not_train_in_every_round():
    run = federation({"a": 640, "b": 640, "c": 640}, skip_small_sites=True).until(19)
    run.join("late", 64, 1.0)
    state = run.until().state
    assert (state.round, len(weights_of(state, "late"))) == (60, 4)


def test_every_secure_sum_keeps_three_organizations_at_the_highest_rank():
    state = federation(skip_small_sites=True).state
    rules = replace(state.known_rules, masks_updates=True, caps_rare_ranks=True, min_organisations=3, min_clients=1)
    low = [replace(each, rank=1) if each.client_id == "b" else each for each in state.training_clients]
    assert may_skip(rules, state.training, low) == {"b", "e"}
    related = [replace(each, profile=replace(each.profile, organisation="one")) for each in state.training_clients[:3]]
    assert not may_skip(rules, state.training, [*related, *state.training_clients[3:]])


def test_no_round_has_fewer_records_than_the_minimum_including_the_first():
    run = federation(skip_small_sites=True, min_records=256).until()
    reached = dict.fromkeys(SIZES, 0)
    records = []
    for record in run.state.history:
        now = {each.client_id: run.positions[each.client_id, record.number] for each in record.contributions}
        now = {name: int(position * SIZES[name] / 32 + 1e-4) for name, position in now.items()}  # in whole blocks
        records.append(32 * sum(blocks - reached[name] for name, blocks in now.items()))
        reached |= now
    assert 256 <= min(records) < 2 * 256
