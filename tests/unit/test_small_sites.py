"""Small sites skip rounds and keep their share, and no round is planned for too few records."""

from dataclasses import replace

import pytest
from planned_runs import Run

from raflora.coordinator.federation.small_sites import may_skip
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.coordinator.watching.participation import missing_from_training, participation_in

SIZES = {"a": 1280, "b": 960, "c": 640, "d": 175, "e": 64}


def federation(sizes=SIZES, **rounds):
    sites = {name: (records, 1.0) for name, records in sizes.items()}
    return Run(sites, overhead=0.0, optimizer="muon", min_clients=len(sizes), **rounds)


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
    assert (state.round, len(weights_of(state, "d")), len(weights_of(state, "e"))) == (90, 15, 6)
    assert {name: sum(weights_of(state, name)) / state.round for name in SIZES} == pytest.approx(SIZES)
    trained = [max(end for (own, _), end in run.positions.items() if own == name) for name in SIZES]
    sites = participation_in(state, run.manifest, state.round)
    assert trained == pytest.approx([3] * 5)
    assert [each.passes for each in sites] == pytest.approx(trained)
    assert not missing_from_training(state, sites, state.round)
    assert state_of(snapshot_of(state)) == state


def test_the_smallest_of_three_sites_skips_rounds_unless_a_secure_sum_needs_it():
    sizes = {"a": 1920, "b": 960, "c": 175}
    assert federation(sizes).until().state.round == 15
    run = federation(sizes, skip_small_sites=True)
    masked = replace(run.state.known_rules, masks_updates=True, min_organisations=3)
    assert not may_skip(masked, run.state.training, run.state.training_clients)
    state = run.until().state
    assert (state.round, len(weights_of(state, "c"))) == (90, 15)
    assert {name: sum(weights_of(state, name)) / state.round for name in sizes} == pytest.approx(sizes)
    assert min(len(record.contributions) for record in state.history) == 2


def test_a_small_site_that_joins_late_does_not_train_in_every_round():
    run = federation({"a": 640, "b": 640, "c": 640}, skip_small_sites=True).until(19)
    run.join("late", 64, 1.0)
    state = run.until().state
    assert (state.round, len(weights_of(state, "late"))) == (60, 4)


def test_every_secure_sum_keeps_three_organizations_at_the_highest_rank():
    state = federation(skip_small_sites=True).state
    rules = replace(state.known_rules, masks_updates=True, caps_rare_ranks=True, min_organisations=3)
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
