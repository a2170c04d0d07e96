"""The coordinator sets the learning rate and the passes of a federation with few records."""

import pytest
from planned_runs import Run
from rounds import claims, uploads

from raflora.coordinator.federation.requests import ChangeRules, RollBack
from raflora.coordinator.federation.step import pending
from raflora.coordinator.settings_rules import rules_of
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.coordinator.watching.participation_words import repeat_sentences

USUAL = (1e-3, 3, False)


def federation(sizes, **rounds):
    sites = {f"site-{number}": (records, 1.0) for number, records in enumerate(sizes)}
    settings = {"min_clients": len(sizes), "adapt_to_size": True, "min_records": 256, "momentum": "auto", **rounds}
    return Run(sites, overhead=0.0, optimizer="muon", **settings)


def settings_of(run):
    training = run.until(0).state.open.training  # after any evaluation
    plan = run.manifest.plan(run.state.open.number, "site-0", training=training)
    return pytest.approx((training.learning_rate, training.passes, plan.corrects_drift))


def has_momentum(run):
    names = [each.client_id for each in run.state.open.assignments]
    run.ask(*map(claims, names), *map(uploads, names))
    (command,) = pending(run.state)
    return bool(command.earlier_digest)


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([40] * 9, (1.3e-3, 4, True)),
        ([20] * 35, (1.8e-3, 5, True)),
        ([400] + [20] * 8, (1e-3, 3, True)),
        ([96] * 7 + [95], (1.3e-3, 4, True)),
        ([96] * 8, USUAL),
        ([40], USUAL),
    ],
)
def test_the_rate_and_the_passes_follow_the_sizes(sizes, expected):
    run = federation(sizes)
    assert settings_of(run) == expected
    assert run.until().passes("site-0") == pytest.approx(expected[1])
    assert has_momentum(federation(sizes).until(2)) == (expected == USUAL)


@pytest.mark.parametrize("settings", [{"adapt_to_size": False}, {"momentum": 0.5}, {"fraction": 0.5}])
def test_other_settings_than_the_default_are_followed_as_they_are(settings):
    assert settings_of(federation([40] * 9, **settings)) == USUAL


def test_a_rate_that_the_operator_has_set_stays():
    run = federation([40] * 8, min_clients=9)
    run.set("training.learning_rate", 5e-4)
    run.join("last", 40, 1.0)
    assert settings_of(run) == (5e-4, 3, False)


def test_a_site_with_a_quota_of_rounds_gets_no_more_of_them():
    run = federation([40] * 8, min_clients=9)
    run.join("limited", 40, 1.0, fewest=None)
    assert settings_of(run) == USUAL


def test_a_restart_does_not_apply_the_factor_again():
    run = federation([40] * 9).until(1)
    run.state = state_of(snapshot_of(run.state))
    run.ask(ChangeRules(rules_of(run.manifest)))
    assert settings_of(run.until(2)) == (1.3e-3, 4, True)
    (change,) = run.state.changes
    assert "only 360 records" in change.sentence


@pytest.mark.parametrize("rate", [None, 2e-3])
def test_a_large_site_that_joins_late_ends_the_rule(rate):
    run = federation([40] * 9).until(1)
    run.set(*(("training.learning_rate", rate) if rate else ("training.decay", "cosine")))
    run.join("late", 5000, 1.0)
    assert settings_of(run.until(2)) == (rate or 1e-3, 4, False)
    assert has_momentum(run)


def test_a_time_limit_before_round_1_leaves_the_rule_on():
    run = federation([40] * 8, min_clients=9)
    run.set("rounds.finish_in", "8h")
    run.join("last", 40, 1.0)
    assert settings_of(run) == (1.3e-3, 4, True)


def test_a_pass_that_is_added_in_the_file_is_trained():
    run = federation([40] * 9).until()
    run.ask(ChangeRules(rules_of(federation([40] * 9, passes=4).manifest)))
    assert run.until().passes("site-0") == pytest.approx(5)


@pytest.mark.parametrize("edit", [{"adapt_to_size": False}, {"num_rounds": 6}])
def test_a_restart_can_end_the_rule(edit):
    run = federation([40] * 9).until(1)
    run.ask(ChangeRules(rules_of(federation([40] * 9, **edit).manifest)))
    assert run.until(2).state.open.training.learning_rate == 1e-3
    assert has_momentum(run)


def test_a_rollback_across_the_end_of_the_rule_does_not_restart_the_schedule():
    run = federation([40] * 9, passes=9).until(7)
    run.join("limited", 40, 1.0, fewest=None)
    assert not run.until(9).state.training.has_few_records
    run.ask(RollBack(rules_of(run.manifest).training, 7))
    assert run.state.training.start_fraction < 0.5


def test_round_1_is_still_planned():
    training = federation([64] * 9, min_records=0).until(0).state.open.training
    assert (training.has_few_records, training.local_epochs) == (True, 0.5)


def test_the_status_says_why_a_small_site_makes_more_passes():
    run = federation([36, 400], passes=8, decay="cooldown").until(1)
    assert list(repeat_sentences(run.state)) == [
        "The records at site-0 are too few to fill the 3 rounds of a pass, so they are repeated: rounds.passes = 8 "
        "makes up to 24 passes there."
    ]
    assert list(repeat_sentences(federation([400, 400], decay="cooldown").until(1).state)) == []
