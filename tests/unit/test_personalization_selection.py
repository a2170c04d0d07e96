"""Which adapter a site keeps, and the sentence that reports its gain."""

import pytest

from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.agent.personalization.local_only.baseline import searched_stages
from raflora.worker.agent.personalization.messages import gain_sentence, unmeasured_note
from raflora.worker.agent.personalization.recipe import Stage
from raflora.worker.agent.personalization.selection import (
    FEW_RECORDS,
    Adapter,
    Outcomes,
    Personalization,
    choose,
    difference,
    unmeasured_classes,
    with_better_personalization,
)


def right(count: int, of: int = 100) -> tuple[float, ...]:
    """Return outcomes in which only the first `count` records are correct."""
    return (1.0,) * count + (0.0,) * (of - count)


def outcomes(alone: int, together: int, home: int, of: int = 100) -> Outcomes:
    return Outcomes(right(alone, of), right(together, of), right(home, of))


def test_the_personalized_adapter_is_kept_if_another_is_only_slightly_better() -> None:
    assert choose(outcomes(alone=81, together=81, home=80)) is Adapter.HOME


def test_a_lead_of_one_standard_error_decides_even_if_it_is_not_significant() -> None:
    assert choose(outcomes(alone=4, together=8, home=5, of=13)) is Adapter.TOGETHER
    told = gain_sentence(outcomes(alone=8, together=4, home=5, of=13))
    assert "too close to tell). The local-only adapter knows nothing that other sites have taught" in told


def test_the_class_prior_replaces_fine_tuning_only_if_it_scores_higher() -> None:
    fine_tuned = outcomes(alone=85, together=70, home=80)
    better = with_better_personalization(fine_tuned, right(90))
    assert (better.home, better.personalization) == (right(90), Personalization.CLASS_PRIOR)
    for class_prior in ((), right(35), right(80)):
        assert with_better_personalization(fine_tuned, class_prior) == fine_tuned
    too_few = outcomes(0, 0, 0, of=FEW_RECORDS)
    assert with_better_personalization(too_few, right(9, FEW_RECORDS)) == too_few


def test_a_class_is_measured_only_with_training_records_and_four_test_records() -> None:
    assert unmeasured_classes(trained=(90, 0, 2, 40, 0), tested=(10, 0, 0, 3, 9)) == [1, 2, 3, 4]
    assert unmeasured_classes(trained=(90, 1), tested=(4, 4)) == []
    assert unmeasured_classes(trained=(90, 90), tested=()) == [0, 1]
    assert "2 of 5 classes (a, c)" in unmeasured_note("ac", 5)
    assert not unmeasured_note((), 5)


def test_the_local_only_adapter_is_never_kept() -> None:
    assert choose(outcomes(alone=95, together=50, home=80)) is Adapter.HOME
    assert choose(outcomes(alone=99, together=95, home=80)) is Adapter.TOGETHER


def test_the_global_adapter_is_kept_with_few_records_or_one_class() -> None:
    assert choose(outcomes(alone=0, together=0, home=10, of=FEW_RECORDS)) is Adapter.TOGETHER
    assert choose(Outcomes(right(0), right(0), right(100), num_classes=1)) is Adapter.TOGETHER
    assert choose(Outcomes((), (), ())) is Adapter.TOGETHER


def test_the_confidence_interval_depends_on_the_records_where_the_adapters_differ() -> None:
    # Of 98 records, 9 are better and 1 is worse. With one more of each, 12 of 100 differ, for a net gain of 8.
    found = difference((1.0,) * 9 + (0.0,) * 89, than=(0.0,) * 9 + (1.0,) + (0.0,) * 88)
    assert found.mean == pytest.approx(8 / 98)
    assert found.give_or_take == pytest.approx(1.96 * ((0.12 - 0.08**2) / 100) ** 0.5)
    assert found.is_clear


def test_agreement_on_a_few_records_leaves_a_wide_confidence_interval() -> None:
    assert difference(right(6, of=12), than=right(6, of=12)).give_or_take > 0.1


def test_the_sentence_has_both_numbers_their_difference_and_its_uncertainty() -> None:
    told = gain_sentence(outcomes(alone=70, together=75, home=90))
    assert told == (
        "On your 100 test records: local-only 70.0 %, personalized 90.0 % (+20.0 +/- 8.2 at 95 % confidence)."
    )
    assert "federated 95.0 %" in gain_sentence(outcomes(alone=70, together=95, home=75))


def test_the_sentence_says_when_the_difference_is_not_significant() -> None:
    told = gain_sentence(outcomes(alone=80, together=80, home=81))
    assert "(+1.0 +/- 3.3 at 95 % confidence: too close to tell). More test records would help (data.test" in told


def test_the_sentence_says_when_local_only_training_is_better() -> None:
    told = gain_sentence(outcomes(alone=95, together=60, home=75))
    assert "local-only 95.0 %, personalized 75.0 % (-20.0 +/- " in told
    assert told.endswith("to use it, pass STATE_DIR/local-only.")


@pytest.mark.parametrize(
    ("found", "sentence"),
    [
        (Outcomes((), (), ()), "there is no test split"),
        (outcomes(1, 1, 1, of=1), "your 1 test record is too few"),
        (outcomes(9, 1, 1, of=10), "your 10 test records are too few"),
        (Outcomes(right(90), right(80), right(85), num_classes=1), "your 100 test records are all of one class"),
    ],
)
def test_insufficient_test_data_gives_a_reason_and_no_score(found: Outcomes, sentence: str) -> None:
    told = gain_sentence(found)
    assert sentence in told
    assert "%" not in told


def test_without_a_local_only_baseline_there_is_no_comparison() -> None:
    told = gain_sentence(Outcomes((), right(70), right(90)))
    assert told.startswith("On your 100 test records: personalized 90.0 %; no local-only baseline was trained")


@pytest.mark.parametrize(("rate", "tried"), [(1e-3, [1e-3, 4e-3, 16e-3]), (1e-2, [1e-2, 4e-2]), (0.1, [0.1])])
def test_the_baseline_searches_higher_learning_rates_up_to_a_limit(rate, tried):
    plan = TrainingPlan(rate, 10, 0.0, 4, 0.0, 1.0, 0, 7)
    assert [stage.plan.learning_rate for stage in searched_stages(Stage(plan, decays=True)).values()] == tried
