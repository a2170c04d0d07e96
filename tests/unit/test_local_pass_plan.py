"""What a language model's site trains after the federation, which adapter it keeps, and what it is told."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.reports.knowledge import Knowledge
from raflora.worker.agent.personalization.gain import table_lines
from raflora.worker.agent.personalization.initialization import strongest_first, with_frozen_directions
from raflora.worker.agent.personalization.local_pass.plan import (
    FRACTIONS,
    Choice,
    Evidence,
    SiteAdapter,
    choose,
    for_what_is_left,
    interpolated,
    next_lower,
    plan_for,
    truncated,
    with_slice_of,
)
from raflora.worker.agent.personalization.local_pass.report import gain_of
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import mean_difference
from raflora.worker.trainer_protocol import Evaluated

ROUND = TrainingPlan(1e-3, 0, 1.0, 8, 0.0, 1.0, 0, 7, recipe_name="5", freezes_token_layers=True)


def three_passes_in(count):
    return [replace(ROUND, local_steps=270 // count, learning_rate=1e-3 / n, seed=n) for n in range(1, count + 1)]


def test_the_plan_does_not_depend_on_the_rounds():
    plan = plan_for(three_passes_in(9), 720)
    assert plan == plan_for(three_passes_in(90), 720)
    assert (plan.own.plan.local_steps, plan.alone.plan.local_steps) == (90 + 38, 270 + 38)
    assert not plan.own.plan.freezes_token_layers


@pytest.mark.parametrize(("records", "steps"), [(1, 2), (80, 20), (512, 128), (1024, 128), (8000, 1000)])
def test_only_a_small_site_repeats_its_records(records, steps):
    assert plan_for(three_passes_in(9), records).own.plan.local_steps == steps


@pytest.mark.parametrize(("records", "steps", "factor"), [(1024, 384, 1), (2048, 800, 2), (4096, 1536, 3)])
def test_only_a_long_baseline_has_a_higher_learning_rate(records, steps, factor):
    plan = plan_for([replace(ROUND, local_steps=steps, uses_adapter_muon=True)], records)
    assert (plan.own.plan.learning_rate, plan.alone.plan.learning_rate) == pytest.approx((1e-3, factor * 1e-3))
    with_adamw = plan_for([replace(ROUND, local_steps=steps)], records)  # its steps do not shrink in a long run
    assert with_adamw.alone.plan.learning_rate == 1e-3


def test_the_export_computes_the_trained_slice_the_remainder_and_the_core():
    def drawn(*shape):
        return random.standard_normal(shape).astype(np.float32)

    random = np.random.default_rng(0)
    inputs, outputs, core = drawn(4, 9), drawn(5, 4), drawn(4, 4)
    trained = Factors(drawn(2, 9), drawn(5, 2))
    start = SiteAdapter(
        Adapter({"q": Factors(inputs[:2], outputs[:, :2])}, {}), {"q": Factors(inputs[2:], outputs[:, 2:])}
    )
    own = interpolated(start, Adapter({"q": trained}, {name_of_core("q"): core}), 1.0)
    found = strongest_first(with_frozen_directions(own.adapter, own.remainder, scaling=2.0)).modules["q"]

    mixed = outputs / np.linalg.norm(outputs, axis=0) @ core @ (inputs / np.linalg.norm(inputs, axis=1)[:, None])
    expected = 2 * trained.lora_B @ trained.lora_A + outputs[:, 2:] @ inputs[2:] + mixed
    np.testing.assert_allclose(2 * found.lora_B @ found.lora_A, expected, atol=1e-4)
    assert found.rank == 6
    assert (np.diff(np.linalg.norm(found.lora_B, axis=0)) <= 0).all()


def test_a_rank_that_does_not_fit_is_halved_down_to_that_of_the_rounds():
    assert [next_lower(rank, own=6) for rank in (20, 10)] == [10, 6]


def held_of_rank_six():
    random = np.random.default_rng(0)
    inputs, outputs = (random.standard_normal(shape).astype(np.float32) for shape in ((6, 9), (7, 6)))
    return SiteAdapter.divided(Adapter({"q": Factors(inputs, outputs)}, {}), 2, scaling=2.0), outputs @ inputs


def function_of(held):
    factors = with_frozen_directions(held.adapter, held.remainder, scaling=2.0).modules["q"]
    return 2 * factors.lora_B @ factors.lora_A


@pytest.mark.parametrize("rank", [2, 4, 6])
def test_a_larger_slice_computes_the_same(rank):
    held, expected = held_of_rank_six()
    wider = with_slice_of(rank, held, scaling=2.0)
    assert (wider.adapter.rank, wider.rank, bool(wider.remainder)) == (rank, 6, rank < 6)
    np.testing.assert_allclose(function_of(wider), expected, atol=1e-5)


def test_a_model_is_truncated_to_its_strongest_directions():
    held, whole = held_of_rank_six()
    left, strengths, right = np.linalg.svd(whole)
    model = truncated(held, 4, scaling=2.0)
    assert (model.adapter.rank, model.rank) == (2, 4)
    np.testing.assert_allclose(function_of(model), left[:, :4] * strengths[:4] @ right[:4], atol=1e-4)


def choose_by_loss(losses):
    return choose({fraction: Evidence(own) for fraction, own in losses.items()})


def test_right_answers_decide_before_facts_and_facts_before_the_loss():
    def chosen(right, known):
        losses = (1.0, 2.0, 3.0)
        found = zip(FRACTIONS, losses, right, known, strict=True)
        return choose({at: Evidence([loss] * 6, [1] * n + [0] * (6 - n), Knowledge(40, k)) for at, loss, n, k in found})

    assert chosen(right=(3, 3, 4), known=(30, 30, 31)).kept is Kept.TOGETHER
    assert chosen(right=(3, 3, 4), known=(10, 20, 30)) == Choice(Kept.HOME, 0.75)
    assert chosen(right=(1, 6, 2), known=(10, 20, 30)) == Choice(Kept.HOME, 0.5)


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ((4, 2, 1), Choice(Kept.HOME, 0.75)),
        ((4, 1, 2), Choice(Kept.HOME, 0.5)),
        ((1, 2, 3), Choice(Kept.TOGETHER, 0.5)),
    ],
)
def test_the_lowest_loss_wins(losses, expected):
    by_fraction = {fraction: [loss] * 6 for fraction, loss in zip(FRACTIONS, losses, strict=True)}
    assert choose_by_loss(by_fraction) == expected


@pytest.mark.parametrize("other", [0.0, 0.75])
def test_only_a_clear_lead_moves_a_site_from_half_of_the_way(other):
    losses = {fraction: [2.0] * 7 for fraction in FRACTIONS} | {0.5: [1.0] * 7}
    unsteady = losses | {other: [0.9] * 5 + [1.1] * 2}
    assert np.mean(unsteady[other]) < 1.0
    assert choose_by_loss(unsteady) == Choice(Kept.HOME, 0.5)
    steady = choose_by_loss(losses | {other: [0.9] * 6 + [1.0]})
    assert steady == (Choice(Kept.HOME, other) if other else Choice(Kept.TOGETHER, 0.5))


@pytest.mark.parametrize(("count", "kept"), [(0, Kept.HOME), (1, Kept.HOME), (3, Kept.HOME), (4, Kept.TOGETHER)])
def test_a_choice_needs_four_records(count, kept):
    assert choose_by_loss({fraction: [1 + fraction] * count for fraction in FRACTIONS}).kept is kept


def test_a_site_whose_pass_has_diverged_keeps_the_global_adapter():
    assert choose_by_loss({0.0: [1.0] * 6}).kept is Kept.TOGETHER


@pytest.mark.parametrize("count", [4, 7, 30, 200])
def test_the_interval_of_losses_is_students(count):
    values = np.random.default_rng(0).standard_normal(count)
    expected = stats.t.ppf(0.975, count - 1) * stats.sem(values)
    assert mean_difference(values.tolist(), [0.0] * count).give_or_take == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(("records", "wins", "verdict"), [(6, 3, "too close to tell"), (12, 7, "clearly better")])
def test_a_few_more_right_answers_are_no_clear_gain(records, wins, verdict):
    def scores(right):
        outcomes = (1.0,) * right + (0.0,) * (records - right)
        return Evaluated(records, {}, outcomes, metric="exact_match", losses=(2.0,) * records)

    found = {Kept.ALONE: scores(2), Kept.TOGETHER: scores(2), Kept.HOME: scores(2 + wins)}
    gain = gain_of(Choice(Kept.HOME), found, records + 4, ())
    is_clear = stats.binomtest(wins, wins).pvalue < 0.05
    assert f"alone ({verdict})" in gain.sentence
    assert (gain.home - gain.alone > gain.give_or_take) == is_clear


def test_a_missing_baseline_is_no_zero_and_word_overlap_no_percentage():
    found = Evaluated(12, {"score_by_chance": 0.5}, (0.4,) * 12, metric="rouge_l", losses=(2.0,) * 12)
    gain = gain_of(Choice(Kept.HOME), {Kept.TOGETHER: found, Kept.HOME: found}, 18, ())
    shown = "\n".join([*table_lines(gain), gain.sentence])
    assert gain.as_json()["alone"] is None
    assert "%" not in shown
    assert "Local-only" not in shown
    assert "no higher than the best constant answer" in shown


@pytest.mark.parametrize(("missed", "rate"), [(1.0, 1e-3), (0.3, 1e-3), (0.2, 5e-4), (0.1, None), (0.0, None)])
def test_the_pass_gets_the_less_of_the_rate_the_more_of_the_sites_records_is_learned(missed, rate):
    stage = for_what_is_left(plan_for([replace(ROUND, local_steps=4)], 96).own, missed)
    assert (stage and stage.plan.learning_rate) == (rate and pytest.approx(rate))
