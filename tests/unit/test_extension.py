"""Without a cooldown, a run doubles its passes, up to `rounds.max_passes`, if its validation loss clearly falls."""

import pytest
from planned_runs import SITES, Run
from rounds import ADA, BOB

from raflora.coordinator.federation.requests import Join, Leave, RollBack
from raflora.coordinator.federation.state import Phase, PrivacyClaim, Profile


def run_with(loss_after, **rounds):
    run = Run(optimizer="muon", overhead=1000.0, **{"max_passes": 6, **rounds})
    run.loss_after = loss_after
    return run


def falling(passes):
    return 2 / (1 + passes)


def extensions(run):
    return [change for change in run.state.changes if "rounds.max_passes" in change.sentence]


@pytest.mark.parametrize(("limit", "expected"), [(6, [6]), (4, [4]), (12, [6, 12]), (3, []), (None, [])])
def test_the_passes_double_up_to_their_limit(limit, expected):
    run = run_with(falling, max_passes=limit).until()
    assert [change.training.passes for change in extensions(run)] == expected
    assert run.state.phase is Phase.FINISHED
    assert [run.passes(name) for name in SITES] == pytest.approx([max([3, *expected])] * 3, abs=0.05)


@pytest.mark.parametrize(
    "loss_after",
    [
        lambda passes: 2 - 0.06 * passes,
        lambda passes: 0.01 / (0.1 + passes),
        lambda passes: 1 + (passes - 1.4) ** 2,
        None,
    ],
    ids=["slowly", "near zero", "overfitting", "no loss"],
)
def test_a_loss_that_does_not_clearly_fall_adds_nothing(loss_after):
    assert run_with(loss_after).until().passes(ADA) == pytest.approx(3, abs=0.05)


def test_the_fall_that_the_last_rounds_bring_adds_nothing():
    assert not extensions(run_with(lambda passes: 1.0 if passes < 2.4 else 0.5).until())


def test_the_run_goes_on_as_one_that_was_planned_so_long():
    run = run_with(falling).until()
    (change,) = extensions(run)
    assert 2 <= run.positions[ADA, change.after_round] < 2.4
    assert "makes 6 passes in place of 3" in change.sentence
    before, after, last = (run.state.history[n] for n in (change.after_round - 1, change.after_round, -1))
    fractions = [record.training.fraction(record.number, record.num_rounds) for record in (before, after, last)]
    assert fractions == pytest.approx([0.4, 0.68, 0.1], abs=0.05)


def test_passes_that_the_operator_has_set_stay():
    run = run_with(falling).until(2)
    run.set("rounds.passes", 2)
    assert run.until().passes(ADA) == pytest.approx(2, abs=0.05)


def test_another_change_by_the_operator_does_not_prevent_it():
    run = run_with(falling).until(2)
    run.set("training.learning_rate", 5e-4)
    assert extensions(run.until())


def test_a_time_limit_prevents_it():
    assert not extensions(run_with(falling, finish_in="1000h").until())


def test_a_site_whose_budget_or_quota_is_for_the_announced_rounds_prevents_it():
    run = run_with(falling, sites={**SITES, BOB: (*SITES[BOB], None)}).until()
    assert not extensions(run)
    assert run.passes(ADA) == pytest.approx(3)


def test_a_budget_prevents_it_while_its_site_is_away():
    run = run_with(falling, sites={**SITES, "dan": (2_000, 30.0)})
    run.ask(Join("dan", "dan", Profile(2, 2_000, privacy=PrivacyClaim(8.0, 1e-5))))
    run.until(1).ask(Leave("dan"))
    assert not extensions(run.until())


@pytest.mark.parametrize("place", range(2, 8))
def test_one_evaluation_that_lacks_a_site_does_not_prevent_it(place):
    run = run_with(falling)
    usual = run_with(falling, max_passes=None).until()
    run.missed_evaluation = [record.number for record in usual.state.history if record.evaluations][place]
    assert len(extensions(run.until())) == 1
    assert len(run.state.history[run.missed_evaluation - 1].evaluations) == 2


def test_a_rollback_to_before_it_goes_on_at_the_longer_runs_rate():
    (change,) = extensions(run_with(falling).until())
    run = run_with(falling).until(change.after_round + 2)
    run.ask(RollBack(run.state.known_rules.training, change.after_round))
    assert run.state.training.start_fraction == pytest.approx(change.training.start_fraction)
    assert run.until().passes(ADA) == pytest.approx(6, abs=0.05)
