"""The coordinator derives the rounds from the passes, and from the sites' sizes, speeds and links."""

from dataclasses import replace

import pytest
from coordinators import SPEC
from hypothesis import given, settings
from hypothesis import strategies as st
from planned_runs import SITES, Run, settings_with
from rounds import ADA, BOB, CEM, lost, trains

from raflora.common.errors import InvalidRequest
from raflora.common.recipe.round_plan import SiteWork, Workload, duration_of, plan_rounds
from raflora.coordinator.adjustments import change_request
from raflora.coordinator.federation.requests import ChangeRules, RollBack
from raflora.coordinator.federation.state import Phase
from raflora.coordinator.federation.transitions.divergence import recovery
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.settings_rules import rules_of
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.coordinator.watching.participation import pace_of, participation_in


def test_transfers_take_a_tenth_and_every_site_completes_its_passes_when_round_one_foretold():
    run = Run().until(1)
    pace = pace_of(run.state, run.now)
    end = run.now + pace.seconds_left
    assert (pace.slowest, run.now) == (ADA, 420)
    assert [each.expected_passes for each in participation_in(run.state, run.manifest, 1)] == pytest.approx([3] * 3)
    state = run.until().state
    assert [run.passes(name) for name in SITES] == pytest.approx([3] * 3, abs=0.01)
    assert run.now == pytest.approx(end, rel=0.02)
    assert state.round * run.overhead / run.now == pytest.approx(0.1, abs=0.005)
    assert sum(record.evaluated_at is not None for record in state.history) == 10
    assert [change.after_round for change in state.changes] == [0, 1]
    assert state_of(snapshot_of(state)) == state


@pytest.mark.parametrize("speeds", [(1, 30, 30), (600, 600, 1)], ids=["the largest is slow", "the smallest is slow"])
def test_a_time_limit_is_kept_and_its_price_is_known_after_round_one(speeds):
    sites = {name: (records, speed) for (name, (records, _)), speed in zip(SITES.items(), speeds, strict=True)}
    limit = max(3 * records / speed for records, speed in sites.values()) / 4
    run = Run(sites, overhead=limit / 500, finish_in=f"{limit}s").until(1)
    expected = [each.expected_passes for each in participation_in(run.state, run.manifest, 1)]
    assert 0.9 * limit < run.until().now <= limit
    assert [run.passes(name) for name in sites] == pytest.approx(expected, rel=0.1)
    assert sorted(expected) == pytest.approx([0.68, 3, 3], abs=0.05)


def test_a_secure_federation_shortens_every_site_to_keep_a_tight_limit():
    load = Workload(3.0, [SiteWork(ADA, 600, 20_000.0), SiteWork(BOB, 600, 600.0)], 10.0, 6000.0, is_masked=True)
    plan = plan_rounds(load)
    assert plan.rounds * plan.local_epochs == pytest.approx(0.96)
    assert duration_of(load, plan) == pytest.approx(6000)


def test_small_sites_keep_one_round_per_pass():
    state = Run(dict.fromkeys(SITES, (150, 1.0)), overhead=0.1).until().state
    assert (state.round, state.changes) == (3, ())


@pytest.mark.parametrize(
    ("records", "fewest", "length", "why"),
    [(130, 1, 0.25, "has few records"), (2100, 1000, 0.5, "has few records"), (9000, None, 1, "cannot take short")],
)
def test_rounds_grow_for_a_site_that_joins_later(records, fewest, length, why):
    run = Run().until(3)
    run.join("dan", records, 30.0, fewest)
    state = run.until(4).state
    assert length <= state.open.training.local_epochs < 1.2 * length
    assert f"dan {why}" in state.changes[-1].sentence


def test_rounds_grow_when_the_link_stays_slow_but_not_after_one_outage():
    run = Run().until(5)
    planned = run.state.known_rules.num_rounds
    run.overhead = 1000.0
    assert run.until(6).state.known_rules.num_rounds == planned
    assert run.until(8).state.known_rules.num_rounds < planned / 4


@pytest.mark.parametrize(("finish_in", "phase"), [("off", Phase.TRAINING), ("100h", Phase.AGGREGATING)])
def test_short_rounds_wait_for_a_restart_unless_the_time_is_limited(finish_in, phase):
    run = Run(quorum=2, max_wait_seconds=72_000, finish_in=finish_in).until(2)
    run.ask(*trains(BOB), *trains(CEM), lost(ADA))
    assert run.state.phase is phase


