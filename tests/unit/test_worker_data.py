"""Local data: supported formats, error messages, and a deterministic split."""

import csv
import io
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pyarrow as pa
import pytest
from PIL import Image
from pyarrow import parquet
from tiny_models import MOODS, SIDES, save_bert, save_vit, side_images
from transformers import AutoModelForImageClassification, AutoModelForSequenceClassification

from raflora.worker.config import DataConfig
from raflora.worker.data.loading import Example, LocalData, PreparedExamples, load_data, read_first
from raflora.worker.data.records.labels import LabelColumn
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.rows import ClassName, DataError, Row
from raflora.worker.trainer.tasks.classification import ImageClassification, SequenceClassification
from raflora.worker.trainer.tasks.task import Preparation

TEXTS = [{"text": "good film", "label": "happy"}, {"text": "bad book", "label": "sad"}] * 10


def write_jsonl(path: Path, rows: Iterable[Mapping[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return path


def write_list(path: Path, rows: list[Mapping[str, Any]]) -> Path:
    path.write_text(json.dumps(rows, indent=2), encoding="utf-8")
    return path


def write_csv(path: Path, rows: list[dict[str, Any]]) -> Path:
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, rows[0].keys())
        writer.writeheader()
        writer.writerows(rows)
    return path


def write_parquet(path: Path, rows: list[dict[str, Any]]) -> Path:
    parquet.write_table(pa.Table.from_pylist(rows), path)
    return path


def as_it_is(row: Row) -> Example:
    return dict(row.values)


class OneByOne:
    """A preparation that applies one function to each row."""

    def __init__(self, prepare: Callable[[Row], Example]) -> None:
        self._prepare = prepare

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:  # noqa: ARG002
        return PreparedExamples([self._prepare(row) for row in rows], len(rows))


def load(prepare: Callable[[Row], Example] = as_it_is, seed: int = 0, **config: Any) -> LocalData:
    return load_data(DataConfig(**config), OneByOne(prepare), seed=seed, offline=True)


@pytest.fixture(scope="module")
def texts(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Preparation]:
    folder = save_bert(tmp_path_factory.mktemp("bert"))
    model = AutoModelForSequenceClassification.from_pretrained(folder)
    return lambda **config: SequenceClassification().prepare(folder, model, MOODS, DataConfig(train="-", **config))


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> Preparation:
    folder = save_vit(tmp_path_factory.mktemp("vit"))
    model = AutoModelForImageClassification.from_pretrained(folder)
    return ImageClassification().prepare(folder, model, SIDES, DataConfig(train="-"))


# --- files


@pytest.mark.parametrize(
    ("write", "name"),
    [
        (write_jsonl, "a.jsonl"),
        (write_jsonl, "lines.json"),
        (write_list, "list.json"),
        (write_csv, "a.csv"),
        (write_parquet, "a.parquet"),
    ],
)
def test_every_kind_of_file_holds_the_same_records(tmp_path: Path, write: Any, name: str) -> None:
    rows = list(read_rows(write(tmp_path / name, TEXTS)))
    assert [row.values for row in rows] == TEXTS
    assert rows[0].where.startswith(str(tmp_path / name))


def test_the_holdout_split_is_deterministic(tmp_path: Path) -> None:
    path = str(write_jsonl(tmp_path / "a.jsonl", ({"n": n, "text": f"t{n}"} for n in range(50))))
    data = load(train=path, holdout=0.2)
    assert 5 <= len(data.test) <= 15
    assert {row["n"] for row in (*data.train, *data.test)} == set(range(50))
    assert load(train=path, holdout=0.2, seed=1) == data


def test_a_test_file_leaves_the_training_file_whole(tmp_path: Path) -> None:
    train = write_jsonl(tmp_path / "train.jsonl", ({"n": n} for n in range(5)))
    test = write_jsonl(tmp_path / "test.jsonl", ({"n": n} for n in range(3)))
    data = load(train=str(train), test=str(test))
    assert (len(data.train), len(data.test)) == (5, 3)


def test_max_examples_takes_a_sample_and_not_the_first(tmp_path: Path) -> None:
    path = write_jsonl(tmp_path / "a.jsonl", ({"n": n} for n in range(1000)))
    data = load(train=str(path), test=str(path), max_examples=10)
    assert len(data.train) == 10
    assert max(row["n"] for row in data.train) > 100


def test_one_record_is_too_few_to_hold_some_out(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="too few to hold out 10%"):
        load(train=str(write_jsonl(tmp_path / "a.jsonl", [{"n": 1}])))


# --- labels


def label(value: Any, labels: tuple[str, ...] = MOODS) -> int:
    return LabelColumn("label", labels).number(Row("a.csv, line 7", Path(), {"label": value}))


@pytest.mark.parametrize("value", ["happy", " happy ", 1, "1", 1.0, np.int64(1)])
def test_a_label_is_a_name_or_a_number(value: Any) -> None:
    assert label(value) == 1


@pytest.mark.parametrize("value", ["1", 1, 1.0, np.int64(1), "1.0"])
def test_a_name_wins_over_a_number_however_a_file_spells_it(value: Any) -> None:
    assert label(value, labels=("1", "2", "3")) == 0


def test_a_data_sets_own_name_is_never_a_number() -> None:
    assert label(ClassName("happy")) == 1
    with pytest.raises(DataError, match="holds '1', which is none of"):
        label(ClassName("1"))


@pytest.mark.parametrize("value", ["angry", 3, -1, 1.5, "1.5", True, [1], {"a": 1}, "nan", float("inf")])
def test_a_bad_label_names_file_line_column_and_value(value: Any) -> None:
    with pytest.raises(
        DataError, match=r"a.csv, line 7: column 'label' holds .* none of the federation's 3 labels \(sad"
    ):
        label(value)


def test_a_csv_with_a_bad_label_names_the_row(tmp_path: Path, texts: Callable[..., Preparation]) -> None:
    path = write_csv(tmp_path / "train.csv", [*TEXTS, {"text": "a film", "label": "angry"}])
    with pytest.raises(DataError, match=r"train.csv, line 22: column 'label' holds 'angry'"):
        load(texts().example, train=str(path), test=str(path))


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"body": "good", "label": 0}, "column 'text' does not exist; the columns are body, label"),
        ({"text": None, "label": 0}, "column 'text' is empty"),
        ({"text": 7, "label": 0}, "column 'text' holds 7; a text is expected"),
    ],
)
def test_a_bad_text_says_what_is_wrong(texts: Callable[..., Preparation], row: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=f"here: {message}"):
        texts().example(Row("here", Path(), row))


