"""Scores of generated answers: their grades, their intervals, and the round that collects them."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest
from plans import config_of
from rounds import EVERYBODY, after, claims, evaluates, one_round, opened, started

from raflora.common.reports import answer_scores
from raflora.common.reports.answer_scores import EXACT_MATCH, FIELD_F1, ROUGE_L, Grade, record_vector, scores_from
from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.quantities import ANSWER_SUMS
from raflora.coordinator.federation.requests import AbortRound, RequestAudit
from raflora.coordinator.federation.rounds import Evaluation
from raflora.coordinator.federation.state import Phase, StoppingRules
from raflora.coordinator.servicers.handshake import wanted_sums
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.coordinator.watching.summary import summary_of
from raflora.coordinator.watching.verdict import verdict_of
from raflora.worker.trainer.measuring.grading import grade, metric_for

pytestmark = pytest.mark.torch
RIGHT = Grade(1.0, has_stopped=True)


@pytest.mark.parametrize(
    ("reference", "answer", "metric", "score"),
    [
        ("Twice a day", " twice a  day.", EXACT_MATCH, 1),
        ("5 mg", "5 mg or 50 mg", EXACT_MATCH, 0),
        ("1.5", "15", EXACT_MATCH, 0),
        ("1.5", "1.5.", EXACT_MATCH, 1),
        ("A", "the", EXACT_MATCH, 0),
        ("-2", "\N{MINUS SIGN}2", EXACT_MATCH, 1),
        ("10²", "102", EXACT_MATCH, 0),
        ("fie\u0300vre", "fièvre", EXACT_MATCH, 1),
        ("两片", "两片。", EXACT_MATCH, 1),
        ("شَرِبَ الدَّوَاءَ", "شَرِبَ الدَّوَاءَ", EXACT_MATCH, 1),
        ("<think>It says so on the label.</think>No", "<think>It says so on the label.</think>Yes", EXACT_MATCH, 0),
        ('{"a": 1}', '<think>One.</think>\n```JSON\n{"a": 1}\n```', FIELD_F1, 1),
        ('{"a": 1, "b": 2}', '{"a": 1, "b": NaN}', FIELD_F1, 0),
        ("खाने के बाद एक गोली लें।", "खाने के बाद एक गोली लें", ROUGE_L, 1),
        ("กินยาหลังอาหาร", "กินยา", ROUGE_L, 10 / 19),
        ("ກິນຢາຫຼັງອາຫານ", "ກິນຢາ", ROUGE_L, 10 / 19),
        ('{"a": 1, "b": {"c": "x"}}', '```json\n{"b": {"c": "x"}, "a": 1.0}\n```', FIELD_F1, 1),
        ('{"a": 1, "b": 2}', '{"a": true, "b": 2, "c": 1e999}', FIELD_F1, 0.4),
        ('{"a": 1}', '{"a": 1} and so on', FIELD_F1, 0),
        ('[{"a": 1, "b": 1}, {"a": 2, "b": 2}]', '[{"a": 1, "b": 2}, {"a": 2, "b": 1}]', FIELD_F1, 0),
        ("[]", "[]", FIELD_F1, 1),
        pytest.param("[]", "[" * 100_000, FIELD_F1, 0, id="deep"),
        ("take one tablet with your meal", "take two tablets with a meal", ROUGE_L, 0.5),
        ("每天饭后服用一片", "每天饭后服用两片", ROUGE_L, 0.875),
    ],
)
def test_the_reference_decides_how_an_answer_is_scored(reference, answer, metric, score):
    assert metric_for(reference) == metric
    assert grade(reference, answer=answer, is_cut=False).score == pytest.approx(score)
    assert grade(reference, answer=reference, is_cut=True) == Grade()


def test_adding_or_displacing_a_record_moves_a_noised_sum_by_at_most_its_clip():
    vectors = [np.zeros(answer_scores.SIZE)]
    for metric in answer_scores.BY_REFERENCE:
        grades = [Grade(*each) for each in product((0, 1), (False, True), (False, metric == FIELD_F1))]
        vectors += [np.array(record_vector(metric, before=each, after=each, is_noised=True)) for each in grades]
    assert max(np.linalg.norm(a - b) for a, b in product(vectors, vectors)) == pytest.approx(ANSWER_SUMS.clip)


@pytest.mark.parametrize(("count", "variance"), [(30, None), (150, 50.0)])
def test_the_interval_covers_the_true_score(count, variance):
    random = np.random.default_rng(0)
    covered = []
    for scores in random.beta(0.4, 0.1, (200, count)):
        total = np.sum([record_vector(ROUGE_L, before=Grade(), after=Grade(score)) for score in scores], axis=0)
        found = scores_from(total + random.normal(0, (variance or 0) ** 0.5, len(total)), variance)[0].after
        covered.append(found.low <= 0.8 <= found.high and found.high - found.low < 0.4)
    assert np.mean(covered) >= 0.92


def test_an_existing_federation_asks_for_nothing_new():
    config = config_of()
    config = config.model_copy(update={"model": config.model.model_copy(update={"task": "causal-lm"})})
    assert wanted_sums(config) == ["leakage"]


def trained(*offering, losses=(1.0, 2.0), num_rounds=2):
    """A federation with a round for each loss. By default, the first of two was the best."""
    state = started(
        num_rounds=num_rounds, evaluate_every=1, stopping=StoppingRules("eval_loss", False), scores_answers=True
    )
    for client in map(state.clients.get, offering):
        state = state.with_client(replace(client, profile=replace(client.profile, scores_answers=True)))
    for loss in losses:
        result = Evaluation(100, {"eval_loss": loss, "whole_answers": 0.56}, sums={"loss_spread": (100, 299)})
        state = answered(after(*one_round(), start=state), result)
    return state


def answered(state, result):
    for each in opened(state).assignments:
        state = after(claims(each.client_id), evaluates(each.client_id, evaluation=result), start=state)
    return state


def quality(state):
    return summary_of(state, config_of(), verdict_of(state, 1.0)).quality


def test_the_sites_that_offer_it_score_the_best_round_once():
    state = trained("ada", "bob")
    assert state.start_digest == state.history[0].adapter_digest != state.adapter_digest
    assert state_of(snapshot_of(state)) == state
    vectors = [record_vector(EXACT_MATCH, before=Grade(), after=each) for each in [RIGHT] * 15 + [Grade()] * 5]
    state = answered(state, Evaluation(20, sums={ANSWER_SUMS.name: tuple(np.sum(vectors, axis=0).tolist())}))
    assert state.phase is Phase.FINISHED
    assert state_of(snapshot_of(state)) == state
    found = quality(state)
    assert found.headline == "75 % of the answers match the reference answer"
    assert found.details[:2] == ("95 % interval: 60 % to 86 %.", "Round 0, before training: 0 %.")
    assert "Measured in round 1, the best trained one, on 40 test records at ada, bob." in found.details
    assert found.more[1].startswith("Test loss 1. 95 % interval: 0.804 to 1.196.")


def test_a_failed_scoring_is_no_score_of_0_and_a_leakage_test_waits_for_it():
    scoring = trained(*EVERYBODY)
    state = after(RequestAudit(), AbortRound(2), start=scoring)
    assert (opened(state).quantity, opened(state).attempt) == ("leakage", opened(scoring).attempt + 1)
    assert after(AbortRound(2), start=state).phase is trained().phase is Phase.FINISHED
    assert quality(state).headline == "Test loss 1"
    assert quality(state).details[-1] == "The generated answers have no score: no site has sent one."


def test_sites_with_the_same_questions_all_count_but_add_no_records():
    state = trained("ada", "bob")
    for name, result in (("ada", RIGHT), ("bob", Grade())):
        client = state.clients[name]
        state = state.with_client(replace(client, profile=replace(client.profile, data=DataSummary(test_digest="a"))))
        sums = {ANSWER_SUMS.name: tuple(40 * each for each in record_vector(EXACT_MATCH, before=RIGHT, after=result))}
        state = after(claims(name), evaluates(name, evaluation=Evaluation(40, sums=sums)), start=state)
    assert quality(state).headline.startswith("50 %")
    assert quality(state).details[-1].endswith("on 40 test records at ada, bob.")


def quality_with_short_references_at_one_site():
    state = trained("ada", "bob")
    for name, kinds in (("ada", [ROUGE_L] * 15 + [EXACT_MATCH] * 6), ("bob", [ROUGE_L] * 20)):
        total = np.sum([record_vector(kind, before=Grade(), after=RIGHT) for kind in kinds], axis=0)
        result = Evaluation(len(kinds), sums={ANSWER_SUMS.name: tuple(total.tolist())})
        state = after(claims(name), evaluates(name, evaluation=result), start=state)
    return quality(state)


def test_similar_wording_does_not_hide_how_few_answers_are_identical():
    found = quality_with_short_references_at_one_site()
    assert found.headline == "Answers share 100 % of their wording with the reference answer"
    assert found.details[-1].startswith("This is not the share of right answers")
    assert any(each.startswith("Answers identical to the reference 56.0 %.") for each in found.more)


def test_a_score_of_one_kind_of_reference_explains_its_count():
    found = quality_with_short_references_at_one_site()
    assert "on 35 test records with a long reference, out of 41 answered" in " ".join(found.details)
    assert "(too few records to judge)" in found.more[0]
    assert found.more[0].endswith("on 6 test records with a short reference, out of 41 answered at ada, bob.")
    assert found.more[-1].startswith("Answers are scored on fewer records")


@pytest.mark.parametrize(("loss", "is_unstable"), [(1.19, False), (1.2, True)])
def test_a_loss_is_unstable_only_outside_the_best_round_s_interval(loss, is_unstable):
    state = trained(losses=(1.0, loss))
    assert quality(state).details[0] == "95 % interval: 0.804 to 1.196."
    assert (verdict_of(state, 1.0).trend == "unstable") == is_unstable


@pytest.mark.parametrize(("rises", "trend"), [((1.19,), "plateau"), ((1.06, 1.12, 1.19), "unstable")])
def test_a_rise_within_the_interval_is_no_improvement_and_counts_if_it_lasts(rises, trend):
    assert verdict_of(trained(losses=(1.3, 1.0, *rises), num_rounds=9), 1.0).trend == trend
