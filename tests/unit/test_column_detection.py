"""What `raflora worker --join` makes of a table's first records."""

from pathlib import Path
from typing import Any

import pytest

from raflora.cli.joining.columns import DetectedColumns, detect_columns
from raflora.common.errors import ConfigError
from raflora.worker.readers.rows import Row

URGENT = ("no", "yes")


def rows(*records: dict[str, Any]) -> list[Row]:
    return [Row(f"line {number}", Path(), values) for number, values in enumerate(records, 2)]


def test_the_class_is_the_column_of_classes_and_the_text_that_of_the_longest_texts() -> None:
    table = rows(
        {"id": 1, "ward": "B2", "note": "Chest pain since noon", "urgent": "Yes"},
        {"id": 0, "ward": "A1", "note": "Asks for a copy of a letter", "urgent": "no"},
    )
    found = detect_columns("sequence-classification", URGENT, table)
    assert found == DetectedColumns({"text_column": "note", "label_column": "urgent"}, "note", "urgent")


def test_a_number_is_a_class_only_where_no_column_names_one() -> None:
    table = rows({"text": "Chest pain", "class": 1}, {"text": "A letter", "class": 0})
    assert detect_columns("sequence-classification", URGENT, table).learnt == "class"


def test_two_columns_of_classes_are_asked_back_unless_one_is_called_label_or_chosen() -> None:
    table = rows({"text": "Chest pain", "urgent": "yes", "seen": "no"})
    with pytest.raises(ConfigError, match="urgent and seen all hold classes; say which: --set"):
        detect_columns("sequence-classification", URGENT, table)
    assert detect_columns("sequence-classification", URGENT, table, {"label_column": "seen"}).learnt == "seen"
    table = rows({"text": "Chest pain", "Label": "yes", "seen": "no"})
    assert detect_columns("sequence-classification", URGENT, table).learnt == "Label"


def test_a_chosen_column_that_is_not_there_is_named_with_those_that_are() -> None:
    table = rows({"note": "Chest pain", "department": "A1"})
    with pytest.raises(ConfigError, match=r"data.label_column: there is no column 'deparment'; there are note, depart"):
        detect_columns("sequence-classification", ("A1", "B2"), table, {"label_column": "deparment"})


def test_a_table_without_classes_or_texts_says_which_columns_it_has() -> None:
    with pytest.raises(ConfigError, match=r"no column holds the federation's 2 labels .* its columns are text, urgent"):
        detect_columns("sequence-classification", URGENT, rows({"text": "Chest pain", "urgent": "perhaps"}))
    with pytest.raises(ConfigError, match="no column holds texts; its columns are age"):
        detect_columns("sequence-classification", URGENT, rows({"age": 42, "urgent": "yes"}))


@pytest.mark.parametrize(("cell", "says"), [("yess", "holds 'yess', which is none of"), ("", "is empty")])
def test_a_single_wrong_label_is_named_with_its_record(cell: str, says: str) -> None:
    table = rows(*({"text": "A letter", "urgent": label} for label in ("yes", "no", cell)))
    with pytest.raises(ConfigError, match=f"line 4: column 'urgent' {says}"):
        detect_columns("sequence-classification", URGENT, table)


@pytest.mark.parametrize(
    ("record", "columns"),
    [
        ({"Question": "2+2?", "Answer": "4"}, {"prompt_column": "Question", "response_column": "Answer"}),
        ({"messages": [], "answer": "4", "question": "?"}, {}),
        ({"text": "Once upon a time"}, {}),
    ],
)
def test_questions_and_answers_are_found_by_how_people_call_them(
    record: dict[str, Any], columns: dict[str, str]
) -> None:
    assert detect_columns("causal-lm", (), rows(record)).columns == columns
