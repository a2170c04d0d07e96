"""Class indices for numeric labels (0 and 1 for 3 and 7) are accepted only from sites that already took part."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.classes import check_classes
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.records.labels import LabelColumn
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.site_state.egress import REPORT, EgressEntry, record
from raflora.worker.trainer.legacy_labels import read_with_legacy_labels


def classes_of(cells: Sequence[object], labels: Sequence[str], state_dir: Path) -> tuple[list[int], str]:
    rows = [Row("a.csv", Path(), {"label": cell}) for cell in cells]
    return read_with_legacy_labels(
        lambda names: [LabelColumn("label", names).number(row) for row in rows], labels, state_dir
    )


@pytest.fixture
def veteran(tmp_path: Path) -> Path:
    record(tmp_path, EgressEntry("update", round=1), time="2026-11-23T10:00:00+00:00")
    return tmp_path


def test_an_existing_site_continues_and_is_warned_about_its_class_indices(veteran: Path) -> None:
    found, numbers = classes_of(["0", 1, "1"], ("3", "7"), veteran)
    assert found == [0, 1, 1]
    assert "(0 is 3, 1 is 7)" in numbers
    assert classes_of(["7", 3], ("3", "7"), veteran) == ([1, 0], "")


def test_a_new_site_is_rejected(tmp_path: Path) -> None:
    record(tmp_path, EgressEntry("join"), time="2026-11-23T10:00:00+00:00")
    with pytest.raises(DataError, match="holds '0', which is none of the federation's 2 labels"):
        classes_of(["0", "1"], ("3", "7"), tmp_path)


@pytest.mark.parametrize(
    ("cells", "labels"),
    [
        (["0", "4"], ("1", "2", "3", "4", "5")),  # 4 has always been the label 4, and 0 silently 1
        (["0", "3"], ("3", "7")),
        (["0", "2"], ("3", "7")),
        (["0", "1"], ("True", "False")),  # 1 is true, or the second
        (["sad"], ("glad", "mad")),
    ],
)
def test_ambiguous_labels_are_rejected_even_from_an_existing_site(
    veteran: Path, cells: list[str], labels: Sequence[str]
) -> None:
    with pytest.raises(DataError, match="none of the federation's"):
        classes_of(cells, labels, veteran)


def test_records_are_read_once_if_the_task_has_no_classes(veteran: Path) -> None:
    reads = []

    def read(labels: Sequence[str]) -> None:
        reads.append(labels)
        raise DataError("line 3")

    with pytest.raises(DataError, match="line 3"):
        read_with_legacy_labels(read, (), veteran)
    assert reads == [()]


@pytest.mark.parametrize(("is_veteran", "verdict"), [(True, Verdict.WARNING), (False, Verdict.FAILED)])
def test_doctor_gives_the_same_verdict_as_the_worker(veteran: Path, is_veteran: bool, verdict: Verdict) -> None:
    data = veteran / "data.jsonl"
    data.write_text("".join(json.dumps({"text": "a", "label": n}) + "\n" for n in (0, 1)))
    if not is_veteran:
        (veteran / REPORT).unlink()
    config = WorkerConfig(
        name="ada", state_dir=veteran, model=ModelConfig(path="tiny"), data=DataConfig(train=str(data))
    )
    (check,) = check_classes(config, "sequence-classification", ("3", "7"))
    assert (check.name, check.verdict) == ("labels", verdict)
    assert not list(check_classes(config, "sequence-classification", ("no", "yes")))
    assert not list(check_classes(config, "causal-lm", ()))


def test_doctor_skips_rejected_records_like_the_worker(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text,answer,label\na,accept,no\nb,ignore,\nc,reject,maybe\n")
    config = WorkerConfig(name="ada", model=ModelConfig(path="tiny"), data=DataConfig(train=str(tmp_path / "a.csv")))
    assert not list(check_classes(config, "sequence-classification", ("no", "yes")))
    config = config.model_copy(update={"data": config.data.model_copy(update={"label_column": "answer"})})
    assert not list(check_classes(config, "sequence-classification", ("accept", "reject", "ignore")))
    (check,) = check_classes(config, "sequence-classification", ("accept", "reject"))
    assert "holds 'ignore'" in check.found