def test_rounds_become_short_after_an_outage_in_round_one():
    run = Run(overhead=2500.0).until(1)
    run.overhead = 30.0
    assert run.until(2).state.known_rules.num_rounds > 100


def test_large_sites_complete_their_passes_in_at_most_a_thousand_rounds():
    run = Run(dict.fromkeys(SITES, (100_003, 5.0)), overhead=1.0, passes=2).until(2)
    assert run.state.known_rules.num_rounds == 1000
    assert participation_in(run.state, run.manifest, 2)[0].expected_passes == pytest.approx(2)


@pytest.mark.parametrize("by_restart", [False, True])
def test_more_passes_reopen_a_finished_federation(by_restart):
    run = Run(overhead=1000.0).until()
    if by_restart:
        run.ask(ChangeRules(rules_of(settings_with(passes=4))))
    else:
        run.set("rounds.passes", 4)
        run.ask(ChangeRules(rules_of(run.config)))
    assert run.until().passes(ADA) == pytest.approx(4)


def test_settings_that_fix_the_rounds_keep_their_meaning():
    run = Run(evaluate_every=1).until(2)
    run.set("rounds.num_rounds", 25)
    assert [record.evaluated_at is not None for record in run.until().state.history] == [True] * 25
    assert run.state.history[-1].training.local_epochs == 1
    for config, rounds in ((settings_with(num_rounds=5), 5), (settings_with(local_steps=7), 3)):
        assert (rules_of(config).num_rounds, rules_of(config).planning) == (rounds, None)
        with pytest.raises(InvalidRequest, match="other settings fix"):
            change_request(config, run.state, {"rounds.passes": "2"})


def test_a_new_plan_does_not_reset_the_count_of_automatic_rollbacks():
    state = Run().until(1).state
    state = replace(state, changes=(recovery(state, "", 0, 0.0).change, *state.changes))
    assert recovery(state, "", 0, 0.0).change.tries == 2


@settings(derandomize=True, deadline=None, max_examples=40)
@given(st.lists(st.sampled_from(["rollback", "limit", "no limit", "join", "passes", "restart", "link"]), max_size=6))
def test_a_fast_site_completes_its_passes_in_any_history(happenings):
    run = Run({ADA: (3001, 1.0), BOB: (643, 1e6), CEM: (999, 30.0)}, overhead=50.0)
    for happening in happenings:
        state = run.until(run.state.round + 1).state
        match happening:
            case "rollback":
                run.ask(RollBack(state.training, max(0, state.round - 2)))
            case "limit" | "no limit":
                run.set("rounds.finish_in", "1h" if happening == "limit" else "off")
            case "join":
                run.join("dan", 200, 5.0)
            case "passes":
                run.set("rounds.passes", state.training.passes + 0.5)
            case "restart":
                run.ask(ChangeRules(rules_of(run.config)))
            case "link":
                run.overhead = 150.0
    state = run.until().state
    assert state.phase is Phase.FINISHED
    assert run.passes(BOB) == pytest.approx(state.training.passes, abs=0.1)
    for each in participation_in(state, run.manifest, state.round):
        assert each.passes == pytest.approx(run.passes(each.client_id), abs=0.1)


@pytest.mark.parametrize(
    ("optimizer", "given", "share"), [("muon", None, 0.25), ("muon", 0.5, 0.5), ("adamw", 0.3, 0.3)]
)
def test_the_share_for_transfers_follows_the_setting_or_the_optimizer(optimizer, given, share):
    run = Run(overhead=1000.0, optimizer=optimizer, overhead_share=given).until()
    assert run.state.round * run.overhead / run.now == pytest.approx(share, abs=0.02)
    assert f"{share:.0%} of the time (rounds.overhead_share)" in run.state.changes[-1].sentence
    assert state_of(snapshot_of(run.state)) == run.state


def test_a_restart_with_a_larger_share_for_transfers_shortens_the_rounds():
    run = Run(overhead=500.0).until(3)
    planned = run.state.known_rules.num_rounds
    changed = settings_with(overhead_share=0.4)
    assert Manifest.of(changed, SPEC, "").digest == run.manifest.digest
    run.ask(ChangeRules(rules_of(changed)))
    assert run.until().state.round > 4 * planned
    assert run.passes(ADA) == pytest.approx(3, abs=0.02)
