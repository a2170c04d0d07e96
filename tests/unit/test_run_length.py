"""With `training.decay = "cooldown"`, a run goes on while its held-out records improve, or says that it should."""

from statistics import fmean

import pytest
from planned_runs import Run
from rounds import ADA, BOB, CEM

from raflora.common.reports.knowledge import UNLEARNED_SITES, Knowledge
from raflora.common.telemetry.metric_names import LOSS, TOKEN_ACCURACY, WHOLE_ANSWERS
from raflora.coordinator.federation.requests import RollBack
from raflora.coordinator.federation.rounds import Evaluation, RoundRecord
from raflora.coordinator.federation.scores import best_after
from raflora.coordinator.watching.participation_words import repeat_sentences
from raflora.coordinator.watching.summary import result_warning, summary_of
from raflora.coordinator.watching.verdict import verdict_of

LARGE = dict.fromkeys((ADA, BOB, CEM), (960, 30.0))
CLINICS = dict.fromkeys((ADA, BOB, CEM), (36, 30.0))  # each pass trains their records three times


def run_with(loss, wrong_tokens, wrong_answers=lambda _: 1.0, sites=LARGE, **rounds):
    rounds = {"max_passes": 12, **rounds}
    run = Run(sites, optimizer="muon", momentum="auto", decay="cooldown", overhead=1000.0, **rounds)
    run.loss_after = loss
    run.metrics_after = lambda done: {TOKEN_ACCURACY: 1 - wrong_tokens(done), WHOLE_ANSWERS: 1 - wrong_answers(done)}
    return run


def falling(passes):
    return 0.9 * 0.8**passes


def settled(_):
    return 0.2


def passes_of(run):
    return [change.training.passes for change in run.state.changes if "rounds.max_passes" in change.sentence]


def rates_of(run):
    return [record.training.rate(record.number, record.num_rounds) for record in run.state.history]


def next_step_of(run):
    return summary_of(run.state, run.config, verdict_of(run.state, 1e-3)).next_step


@pytest.mark.parametrize("improving", range(3), ids=["loss", "tokens", "answers"])
def test_any_error_that_keeps_falling_adds_passes_up_to_the_limit(improving):
    run = run_with(*(falling if place == improving else settled for place in range(3))).until()
    assert passes_of(run) == [4.5, 6.75, 10.125, 12]
    assert run.passes(ADA) == pytest.approx(12, abs=0.2)


def test_a_run_ends_once_nothing_improves():
    run = run_with(settled, lambda passes: max(0.05, 0.2 - 0.1 * passes)).until()
    assert passes_of(run) == [4.5]
    assert next_step_of(run).headline != "Train for more passes"


def test_a_longer_run_must_gain_more_to_grow_again():
    run = run_with(lambda passes: 2 * (1 + passes) ** -0.2, settled).until()
    assert passes_of(run) == [4.5, 6.75]


def test_lucky_answers_add_nothing_while_loss_and_tokens_get_worse():
    assert not passes_of(run_with(lambda passes: 1 + passes, lambda passes: 0.1 + passes / 100, falling).until())


def test_the_rate_holds_until_the_last_third():
    rates = rates_of(run_with(falling, falling).until())
    cooling = len(rates) // 3
    assert fmean(rates[:-cooling]) > 0.9e-3, "a decision can come a few rounds into a cooldown"
    assert rates[-cooling - 1] == pytest.approx(1e-3, rel=0.05)
    assert rates[-cooling:] == sorted(rates[-cooling:], reverse=True)
    assert rates[-1] == pytest.approx(1e-4)


def test_few_records_are_trained_no_more_often_than_the_limit():
    run = run_with(falling, falling, sites=CLINICS).until()
    assert rates_of(run) == pytest.approx([1e-3] * 8 + [7.75e-4, 5.5e-4, 3.25e-4, 1e-4])


@pytest.mark.parametrize("sites", [LARGE, CLINICS], ids=["many test records", "few"])
def test_a_run_that_ends_too_early_gives_the_command_that_continues_it_like_a_longer_run(sites):
    run = run_with(falling, falling, sites=sites, max_passes=None).until()
    advice = next_step_of(run)
    assert (advice.command, advice.needs_attention) == ("raflora set rounds.passes=7", True)
    assert "ended while it was still learning" in advice.details[0]
    done = run.state.round
    run.set("rounds.passes", 7)
    longer = rates_of(run_with(falling, falling, sites=sites, passes=6, max_passes=None).until())
    continued = rates_of(run.until())
    assert continued[done] == continued[0]
    assert sum(continued) / continued[0] >= sum(longer) / longer[0]


