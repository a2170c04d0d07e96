"""Joining and a hand-written [data] section read every column that looks like input, or say that they do not."""

import json
import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.data.columns.detection import DetectedColumns, detect_columns
from raflora.worker.data.loading import PreparedExamples, load_data
from raflora.worker.data.records.labels import LabelColumn
from raflora.worker.readers.rows import DataError, Row

TEXTS = "sequence-classification"
LANGUAGE = "causal-lm"
ORGANS = ("lung", "skin")
NOTES = ("a cough since last week", "a rash on the arm")


def rows(*records: dict[str, Any]) -> list[Row]:
    return [Row(f"line {number}", Path(), values) for number, values in enumerate(records, 1)]


def table(**columns: Sequence[Any]) -> list[Row]:
    return rows(*(dict(zip(columns, cells, strict=True)) for cells in zip(*columns.values(), strict=True)))


def following(advice: str) -> DataConfig:
    """Return the settings that the --set flags in a message give when a shell runs them."""
    flags = [shlex.split(flag)[0] for flag in re.findall(r"--set ('[^']*'|[^\s;]+)", advice)]
    return settings_of(WorkerConfig, None, overrides=["model.path=m", "data.train=t", *flags]).data


def joined(task: str, records: Sequence[Row], config: DataConfig = DataConfig()) -> DetectedColumns:
    chosen = {key: getattr(config, key) for key in config.model_fields_set if key.endswith("_column")}
    return detect_columns(task, ORGANS if task == TEXTS else (), records, chosen, config)


class Unchanged:
    def examples(self, rows: Sequence[Row], **_: bool) -> PreparedExamples:
        return PreparedExamples([row.values for row in rows], len(rows))


def loaded(folder: Path, task: str, records: Sequence[Row], config: DataConfig = DataConfig()) -> Sequence[Any]:
    path = folder / "data.jsonl"
    path.write_text("".join(json.dumps(row.values) + "\n" for row in records))
    config = config.model_copy(update={"train": "", "test": str(path)})
    return load_data(config, Unchanged(), seed=0, offline=True, task=task, labels=ORGANS).test


@pytest.mark.parametrize(
    ("task", "records", "columns"),
    [
        (LANGUAGE, table(instruction=["name it"] * 2, input=["", "cough"], output=ORGANS), {"context_column": "input"}),
        (LANGUAGE, table(context=NOTES, question=["where?"] * 2, answer=ORGANS), {"context_column": "context"}),
        (LANGUAGE, table(article=NOTES, summary=ORGANS), {"prompt_column": "article", "response_column": "summary"}),
        (TEXTS, table(hypothesis=NOTES, premise=NOTES[::-1], label=ORGANS), {"text_pair_column": "hypothesis"}),
        (
            TEXTS,
            table(id=["a-1", "a-2"], seen=["2024-01-02 10:00"] * 2, note=NOTES, organ=ORGANS),
            {"text_column": "note"},
        ),
    ],
)
def test_well_known_columns_are_all_read(task: str, records: list[Row], columns: dict[str, str]) -> None:
    assert joined(task, records).columns.items() >= columns.items()


@pytest.mark.parametrize(
    ("task", "records", "unread"),
    [
        (TEXTS, table(text=NOTES, title=["Cough", "Rash"], label=ORGANS), "title"),
        (TEXTS, table(text=NOTES, label=ORGANS, **{"the doctor says": NOTES[::-1]}), "the doctor says"),
        (TEXTS, table(text=NOTES, scan=["1.png", "2.png"], label=ORGANS), "scan"),
        (LANGUAGE, table(prompt=["where?"] * 2, findings=NOTES, response=ORGANS), "findings"),
        (LANGUAGE, table(messages=[[{"role": "user", "content": "<image>"}]], images=[["0.png"]]), "images"),
    ],
)
def test_unread_input_stops_a_join_and_warns_a_worker_until_either_advice_is_followed(
    task: str, records: list[Row], unread: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=repr(unread)) as stopped:
        joined(task, records)
    with capture_logs() as logs:
        loaded(tmp_path, task, records)
    assert [f"data: {line['why']}" for line in logs if line["log_level"] == "warning"] == [str(stopped.value)]

    to_read, _, to_ignore = str(stopped.value).partition("to train without")
    assert unread in joined(task, records, following(to_ignore)).unread
    if "--set" in to_read:
        assert unread not in joined(task, records, following(to_read)).unread


