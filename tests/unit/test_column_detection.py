"""How `raflora worker --join` detects the columns from a table's first records."""

from pathlib import Path
from typing import Any

import pytest

from raflora.common.errors import ConfigError
from raflora.worker.data.columns.detection import DetectedColumns, detect_columns
from raflora.worker.readers.rows import Row

URGENT = ("no", "yes")


def rows(*records: dict[str, Any]) -> list[Row]:
    return [Row(f"line {number}", Path(), values) for number, values in enumerate(records, 2)]


def test_the_label_column_holds_classes_and_the_text_column_the_longest_texts() -> None:
    table = rows(
        {"id": 1, "ward": "B2", "note": "Chest pain since noon", "urgent": "Yes"},
        {"id": 0, "ward": "A1", "note": "Asks for a copy of a letter", "urgent": "no"},
    )
    found = detect_columns("sequence-classification", URGENT, table)
    assert found == DetectedColumns({"text_column": "note", "label_column": "urgent"}, "note", "urgent")


def test_class_indices_count_only_if_no_column_has_class_names() -> None:
    table = rows({"text": "Chest pain", "class": 1}, {"text": "A letter", "class": 0})
    assert detect_columns("sequence-classification", URGENT, table).target == "class"


def test_two_class_columns_are_ambiguous_unless_one_is_named_label_or_chosen() -> None:
    table = rows({"text": "Chest pain", "urgent": "yes", "seen": "no"})
    with pytest.raises(ConfigError, match="urgent and seen each contain classes; choose one: --set"):
        detect_columns("sequence-classification", URGENT, table)
    assert detect_columns("sequence-classification", URGENT, table, {"label_column": "seen"}).target == "seen"
    table = rows({"text": "Chest pain", "Label": "yes", "seen": "no"})
    assert detect_columns("sequence-classification", URGENT, table).target == "Label"


def test_a_missing_chosen_column_is_reported_with_the_existing_columns() -> None:
    table = rows({"note": "Chest pain", "department": "A1"})
    with pytest.raises(
        ConfigError, match=r"data.label_column: there is no column 'deparment'; the columns are note, depart"
    ):
        detect_columns("sequence-classification", ("A1", "B2"), table, {"label_column": "deparment"})


def test_a_table_without_classes_or_texts_says_which_columns_it_has() -> None:
    with pytest.raises(
        ConfigError, match=r"no column contains the federation's 2 labels .* the columns are text, urgent"
    ):
        detect_columns("sequence-classification", URGENT, rows({"text": "Chest pain", "urgent": "perhaps"}))
    with pytest.raises(ConfigError, match="no column contains text; the columns are age"):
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
        ({"messages": [{"content": "2+2?"}, {"content": "4"}], "answer": "4", "question": "2+2?"}, {}),
        ({"text": "Once upon a time"}, {}),
    ],
)
def test_prompt_and_response_columns_are_detected_by_common_names(
    record: dict[str, Any], columns: dict[str, str]
) -> None:
    assert detect_columns("causal-lm", (), rows(record)).columns == columns
