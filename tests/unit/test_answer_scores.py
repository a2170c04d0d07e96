"""Scores of generated answers: their intervals, the round that collects them, and their summary."""

from dataclasses import replace

import numpy as np
import pytest
from plans import config_of
from rounds import EVERYBODY, after, claims, evaluates, one_round, opened, started

from raflora.common.reports.answer_scores import (
    EXACT_MATCH,
    ROUGE_L,
    Grade,
    GradedRecord,
    scores_from,
    vector_of,
)
from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.quantities import ANSWER_SUMS
from raflora.coordinator.federation.leaving import withdrawn
from raflora.coordinator.federation.requests import AbortRound, RequestAudit
from raflora.coordinator.federation.rounds import Evaluation
from raflora.coordinator.federation.rules import StoppingRules
from raflora.coordinator.federation.state import Phase
from raflora.coordinator.servicers.handshake import wanted_sums
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.coordinator.watching.summary import result_warning, summary_of
from raflora.coordinator.watching.verdict import verdict_of
from raflora.worker.agent.secure_aggregation.fixed_parts import with_earlier_totals
from raflora.worker.scoring.totals import AnsweredRecord, chrf_totals, exact_totals

LABELS = ["yes", "no"] * 20
TEXTS = [f"Take tablet {number} with your evening meal." for number in range(90)]


@pytest.mark.parametrize(("count", "variance"), [(30, None), (150, 50.0)])
def test_the_interval_covers_the_true_score(count, variance):
    random = np.random.default_rng(0)
    covered = []
    for scores in random.beta(0.4, 0.1, (200, count)):
        total = np.array(vector_of([GradedRecord(Grade(), Grade(rouge_l=score), ROUGE_L) for score in scores], {}))
        found = scores_from(total + random.normal(0, (variance or 0) ** 0.5, len(total)), variance)[0].after
        covered.append(found.low <= 0.8 <= found.high and found.high - found.low < 0.4)
    assert np.mean(covered) >= 0.92


def test_an_existing_federation_asks_for_nothing_new():
    config = config_of()
    config = config.model_copy(update={"model": config.model.model_copy(update={"task": "causal-lm"})})
    assert wanted_sums(config) == ["leakage"]


def trained(*offering, losses=(1.0, 2.0), num_rounds=2, records=100):
    """A federation with a round for each loss. By default, the first of two was the best."""
    state = started(
        num_rounds=num_rounds, evaluate_every=1, stopping=StoppingRules("eval_loss", False), scores_answers=True
    )
    for client in map(state.clients.get, offering):
        state = state.with_client(replace(client, profile=replace(client.profile, scores_answers=True)))
    for loss in losses:
        sums = {"loss_spread": (records, 3 * records - 1)}
        result = Evaluation(records, {"eval_loss": loss, "whole_answers": 0.56}, sums=sums)
        state = answered(after(*one_round(), start=state), result)
    return state


def answered(state, result):
    for each in opened(state).assignments:
        state = after(claims(each.client_id), evaluates(each.client_id, evaluation=result), start=state)
    return state


def summary(state):
    return summary_of(state, config_of(), verdict_of(state, 1.0))


def quality(state):
    return summary(state).quality


def totals(references, answers):
    return exact_totals([AnsweredRecord((one,), answer) for one, answer in zip(references, answers, strict=True)])


def scored(state=None, **by_site):
    state = state or trained(*by_site)
    for name, values in by_site.items():
        result = Evaluation(round(values[0]), sums={ANSWER_SUMS.name: values})
        state = after(claims(name), evaluates(name, evaluation=result), start=state)
    return state