# --- examples


def test_texts_become_tokens_of_at_most_the_models_length(texts: Callable[..., Preparation]) -> None:
    example = texts(max_length=8).example(Row("here", Path(), {"text": "very " * 30, "label": 2}))
    assert (len(example["input_ids"]), example["labels"]) == (8, 2)


def test_a_pair_of_texts_is_one_example(texts: Callable[..., Preparation]) -> None:
    row = Row("here", Path(), {"text": "good film", "reply": "bad book", "label": 0})
    assert len(texts(text_pair_column="reply").example(row)["input_ids"]) == 4


def test_a_batch_of_texts_is_padded(texts: Callable[..., Preparation]) -> None:
    preparation = texts()
    rows = [Row("here", Path(), {"text": text, "label": 0}) for text in ("good", "very good film")]
    assert preparation.collator([preparation.example(row) for row in rows])["input_ids"].shape == (2, 3)


def png(mode: str) -> bytes:
    buffer = io.BytesIO()
    Image.fromarray(np.full((8, 8), 51, np.uint8)).convert(mode).save(buffer, "PNG")
    return buffer.getvalue()


@pytest.mark.parametrize(
    "value",
    [
        np.full((8, 8), 51).tolist(),
        np.full((8, 8), 51.0).tolist(),
        png("L"),
        png("RGB"),
        {"bytes": png("L"), "path": None},
        {"bytes": None, "path": "grey.png"},
        "grey.png",
    ],
)
def test_an_image_is_the_same_however_it_is_written(tmp_path: Path, images: Preparation, value: Any) -> None:
    (tmp_path / "grey.png").write_bytes(png("L"))
    pixels = images.example(Row("here", tmp_path, {"image": value, "label": "left"}))["pixel_values"]
    assert pixels.shape == (1, 8, 8)
    assert pixels.unique().tolist() == pytest.approx([51 / 255 * 2 - 1])


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (b"GIF89a", "not a PNG, JPEG or TIFF"),
        (png("L")[:40], "not a PNG, JPEG or TIFF"),
        ("missing.png", "cannot be read: No such file"),
        ([[0, 256]], "whole numbers from 0 to 255"),
        ([[0.5, 0.25]], "whole numbers from 0 to 255"),
        ([[float("nan")]], "whole numbers from 0 to 255"),
        ([[1, 2], [3]], "rows of gray values are expected"),
        ([1, 2, 3], "rows of gray values are expected"),
        (7, "rows of gray values are expected"),
    ],
)
def test_a_bad_image_says_where_and_why(tmp_path: Path, images: Preparation, value: Any, message: str) -> None:
    with pytest.raises(DataError, match=f"a.jsonl, line 3: column 'image' .*{message}"):
        images.example(Row("a.jsonl, line 3", tmp_path, {"image": value, "label": 0}))