@pytest.mark.parametrize(
    "marks",
    [
        {"lung": [1, 0], "skin": [0, 1]},
        {"label_skin": [False, True], "label_lung": [True, False]},
        {"Lung": ["x", ""], "Skin": ["", "x"]},
        {"is_lung": ["1.0E+00", "0,0"]},
    ],
)
def test_a_column_for_each_class_is_read_by_its_name(marks: dict[str, list[Any]]) -> None:
    records = table(text=NOTES, **marks)
    assert joined(TEXTS, records).one_hot
    assert [LabelColumn("label", ORGANS, one_hot=True).number(row) for row in records] == [0, 1]


def test_class_columns_with_other_names_get_no_flag_that_could_swap_the_classes() -> None:
    with pytest.raises(ConfigError, match="pulmonary and dermal seem to mark one class each") as refused:
        joined(TEXTS, table(text=NOTES, pulmonary=["1", "0"], dermal=["0", "1"]))
    assert "--set" not in str(refused.value)


def test_a_column_of_numbers_is_not_taken_for_the_text() -> None:
    with pytest.raises(ConfigError, match="no column contains text"):
        joined(TEXTS, table(id=["17", "18"], label=ORGANS))


def test_several_classes_in_one_record_are_refused() -> None:
    with pytest.raises(ConfigError, match="line 2: columns lung and skin are marked"):
        joined(TEXTS, table(text=NOTES, lung=[1, 1], skin=[0, 1]))


@pytest.mark.parametrize("config", [DataConfig(), DataConfig(label_column="lung")])
def test_a_hand_written_section_is_never_read_with_swapped_classes(config: DataConfig, tmp_path: Path) -> None:
    records = table(text=NOTES, lung=[1, 0], skin=[0, 1])
    with pytest.raises(DataError) as refused:
        loaded(tmp_path, TEXTS, records, config)
    assert following(str(refused.value)).one_hot


def test_a_label_column_is_not_passed_over_for_another_that_fits() -> None:
    with pytest.raises(ConfigError, match="label and before each contain classes"):
        joined(TEXTS, table(text=NOTES, label=[0, 1], before=ORGANS[::-1]))
    with pytest.raises(ConfigError, match="'category' is named like a label"):
        joined(TEXTS, table(text=NOTES, category=["pulmonary", "dermal"], smoker=[0, 1]))


@pytest.mark.parametrize(
    ("task", "first", "others", "says"),
    [
        (TEXTS, {"text": "a"}, {"text": "b", "label": "lung"}, "'label' is missing from this record"),
        (TEXTS, {"text": " ", "label": "skin"}, {"text": "b", "label": "lung"}, "'text' is empty"),
        (LANGUAGE, {"prompt": "a"}, {"prompt": "b", "response": "c"}, "'response' is missing from this record"),
    ],
)
def test_an_empty_record_is_named_and_can_be_skipped_and_counted(
    task: str, first: dict[str, str], others: dict[str, str], says: str, tmp_path: Path
) -> None:
    records = rows(first, others, others)
    with pytest.raises(ConfigError, match=f"line 1: column {says}.*1 of 3"):
        joined(task, records)
    with pytest.raises(DataError, match=f"line 1: column {says}.*1 of 3") as refused:
        loaded(tmp_path, task, records)
    config = following(str(refused.value))
    joined(task, records, config)
    with capture_logs() as logs:
        assert list(loaded(tmp_path, task, records, config)) == [others, others]
    assert [(line["event"], line["records"]) for line in logs] == [("empty records skipped", 1)]


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("answer", ("4", "5")),
        ("answer", (4, 5)),
        ("findings_at_admission", ("no fever at all", "red and dry skin")),
        ("product_name", ("soft red wool scarf", "small steel tea pot")),
        ("target_sentence", ("ein Husten seit Tagen", "ein Ausschlag am Arm")),
        ("system_message", ("Be brief.", "Be brief.")),
    ],
)
def test_a_column_of_input_is_not_dropped_silently(name: str, cells: Sequence[Any]) -> None:
    with pytest.raises(ConfigError, match=f"column '{name}' holds text that the model would not see"):
        joined(LANGUAGE, table(text=NOTES, **{name: cells}))


@pytest.mark.parametrize("name", ["author_name", "created_at", "class_description"])
def test_metadata_and_descriptions_of_classes_are_not_input(name: str) -> None:
    records = table(text=NOTES, label=ORGANS, **{name: ("one two three", "four five six")})
    assert joined(TEXTS, records).unread == (name,)


def test_a_numeric_input_is_not_dropped_silently() -> None:
    with pytest.raises(ConfigError, match="column 'input' holds"):
        joined(LANGUAGE, table(instruction=NOTES, input=(3, 4), output=("yes", "no")))