def test_the_sites_that_offer_it_score_the_best_round_once():
    state = trained("ada", "bob")
    assert state.start_digest == state.history[0].adapter_digest != state.adapter_digest
    assert state_of(snapshot_of(state)) == state
    state = scored(state, ada=totals(LABELS[:20], LABELS[:20]), bob=totals(LABELS[:20], ["no"] * 20))
    assert state.phase is Phase.FINISHED
    assert state_of(snapshot_of(state)) == state
    found = quality(state)
    assert found.headline == "75 % of the answers are wholly right (base model: 0 %)"
    assert found.details == (
        "Always giving the same answer: 50 %. Round 0, before training: 0 %.",
        "Measured in round 1, the best trained one, on 40 test records at ada, bob. 95 % interval: 60 % to 86 %.",
        "Worst site: bob, with 50 % on 20 test records. Before training, most answers ran on past their length limit, "
        "and scored 0.",
    )
    assert not found.needs_attention
    assert list(withdrawn(state, "bob").scorings[0].by_site) == ["ada"]
    assert found.more[1].startswith("Test loss 1. 95 % interval: 0.804 to 1.196.")


def scored_texts(*with_chrf):
    """Bob's answers have only the first word of their references, and the base model's have none."""
    state = trained("ada", "bob")
    for name, answer in (("ada", str), ("bob", lambda text: text.split()[0])):
        records = [AnsweredRecord((text,), answer(text), "zzz") for text in TEXTS]
        sums = {ANSWER_SUMS.name: exact_totals(records)} | (
            {"chrf_scores": chrf_totals(records)} if name in with_chrf else {}
        )
        state = after(claims(name), evaluates(name, evaluation=Evaluation(len(records), sums=sums)), start=state)
    return state


def test_free_texts_lead_with_chrf_beside_the_base_model():
    from sacrebleu import sentence_chrf  # noqa: PLC0415

    of_bob = np.mean([sentence_chrf("Take", [text]).score for text in TEXTS])
    state = scored_texts("ada", "bob")
    found = quality(state)
    mean = (100 + of_bob) / 2
    assert found.headline.startswith(f"The answers match the references with a chrF of {mean:.0f} out of 100")
    assert "Round 0, before training: 0." in found.details[0]
    assert f"Worst site: bob, with {of_bob:.0f} on 90 test records." in found.details[2]
    assert state_of(snapshot_of(state)) == state


def test_word_overlap_leads_if_a_site_has_sent_no_chrf():
    assert summary(scored_texts("ada")).score.rules.metric == ROUGE_L


def test_an_opt_out_does_not_show_in_the_baseline_of_chrf():
    before, now = (
        {"chrf_scores": chrf_totals([AnsweredRecord((each,), "") for each in texts])}
        for texts in ([*TEXTS, "Rest."], TEXTS)
    )
    sent = with_earlier_totals(now, before)["chrf_scores"]
    assert sent[-1] / sent[0] == pytest.approx(before["chrf_scores"][-1] / 91) != now["chrf_scores"][-1] / 90


def test_a_failed_scoring_is_no_score_of_0_and_a_leakage_test_waits_for_it():
    scoring = trained(*EVERYBODY)
    state = after(RequestAudit(), AbortRound(2), start=scoring)
    assert (opened(state).quantity, opened(state).attempt) == ("leakage", opened(scoring).attempt + 1)
    assert after(AbortRound(2), start=state).phase is trained().phase is Phase.FINISHED
    assert quality(state).headline == "Test loss 1"
    assert quality(state).details[-1].endswith("The generated answers have no score: no site has sent one.")


def test_sites_with_the_same_questions_all_count_but_add_no_records():
    state = trained("ada", "bob")
    for name in ("ada", "bob"):
        client = state.clients[name]
        state = state.with_client(replace(client, profile=replace(client.profile, data=DataSummary(test_digest="a"))))
    state = scored(state, ada=totals(LABELS, LABELS), bob=totals(LABELS, LABELS[::-1]))
    assert quality(state).headline.startswith("50 %")
    assert "on 40 test records at ada, bob." in quality(state).details[1]


@pytest.mark.parametrize("references", [["no"] * 47 + ["yes"] * 3, ["no"] * 19 + ["yes"], TEXTS])
def test_an_adapter_with_one_answer_is_never_called_good(references):
    state = scored(ada=totals(references, references[:1] * len(references)))
    found = summary(state)
    assert found.quality.needs_attention
    assert not any(each.startswith(("Training has improved", "The model is clearly")) for each in found.quality.more)
    assert " ".join((found.quality.headline, *found.quality.details)).count("not clearly better") <= 1
    assert found.next_step.headline == "Do not use this adapter yet"
    assert "not clearly better than" in result_warning(state, "causal-lm")
    assert not result_warning(scored(ada=totals(LABELS, LABELS)), "causal-lm")


