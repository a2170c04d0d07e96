"""Loading a site's data warns, with counts, about truncated texts, unknown words, missing classes and skipped files."""

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from tiny_models import MOODS, SIDES, save_bert, save_vit, side_images
from transformers import (
    AutoModelForImageClassification,
    AutoModelForSequenceClassification,
    AutoModelForTokenClassification,
)

from raflora.worker.config import DataConfig
from raflora.worker.data.loading import load_data, read_source
from raflora.worker.trainer.tasks.classification import ImageClassification, SequenceClassification
from raflora.worker.trainer.tasks.entities.recognition import TokenClassification
from raflora.worker.trainer.tasks.task import ModelError, Preparation

Logs = Sequence[Mapping[str, Any]]


@pytest.fixture(scope="module")
def bert(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_bert(tmp_path_factory.mktemp("bert"))


@pytest.fixture
def told(tmp_path: Path) -> Callable[..., dict[str, Mapping[str, Any]]]:
    """Return a function that loads records and returns the logged warnings by event name."""

    def load(preparation: Preparation, train: Sequence[Any], test: Sequence[Any]) -> dict[str, Mapping[str, Any]]:
        for name, rows in (("train", train), ("test", test)):
            (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        config = DataConfig(train=str(tmp_path / "train.jsonl"), test=str(tmp_path / "test.jsonl"))
        with capture_logs() as logs:
            load_data(config, preparation, seed=0, offline=True)
        return {line["event"]: line for line in logs if line["log_level"] == "warning"}

    return load


def texts(bert: Path, **config: Any) -> Preparation:
    model = AutoModelForSequenceClassification.from_pretrained(bert)
    return SequenceClassification().prepare(bert, model, MOODS, DataConfig(**config))


def test_truncated_texts_are_counted(bert: Path, told: Any) -> None:
    rows = [{"text": "good " * length, "label": length % 3} for length in (7, 8, 9, 30)]
    line = told(texts(bert, max_length=8), rows, rows)["examples longer than data.max_length"]
    assert (line["end_cut_off"], line["of"], line["max_length"]) == (2, 4, 8)


def test_classes_without_training_or_test_records_are_named(bert: Path, told: Any) -> None:
    train = [{"text": "good film", "label": "happy"}, {"text": "bad film", "label": "sad"}]
    lines = told(texts(bert), train, [{"text": "a very good book", "label": "happy"}])
    assert lines["classes without a training record"]["classes"] == "neither"
    missing = lines["classes without a test record"]
    assert (missing["classes"], missing["missing"], missing["of"]) == ("sad, neither", 2, 3)
    assert len(lines) == 2


def test_words_that_the_model_does_not_know_are_counted(bert: Path, told: Any) -> None:
    rows = [{"text": "GOOD FILM", "label": number} for number in range(3)]
    line = told(texts(bert), rows, rows)["the model does not know many of the words"]
    assert (line["unknown"], line["of"]) == (6, 6)


def test_training_images_of_only_one_class_cause_a_warning(tmp_path: Path, told: Any) -> None:
    folder = save_vit(tmp_path / "vit")
    model = AutoModelForImageClassification.from_pretrained(folder)
    images = ImageClassification().prepare(folder, model, SIDES, DataConfig())
    lines = told(images, side_images(4)[::2], side_images(4, seed=1))
    assert lines.keys() == {"classes without a training record"}


def test_entity_types_without_records_are_named(bert: Path, told: Any) -> None:
    tags = ("O", "B-DRUG", "I-DRUG", "B-DOSE", "I-DOSE")
    model = AutoModelForTokenClassification.from_pretrained(bert)
    entities = TokenClassification().prepare(bert, model, tags, DataConfig())
    train, test = (
        [{"tokens": ["good", word], "tags": ["O", tag]}] * 2 for word, tag in (("film", "B-DRUG"), ("book", "B-DOSE"))
    )
    lines = told(entities, train, test)
    assert [line["classes"] for line in lines.values()] == ["DOSE", "DRUG"]


def test_skipped_files_in_an_image_folder_are_counted(tmp_path: Path) -> None:
    for name in ("pear/1.jfif", "pear/2.nii", "pear/3.nii", "pear/Thumbs.db", "apple/1.png", "loose.png"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    with capture_logs() as logs:
        assert [row["image"] for row in read_source(str(tmp_path), None, "train", offline=True)] == ["1.png", "1.jfif"]
    (line,) = logs
    assert (line["files"], line["endings"]) == (3, ".nii (2), .png (1)")


def test_another_models_tokenizer_is_refused_before_any_training(tmp_path: Path, told: Any) -> None:
    folder = save_bert(tmp_path / "model")
    small = AutoModelForSequenceClassification.from_pretrained(folder)
    small.resize_token_embeddings(4)
    preparation = SequenceClassification().prepare(folder, small, MOODS, DataConfig())
    with pytest.raises(ModelError, match=r"train.jsonl.*gives token 9, but the model knows only 4"):
        told(preparation, [{"text": "the film", "label": 0}], [{"text": "good", "label": 0}])
