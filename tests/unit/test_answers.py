"""Answer matching, and finding the correct choice of a multiple-choice record."""

import json
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from raflora.worker.config import DataConfig
from raflora.worker.data.records.answers import (
    Choices,
    answered_number,
    choices_of,
    normalize_answer,
    options_in,
)
from raflora.worker.data.records.conversations import response_in
from raflora.worker.data.records.turns import parse_turns
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer_protocol import EXACT, LAST_NUMBER

CONFIG = DataConfig(test="test.jsonl")
CITIES = ["Paris", "Rome", "Oslo"]


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("Natalia sold 48/2 = 24 clips.\n#### 72", "72"),
        ("#### 1,234", "1234"),
        ("#### $1,234.50 in all", "1234.50"),
        ("#### 42\n\nQuestion: 7 apples and 3 pears?\n#### 10", "42"),  # the model generated another question
        ("so it is 5 ####", "5"),
        ("first 3, then 18.", "18"),
        ("It cost $-5, no: -$5", "-5"),
        ("7-2 is 5, and 7-2", "2"),
        ("x = -12", "-12"),
        ("#### \u22125", "-5"),
        ("it is \u2212$1,200.5", "-1200.5"),
        ("7\u22122 is 5, and 7\u22122", "2"),
        ("half is .5", ".5"),
        ("in 2026, 1000000000000000000001", "1000000000000000000001"),
    ],
)
def test_the_number_of_an_answer_is_the_marked_one_or_the_last(text: str, number: str) -> None:
    assert answered_number(text) == Decimal(number)


@pytest.mark.parametrize("text", ["", "no number", "####", "#### none", "..., $ -"])
def test_an_answer_without_a_number_has_none(text: str) -> None:
    assert answered_number(text) is None


@pytest.mark.parametrize(
    ("match", "answer", "response", "is_right"),
    [
        (LAST_NUMBER, "therefore 72.0", "#### 72", True),
        (LAST_NUMBER, "#### 1234", "1,234", True),
        (LAST_NUMBER, "#### 73", "#### 72", False),
        (LAST_NUMBER, "I do not know", "#### 72", False),
        (EXACT, "  the  same\nwords ", "the same words", True),
        (EXACT, "72.0", "72", False),
        (EXACT, "The same words", "the same words", False),
    ],
)
def test_answers_are_compared_after_normalization(match: str, answer: str, response: str, is_right: bool) -> None:
    assert (normalize_answer(match, answer) == normalize_answer(match, response)) is is_right


def row(choices: Any, answer: Any) -> Row:
    return Row("test.jsonl, line 7", Path(), {"choices": choices, "answer": answer})


@pytest.mark.parametrize(
    ("choices", "answer", "right"),
    [
        (CITIES, 1, 1),
        (CITIES, "1", 1),
        (CITIES, "B", 1),
        (CITIES, " Rome ", 1),
        (tuple(CITIES), 0, 0),
        (json.dumps(CITIES), "C", 2),  # a cell of a csv file
        (["2", "1", "0"], "1", 1),  # the text takes precedence over an index
        (["2", "4", "0", "1"], 2, 2),  # but not if the file stores a number, as MMLU does
        (["B", "A"], "A", 1),  # the text also takes precedence over a letter
        ({"text": CITIES, "label": ["1", "2", "3"]}, "1", 0),  # as in ARC
        ({"text": CITIES, "label": ["A", "B", "C"]}, "C", 2),
    ],
)
def test_the_right_choice_is_named_by_text_label_letter_or_number(choices: Any, answer: Any, right: int) -> None:
    assert choices_of(row(choices, answer), CONFIG) == Choices(tuple(_texts(choices)), right)


def _texts(choices: Any) -> list[str]:
    choices = json.loads(choices) if isinstance(choices, str) else choices
    return list(choices["text"] if isinstance(choices, dict) else choices)


@pytest.mark.parametrize(
    ("choices", "answer", "sentence"),
    [
        (CITIES, 3, "column 'answer' holds 3, which is none of the 3 choices ('Paris', 'Rome', 'Oslo')"),
        (CITIES, -1, "which is none"),
        (CITIES, "Bern", "holds 'Bern', which is none"),
        (CITIES, True, "which is none"),
        (CITIES, "D", "its letter (A is the first) or its number (0 is the first)"),
        (["Paris"], 0, "column 'choices' holds ['Paris']; a list of two or more texts is expected"),
        (["Paris", " "], 0, "a list of two or more texts"),
        (["Paris", 7], 0, "a list of two or more texts"),
        ("Paris, Rome", 0, "holds 'Paris, Rome'; a list of texts is expected, in csv as JSON"),
        (7, 0, "column 'choices' holds 7; a list of texts is expected"),
        ({"texts": CITIES}, 0, "a list of texts is expected"),
    ],
)
def test_invalid_choices_are_reported_with_their_location_and_the_expected_form(
    choices: Any, answer: Any, sentence: str
) -> None:
    with pytest.raises(DataError) as error:
        choices_of(row(choices, answer), CONFIG)
    assert str(error.value).startswith("test.jsonl, line 7: column")
    assert sentence in str(error.value)


def test_a_missing_column_error_lists_the_existing_columns() -> None:
    with pytest.raises(DataError, match="column 'choices' does not exist; the columns are question"):
        choices_of(Row("test.jsonl, line 1", Path(), {"question": "?"}), CONFIG)


@pytest.mark.parametrize(
    "cells",
    [
        {"o": ["S. aureus", "B. cereus"]},
        {"o": ["A) S. aureus", "B) B. cereus"]},
        {"o_w": "S. aureus", "o_x": "B. cereus"},
    ],
)
def test_options_are_lettered_and_keep_their_text(cells):
    assert options_in(Row("", Path(), cells), list(cells)) == {"A": "S. aureus", "B": "B. cereus"}


def test_answers_are_matched_without_their_reasoning():
    assert normalize_answer("exact", "<think>\nIt helps.\n</think>\n\nRest") == "Rest"


def test_a_message_with_an_unknown_role_is_not_trained_as_json():
    with pytest.raises(DataError, match="role 'doctor'"):
        response_in(Row("", Path(), {"chosen": [{"role": "doctor", "content": "Rest"}]}), "chosen")


def test_a_result_shows_that_an_answer_with_text_calls_a_tool():
    answer = {"role": "assistant", "content": "Wait.", "actions": [{"tool": "labs", "args": {"n": 1}}]}
    assert not parse_turns([answer], "")[0].calls
    assert parse_turns([answer, {"role": "tool", "content": "ok"}], "")[0].calls[0]["function"]["name"] == "labs"