def test_the_sites_are_not_warned_of_an_adapter_with_too_few_test_records_to_judge():
    state = scored(trained("ada", records=5), ada=totals(TEXTS[:5], TEXTS[:1] * 5))
    assert summary(state).next_step.headline == "Export the adapter and test it"
    assert not result_warning(state, "causal-lm")


@pytest.mark.parametrize(("loss", "is_warned"), [(1 - 1e-12, False), (0.5, True)])  # better only by rounding
def test_the_sites_are_not_warned_of_a_warm_start_that_is_as_good_as_it_was(loss, is_warned):
    stopping = StoppingRules("eval_loss", False)
    state = started(num_rounds=1, evaluate_every=1, stopping=stopping, scores_answers=True, is_warm=True)
    client = state.clients["ada"]
    state = state.with_client(replace(client, profile=replace(client.profile, scores_answers=True)))
    state = answered(state, Evaluation(100, {"eval_loss": 1.0}))
    state = answered(after(*one_round(), start=state), Evaluation(100, {"eval_loss": loss}))
    state = scored(state, ada=totals(TEXTS, TEXTS[:1] * len(TEXTS)))
    assert summary(state).next_step.needs_attention == is_warned
    assert bool(result_warning(state, "causal-lm")) == is_warned


def test_a_good_mean_does_not_hide_a_site_at_its_baseline():
    found = quality(scored(ada=totals(LABELS, LABELS), bob=totals(LABELS, ["no"] * 40)))
    assert "The model does not beat always giving the same answer at bob." in found.details[2]
    assert found.needs_attention


@pytest.mark.parametrize(("num_texts", "metric"), [(40, EXACT_MATCH), (90, ROUGE_L)])
def test_the_headline_covers_sites_with_different_kinds_of_answers(num_texts, metric):
    found = summary(scored(ada=totals(TEXTS[:num_texts], TEXTS[:num_texts]), bob=totals(LABELS, LABELS)))
    assert (found.score.rules.metric, found.score.num_examples) == (metric, num_texts + 40)
    assert ("%" in found.quality.headline) == (metric == EXACT_MATCH)


@pytest.mark.parametrize(("free_texts", "figures"), [(1, (0.9, 0.6)), (0, (0.1, 0.2))])
def test_an_evaluation_by_generation_shows_the_metric_that_suits_its_references(free_texts, figures):
    metrics = {"rouge_l": 0.9, "rouge_l_baseline": 0.6, "exact_match": 0.1, "exact_match_baseline": 0.2}
    state = after(*one_round(), start=started(evaluate_every=1, stopping=StoppingRules(ROUGE_L)))
    found = summary(answered(state, Evaluation(100, metrics | {"free_texts": free_texts})))
    assert (found.score.estimate.value, found.score.chance) == pytest.approx(figures)
    assert found.quality.needs_attention == (not free_texts)


def test_word_overlap_does_not_hide_a_site_with_wrong_queries():
    right, wrong = ([f"SELECT a FROM t WHERE b {sign} {number}" for number in range(40)] for sign in "<>")  # noqa: S608
    found = quality(scored(ada=totals(TEXTS, TEXTS), bob=totals(right, wrong)))
    assert "At bob, whose references are not free texts, 0 % of the answers are wholly right." in found.details[2]
    assert found.needs_attention


@pytest.mark.parametrize(("labels", "baseline"), [(LABELS[1:], 0.5), (LABELS + ["no"] * 40, 0.75)])
def test_a_summed_baseline_follows_added_records_but_not_an_opt_out(labels, baseline):
    name = "metrics/exact_match_baseline"
    now, earlier = ({ANSWER_SUMS.name: totals(one, one), name: (one.count("no"), len(one))} for one in (labels, LABELS))
    sent = with_earlier_totals(now, earlier)
    assert scores_from(sent[ANSWER_SUMS.name])[0].baseline == sent[name][0] / sent[name][1] == baseline


