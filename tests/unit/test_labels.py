"""Matching a cell to a class label: a cell means the class that a person would read in it, or is rejected."""

from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from raflora.worker.data.records.labels import LabelColumn
from raflora.worker.readers.rows import ClassName, DataError, Row

STARS = ("1", "2", "3", "4", "5")
MOODS = ("sad", "fine", "happy")
LONG = ("123456789012345678", "123456789012345679")


def label(value: Any, labels: tuple[str, ...]) -> str:
    return labels[LabelColumn("label", labels).number(Row("a.csv, line 7", Path(), {"label": value}))]


@pytest.mark.parametrize(
    ("labels", "values", "found"),
    [
        (MOODS, ["happy", " Happy ", "HAPPY", 2, "2", 2.0, "2.0"], "happy"),
        (STARS, ["1", 1, 1.0, "1.0", "01", "1,0", "1e0", ClassName("1")], "1"),
        (("01", "02", "03"), [1, "1", "01", "1.000"], "01"),
        (("1.0", "1.5", "2.0"), ["1.5", 1.5, "1,5", "1.50"], "1.5"),
        (("false", "true"), [True, "TRUE", "True", "t", "WAHR", 1, "1"], "true"),
        (("True", "False"), [False, "FALSE", "f", "falsch"], "False"),
        (("0", "1"), [True, "true", 1, 1.0], "1"),
        (("no", "yes", "unknown"), [True, "TRUE", "Ja", 1], "yes"),
        (("nein", "ja"), [False, "No", "falsch", 0], "nein"),
        (("yes", "no"), [True, "Ja", 0], "yes"),  # a number is a class index
        (("ja", "no", "de"), [0, "JA"], "ja"),  # languages
        (("a b", "c"), ["a\nb", "A  b", "a\u00a0b"], "a b"),
        (("None", "NULL", "Mild"), ["None"], "None"),
        (("None", "NULL", "Mild"), ["NULL"], "NULL"),
        (("Yes", "yes", "no"), ["yes"], "yes"),
        (("café", "thé"), ["cafe\u0301"], "café"),
        (MOODS, [["happy"], ("happy",), {"choices": ["happy"]}, '["happy"]', "['happy']"], "happy"),
        (STARS, [["1"], {"rating": 1}], "1"),
        (("042", "038"), ["042", "42", 42, 42.0], "042"),  # a numeric cell lost its leading zero
        (("042", "0389"), ["0389"], "0389"),
        (("5", "10", "15"), ["05", 5, "5.0"], "5"),
        (tuple(str(number) for number in range(120)), ["7", "07", "007", 7, 7.0], "7"),
        (LONG, ["123456789012345679", 123456789012345679, Decimal(LONG[1])], "123456789012345679"),
    ],
)
def test_a_name_is_found_however_it_is_spelled(labels: tuple[str, ...], values: list[Any], found: str) -> None:
    assert [label(value, labels) for value in values] == [found] * len(values)


@pytest.mark.parametrize(
    ("labels", "values"),
    [
        (STARS, [0, "0", 6, "1,000", True, 1.5]),  # 0 stars are not the first of the labels
        (("01", "02", "03"), [0, "0"]),
        (("True", "False"), [1, "1", 0]),  # the value and the index suggest different classes
        (("1", "1000"), ["1.000", "1,000"]),
        (("None", "Mild", "Severe"), ["sever", float("inf"), "nil"]),
        (("Yes", "yes", "no"), ["YES"]),  # ambiguous
        (("crane", "gull", "crane"), ["crane"]),
        (MOODS, [True, -1, 3, "1.5", "١٢٣", [1], ClassName("1")]),
        (("female", "male"), ["f", False]),
        (MOODS, [["sad", "happy"], '["sad", "happy"]', [], {"sad": 1}]),
        (("042", "0389"), ["0042", "42", 42, 42.0, 389, "389", "00389"]),  # ICD-9 codes
        (("042", "038"), ["0042"]),
        (("250", "4280"), ["0250", "04280"]),
        (("42", "042"), [42, 42.0]),
        (("42", "10"), ["042"]),
        (("1e2", "3f4"), ["100", 100]),
        (LONG, [123456789012345680, float(LONG[0]), "1.2345678901234568e+17", "1.23457E+17"]),
    ],
)
def test_an_unknown_or_ambiguous_label_is_rejected(labels: tuple[str, ...], values: list[Any]) -> None:
    for value in values:
        with pytest.raises(
            DataError, match=rf"line 7: column 'label' holds .* none of the federation's {len(labels)} "
        ):
            label(value, labels)


@pytest.mark.parametrize("value", [None, float("nan"), "", " "])
def test_a_missing_label_is_empty_even_if_a_class_is_named_none_or_nan(value: Any) -> None:
    with pytest.raises(DataError, match="column 'label' is empty"):
        label(value, ("None", "nan", "Mild"))