def test_a_run_that_gets_every_token_right_has_not_ended_too_early():
    run = run_with(falling, lambda passes: max(0.0, 0.3 - passes / 10), max_passes=None).until()
    assert next_step_of(run).headline == "Export the adapter"


def test_a_run_whose_cooldown_gains_nothing_has_not_ended_too_early():
    def until_the_decision(passes):
        return falling(min(2, passes))

    run = run_with(until_the_decision, until_the_decision, max_passes=None).until()
    assert next_step_of(run).headline == "Export the adapter"


def test_the_best_adapter_is_a_later_one_that_gets_more_tokens_right_at_a_higher_loss():
    def loss(passes):
        return 1 + (passes - 1) ** 2 / 10

    learning = run_with(loss, falling, max_passes=None).until()
    assert learning.state.best.round == learning.state.round
    overfitting = run_with(loss, lambda passes: loss(passes) - 0.9).until()
    assert overfitting.positions[ADA, overfitting.state.best.round] == pytest.approx(1.5, abs=0.2)


def test_what_a_single_held_out_record_can_cause_does_not_favor_an_earlier_adapter():
    run = run_with(lambda passes: 1 + passes / 10, lambda passes: 0.1 + passes / 100).until()  # on 30 records
    assert run.state.best.round == run.state.round
    overfitting = run_with(lambda passes: 1 + passes, lambda passes: 0.1 + passes / 100).until()
    assert overfitting.state.best.round < overfitting.state.round / 2


def run_knowing(share, loss=settled, sites=CLINICS, questions=(0, 0), **rounds):
    run = run_with(loss, settled, sites=sites, **{"max_passes": 60, **rounds})
    run.loss_after = loss
    run.knowledge_after = lambda passes: Knowledge(40, round(40 * share(passes)), *questions)
    return run.until()


def quality_of(run):
    return summary_of(run.state, run.config, verdict_of(run.state, 1e-3)).quality


@pytest.mark.parametrize(
    "loss", [settled, lambda passes: 1 + passes / 99, None], ids=["flat", "rising", "no test records"]
)
def test_a_run_goes_on_through_a_plateau_until_the_facts_are_known(loss):
    run = run_knowing(lambda passes: 0.1 if passes < 18 else 1.0, loss)  # trainings of a record
    assert passes_of(run) == [4.5, 6.75, 10.125]
    assert quality_of(run).headline == "Knows 120 of the sites' 120 facts"
    assert run.positions[ADA, run.state.result_round] >= 18


def test_a_run_that_never_learns_its_facts_ends_at_the_limit_and_is_no_success():
    run = run_knowing(lambda _: 0.1, lambda passes: 0.1 + 1 / (1 + 100 * passes))
    assert passes_of(run)[-1] == 20  # each trains a record three times
    assert (quality_of(run).headline, quality_of(run).needs_attention) == ("Knows 12 of the sites' 120 facts", True)
    assert next_step_of(run).headline == "Train for more passes"
    assert "knows only 12 of 120 facts" in result_warning(run.state, "causal-lm")


@pytest.mark.parametrize(("share", "last"), [(0.7, 6.75), (0.5, 6.75), (0.33, 10.125)])
@pytest.mark.parametrize("loss", [settled, None], ids=["flat", "no test records"])
def test_contradicting_answers_end_the_run_and_are_named(share, last, loss):
    run = run_knowing(lambda passes: min(passes / 10, share + 0.03 * (round(passes) % 2)), loss)
    assert passes_of(run)[-1] == last
    step = next_step_of(run)
    assert (step.headline, step.needs_attention) == ("Look for contradicting answers", True)
    assert "rounds.passes" not in f"{step} {verdict_of(run.state, 1e-3)}"


def test_a_few_easy_facts_do_not_end_the_plateau_of_the_others():
    run = run_knowing(lambda passes: 0.25 if passes < 18 else 1.0)
    assert quality_of(run).headline == "Knows 120 of the sites' 120 facts"


def run_without_counts(learned_after, loss=None, **rounds):
    """As when a secure sum of the counts is withheld, since a site has left or too few have facts."""
    run = run_with(settled, settled, sites=CLINICS, **{"max_passes": 60, **rounds})
    run.loss_after = loss
    run.sums_after = lambda passes: {UNLEARNED_SITES: (float(passes < learned_after),)}
    return run.until()


@pytest.mark.parametrize("loss", [lambda passes: 1 + passes / 99, None], ids=["rising", "no test records"])
def test_without_counts_a_run_goes_on_while_a_site_lacks_its_facts(loss):
    run = run_without_counts(18, loss)
    assert passes_of(run) == [4.5, 6.75, 10.125]
    assert run.positions[ADA, run.state.result_round] >= 18
    assert not result_warning(run.state, "causal-lm")