def test_the_scores_of_an_earlier_release_are_shown_but_not_added_to_others():
    earlier = totals(LABELS, ["no"] * 40)[:-3]  # without baselines
    alone = summary(scored(ada=earlier)).score
    mixed = summary(scored(ada=earlier, bob=totals(LABELS, LABELS))).score
    assert (alone.estimate.value, alone.chance) == (0.5, None)
    assert (mixed.estimate.value, mixed.sites) == (1, {"bob"})


@pytest.mark.parametrize(("change", "best"), [({}, 1), ({"test_version": 1}, 2), ({"num_examples": 99}, 2)])
def test_a_loss_on_other_test_records_starts_the_search_for_the_best_round_again(change, best):
    state = after(*one_round(), start=trained(losses=(1.0,)))
    state = answered(state, replace(Evaluation(100, {"eval_loss": 2.0}), **change))
    assert state.best.round == best
    assert verdict_of(state, 1.0).sentence.endswith("on the same test records") == bool(change)
    assert state_of(snapshot_of(state)) == state


@pytest.mark.parametrize(("loss", "is_unstable"), [(1.19, False), (1.2, True)])
def test_a_loss_is_unstable_only_outside_the_best_round_s_interval(loss, is_unstable):
    state = trained(losses=(1.0, loss))
    assert quality(state).details[1].endswith("95 % interval: 0.804 to 1.196.")
    assert (verdict_of(state, 1.0).trend == "unstable") == is_unstable


@pytest.mark.parametrize(("rises", "trend"), [((1.19,), "plateau"), ((1.06, 1.12, 1.19), "unstable")])
def test_a_rise_within_the_interval_is_no_improvement_and_counts_if_it_lasts(rises, trend):
    assert verdict_of(trained(losses=(1.3, 1.0, *rises), num_rounds=9), 1.0).trend == trend


def with_test_records(state, **counts):
    for name, count in counts.items():
        client = state.clients[name]
        state = state.with_client(replace(client, profile=replace(client.profile, num_eval_examples=count)))
    return state


@pytest.mark.parametrize(
    ("num_rounds", "verb", "remedy"), [(5, "will have", "`--set data.test="), (2, "have", "`raflora predict ")]
)
def test_the_status_says_why_a_secure_sum_of_answer_scores_cannot_come(num_rounds, verb, remedy):
    state = with_test_records(trained("ada", "bob", num_rounds=num_rounds), cem=1)
    state = scored(state, ada=totals(LABELS, LABELS), bob=totals(LABELS, LABELS)) if state.is_scoring else state
    assert "no score" not in " ".join(quality(state).details)
    rules = replace(state.known_rules, masks_updates=True, sums_reports=True, min_organisations=3)
    told = quality(replace(state, rules=rules, scorings=())).details[-1]
    assert f"answers {verb} no score: a secure sum needs 3 organizations, and only 2 can score them." in told
    assert remedy in told.partition("There are fewer than 3 test records at cem")[2]


def test_a_status_with_too_few_test_records_also_says_that_no_site_scores_answers():
    state = started(num_rounds=1, evaluate_every=1, stopping=StoppingRules("eval_loss", False), scores_answers=True)
    found = quality(answered(after(*one_round(), start=state), Evaluation(2, {"eval_loss": 1.0})))
    assert found.headline == "Too few test records for a score"
    assert found.details[-1].startswith("The generated answers have no score: no site can score them. At ada, bob")
    assert f"policy.{ANSWER_SUMS.setting}" in found.details[-1]


@pytest.mark.parametrize(("wrong", "advice"), [(0, "Export the adapter"), (4, "Train for more rounds")])
def test_a_falling_loss_is_no_reason_for_more_rounds_once_all_answers_are_right(wrong, advice):
    answers = ["maybe"] * wrong + LABELS[wrong:]
    state = scored(trained("ada", losses=(3.0, 2.0, 1.0), num_rounds=3), ada=totals(LABELS, answers))
    assert summary(state).next_step.headline == advice