def test_sixteen_bit_gray_is_scaled_and_not_clipped(images: Preparation) -> None:
    levels = np.linspace(0, 65_535, 64).reshape(8, 8)
    buffer = io.BytesIO()
    Image.fromarray(levels.astype(np.uint16)).save(buffer, "PNG")
    pixels = images.example(Row("here", Path(), {"image": buffer.getvalue(), "label": 0}))["pixel_values"][0]
    np.testing.assert_allclose(pixels.numpy(), levels / 65_535 * 2 - 1, atol=1 / 127)


def test_an_image_is_rotated_by_its_exif_orientation(images: Preparation) -> None:
    upright = np.arange(64, dtype=np.uint8).reshape(8, 8)
    turned = Image.fromarray(np.rot90(upright))
    exif = Image.Exif()
    buffer = io.BytesIO()
    exif[0x0112] = 6  # turn it by 90 degrees clockwise to see it upright
    turned.save(buffer, "PNG", exif=exif)
    found, expected = (
        images.example(Row("here", Path(), {"image": image, "label": 0}))["pixel_values"]
        for image in (buffer.getvalue(), upright.tolist())
    )
    assert (found == expected).all()


def test_images_of_a_parquet_file_are_read_as_data_sets_write_them(tmp_path: Path, images: Preparation) -> None:
    rows = [{"image": {"bytes": png("L"), "path": "x.png"}, "label": n % 2} for n in range(4)]
    data = load(images.example, train=str(write_parquet(tmp_path / "a.parquet", rows)))
    assert len(data.train) == 4, "copies stay together"
    assert data.train[0]["pixel_values"].shape == (1, 8, 8)


def test_rows_of_gray_values_survive_a_jsonl_file(tmp_path: Path, images: Preparation) -> None:
    path = write_jsonl(tmp_path / "a.jsonl", side_images(6))
    data = load(images.example, train=str(path), test=str(path))
    assert [example["labels"] for example in data.train] == [0, 1, 0, 1, 0, 1]


# --- datasets


def test_a_data_set_is_read_through_datasets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, images: Preparation
) -> None:
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    folder = tmp_path / "set"
    folder.mkdir()
    features = datasets.Features({"image": datasets.Image(), "label": datasets.ClassLabel(names=list(SIDES))})
    rows = {"image": [{"bytes": png("L"), "path": None}] * 4, "label": [0, 1, 0, 1]}
    datasets.Dataset.from_dict(rows, features=features).to_parquet(folder / "train.parquet")
    data = load(images.example, train=str(folder))
    assert sorted(example["labels"] for example in (*data.train, *data.test)) == [0, 0, 1, 1]