def test_without_counts_facts_that_are_never_learned_end_the_run_and_contradictions_are_named():
    run = run_without_counts(float("inf"))
    assert passes_of(run)[-1] < 20
    assert next_step_of(run).headline == "Look for contradicting answers"


def test_slow_but_clear_progress_is_no_stall():
    assert not Knowledge(100, 45).has_stalled_since(Knowledge(100, 33), repeats=15)


def test_without_counts_a_run_that_ends_too_early_says_so():
    run = run_without_counts(18, max_passes=3)
    assert quality_of(run).headline == "Knows only part of the facts at 3 of 3 sites"
    assert next_step_of(run).headline == "Train for more passes"
    assert result_warning(run.state, "causal-lm")


def test_a_task_trains_as_long_as_its_held_out_records_improve():
    run = run_with(lambda passes: 100 * 0.9 ** min(passes, 18), settled, sites=CLINICS, max_passes=60)
    run.knowledge_after = lambda _: Knowledge()
    assert passes_of(run.until()) == [4.5, 6.75, 10.125, 15.1875, 20][: len(passes_of(run))]
    assert 10 < passes_of(run)[-1] <= 20
    assert "facts" not in str(quality_of(run))


def test_a_long_run_needs_progress_to_go_on():
    assert passes_of(run_knowing(lambda _: 0.1, sites=LARGE)) == [4.5, 6.75, 10.125]
    assert passes_of(run_knowing(lambda passes: min(1, passes / 12), sites=LARGE))[-1] > 15


def test_a_falling_loss_adds_no_passes_beyond_twelve_trainings_of_a_record():
    assert passes_of(run_knowing(lambda _: 1.0, lambda passes: 100 * 0.9**passes)) == [4.5]


def test_one_withheld_sum_of_the_counts_does_not_end_a_run():
    run = run_with(settled, settled, sites=CLINICS, max_passes=60)
    run.knowledge_after = lambda passes: Knowledge() if round(passes) == 6 else Knowledge(40, 2)
    assert passes_of(run.until())[-1] == 20


def test_the_counts_of_an_early_round_do_not_judge_the_result():
    run = run_with(falling, settled, sites=CLINICS, max_passes=None)
    run.knowledge_after = lambda passes: Knowledge(40, 2) if passes < 3 else Knowledge()
    assert not result_warning(run.until().state, "causal-lm")
    assert "facts" not in quality_of(run).headline


def test_a_few_stubborn_facts_add_no_passes():
    assert not passes_of(run_knowing(lambda _: 0.85))


def test_wrong_answers_to_the_sites_questions_are_no_success_and_add_no_passes():
    run = run_knowing(lambda _: 1.0, None, questions=(10, 3))
    assert not passes_of(run)
    assert next_step_of(run).headline == "Read the wrong answers before using the adapter"


def test_an_adapter_that_has_lost_facts_is_not_the_best_despite_its_loss():
    run = run_knowing(lambda passes: 1.0 if passes < 2 else 0.9, falling, max_passes=None)
    assert run.positions[ADA, run.state.best.round] < 2


def test_a_warm_start_stays_the_best_adapter_if_training_only_harms_it():
    def evaluated(number, loss, accuracy):
        result = Evaluation(30, {LOSS: loss, TOKEN_ACCURACY: accuracy})
        return RoundRecord(number, 1, f"adapter-{number}", 0.0, 0.0, 0.0, (), evaluations=((ADA, 2, result),))

    rules = run_with(falling, falling).state.known_rules.stopping
    initial = evaluated(0, 0.5, 0.95)
    best = best_after(None, initial, rules)
    assert best_after(best, evaluated(1, 0.6, 0.6), rules, (), initial).round == 0
    assert best_after(best, evaluated(1, 0.6, 0.96), rules, (), initial).round == 1


def test_a_rollback_to_the_end_of_a_continued_run_goes_on_at_the_whole_rate():
    run = run_with(falling, falling, max_passes=None).until()
    done = run.state.round
    run.set("rounds.passes", 6)
    run.until(done + 2).ask(RollBack(run.state.known_rules.training, done))
    assert run.state.training.start_fraction == 1


def test_the_status_says_why_a_small_site_makes_more_passes():
    def sentences(small):
        sites = {ADA: (small, 1.0), BOB: (400, 1.0)}
        run = Run(sites, overhead=0.0, optimizer="muon", decay="cooldown", passes=8, min_clients=2, min_records=256)
        return list(repeat_sentences(run.until(1).state))

    assert sentences(36) == [
        "The records at ada are too few to fill the 3 rounds of a pass, so they are repeated: rounds.passes = 8 "
        "makes up to 24 passes there."
    ]
    assert sentences(400) == []
