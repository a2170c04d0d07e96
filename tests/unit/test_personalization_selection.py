"""Which adapter a site keeps, and what it is told of its gain."""

import pytest

from raflora.worker.personalization.messages import gain_sentence
from raflora.worker.personalization.selection import FEW_RECORDS, Adapter, Outcomes, choose, difference


def right(count: int, of: int = 100) -> tuple[float, ...]:
    """The first `count` records right, the others wrong."""
    return (1.0,) * count + (0.0,) * (of - count)


def outcomes(alone: int, together: int, home: int, of: int = 100) -> Outcomes:
    return Outcomes(right(alone, of), right(together, of), right(home, of))


def test_the_steps_at_home_are_kept_though_another_is_a_little_better() -> None:
    assert choose(outcomes(alone=82, together=83, home=80)) is Adapter.HOME


def test_what_is_clearly_better_is_kept_and_the_best_of_it() -> None:
    assert choose(outcomes(alone=95, together=50, home=80)) is Adapter.ALONE
    assert choose(outcomes(alone=50, together=95, home=80)) is Adapter.TOGETHER
    assert choose(outcomes(alone=95, together=99, home=80)) is Adapter.TOGETHER


def test_few_records_or_one_class_choose_nothing() -> None:
    assert choose(outcomes(alone=10, together=0, home=0, of=FEW_RECORDS)) is Adapter.HOME
    assert choose(Outcomes(right(100), right(0), right(0), num_classes=1)) is Adapter.HOME
    assert choose(Outcomes((), (), ())) is Adapter.HOME


def test_a_difference_is_as_uncertain_as_the_records_on_which_both_differ() -> None:
    # Of 98 records 9 are better and 1 is worse; with one more of each, 12 of 100 differ, by 8 in all.
    found = difference((1.0,) * 9 + (0.0,) * 89, than=(0.0,) * 9 + (1.0,) + (0.0,) * 88)
    assert found.mean == pytest.approx(8 / 98)
    assert found.give_or_take == pytest.approx(1.96 * ((0.12 - 0.08**2) / 100) ** 0.5)
    assert found.is_clear


def test_two_that_agree_on_a_few_records_are_not_taken_for_equal() -> None:
    assert difference(right(6, of=12), than=right(6, of=12)).give_or_take > 0.1


def test_the_sentence_has_both_numbers_their_difference_and_its_uncertainty() -> None:
    told = gain_sentence(outcomes(alone=70, together=75, home=90))
    assert told == ("On your 100 held-out records: alone 70.0 %, with the federation 90.0 % (+20.0, give or take 8.2).")


def test_the_sentence_says_when_nothing_can_be_told_apart() -> None:
    told = gain_sentence(outcomes(alone=80, together=80, home=81))
    assert "(+1.0, give or take 3.3: too close to tell). More held-out records would help: data.test" in told


def test_the_sentence_says_that_alone_is_better() -> None:
    told = gain_sentence(outcomes(alone=95, together=60, home=75))
    assert "alone 95.0 %, with the federation 75.0 % (-20.0, " in told
    assert told.endswith("Alone is better here, and is what you keep.")


@pytest.mark.parametrize(
    ("found", "sentence"),
    [
        (Outcomes((), (), ()), "no records are held out"),
        (outcomes(1, 1, 1, of=1), "your 1 held-out record is too few"),
        (outcomes(9, 1, 1, of=10), "your 10 held-out records are too few"),
        (Outcomes(right(90), right(80), right(85), num_classes=1), "your 100 held-out records are all of one class"),
    ],
)
def test_without_enough_to_go_by_there_is_a_sentence_and_no_number(found: Outcomes, sentence: str) -> None:
    told = gain_sentence(found)
    assert sentence in told
    assert "%" not in told


def test_without_a_training_alone_there_is_nothing_to_compare_with() -> None:
    told = gain_sentence(Outcomes((), right(70), right(90)))
    assert told.startswith("On your 100 held-out records: with the federation 90.0 %; nothing was trained alone")