def save_moods(folder: Path, names: list[str], numbers: list[int]) -> Path:
    """Save a text dataset as `datasets` does: class numbers, and names in the dataset's own order."""
    folder.mkdir()
    features = datasets.Features({"text": datasets.Value("string"), "label": datasets.ClassLabel(names=names)})
    rows = {"text": [f"a {names[number]} film" for number in numbers], "label": numbers}
    datasets.Dataset.from_dict(rows, features=features).to_parquet(folder / "train.parquet")
    return folder


def happy_as(row: Row) -> Example:
    return {"text": row["text"], "labels": LabelColumn("label", MOODS).number(row)}


@pytest.mark.parametrize("source", ["", "train.parquet"], ids=["through datasets", "the file alone"])
def test_a_data_sets_numbers_mean_its_own_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str) -> None:
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    folder = save_moods(tmp_path / "set", ["happy", "neither", "sad"], [0, 1, 2] * 4)
    data = load(happy_as, train=str(folder / source))
    for example in (*data.train, *data.test):
        assert MOODS[example["labels"]] in example["text"]


@pytest.mark.parametrize("source", ["", "train.parquet"], ids=["through datasets", "the file alone"])
def test_a_data_set_with_other_names_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str) -> None:
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    folder = save_moods(tmp_path / "set", ["cheerful", "gloomy"], [0, 1] * 4)
    with pytest.raises(DataError, match=r"holds '(cheerful|gloomy)', which is none of the federation's 3 labels"):
        load(happy_as, train=str(folder / source))


@pytest.mark.parametrize(("split", "first"), [("train", "text 0"), ("train[50%:]", "text 2")])
def test_the_first_record_comes_from_the_training_split(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, split: str, first: str
) -> None:
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    folder = tmp_path / "set"
    folder.mkdir()
    records = {
        "text": [f"text {n}" for n in range(4)],
        "answer": ["reject", "accept"] * 2,
    }  # a rejected record has the same format
    datasets.Dataset.from_dict(records).to_parquet(folder / "train.parquet")
    config = DataConfig(train=str(folder), train_split=split)
    assert read_first(config, offline=True)["text"] == first


def test_a_missing_dataset_is_a_data_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    told = rf"nobody/nothing: neither a file that ends in .* nor a dataset .* no nobody/nothing in {Path.cwd()}, and"
    with pytest.raises(DataError, match=told):
        load(train="nobody/nothing")


# ---------------------------------------------------------------- lazily prepared images


def test_a_label_or_a_header_that_is_wrong_is_found_before_any_training(images: Preparation, tmp_path: Path) -> None:
    good = {"image": np.zeros((8, 8)).tolist(), "label": 0}
    for bad in ({**good, "label": "up"}, {**good, "image": "missing.png"}, {**good, "image": "broken.png"}):
        (tmp_path / "broken.png").write_bytes(b"no image")
        path = write_jsonl(tmp_path / "a.jsonl", [good, bad])
        with pytest.raises(DataError, match=r"a\.jsonl, line 2"):
            load_data(DataConfig(train=str(path), test=str(path)), images, seed=0, offline=True)


def test_an_image_that_is_corrupt_after_its_header_fails_on_access(images: Preparation, tmp_path: Path) -> None:
    buffer = io.BytesIO()
    Image.fromarray(np.random.default_rng(0).integers(0, 255, (8, 8)).astype(np.uint8)).save(buffer, "PNG")
    (tmp_path / "cut.png").write_bytes(buffer.getvalue()[:-30])
    path = write_jsonl(tmp_path / "a.jsonl", [{"image": "cut.png", "label": 0}] * 2)
    data = load_data(DataConfig(train=str(path), test=str(path)), images, seed=0, offline=True)
    with pytest.raises(DataError, match=r"line 1: column 'image' cannot be decoded as PNG, JPEG or TIFF"):
        _ = data.train[0]


def test_an_empty_text_in_a_csv_is_refused_by_file_line_and_column(
    texts: Callable[..., Preparation], tmp_path: Path
) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text,label\ngood film,happy\n ,sad\n")
    with pytest.raises(DataError, match=r"a\.csv, line 3: column 'text' is empty; fill it or remove the record"):
        load_data(DataConfig(train=str(path), test=str(path)), texts(), seed=0, offline=True)
