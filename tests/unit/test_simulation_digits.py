"""The built-in example: its data, and that the committed base model matches its README."""

import json
import subprocess
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from tiny_models import random_adapter
from trainer_fork_server import with_torch
from transformers import AutoModelForImageClassification

from benchmarks.pretrain_digits import accuracy, as_pixels
from raflora.simulation.check_adapter import check_adapter
from raflora.simulation.data.digits import BASE_FOLDER, LABELS, digits_task, sample_for, sites_for, write_jsonl
from raflora.worker.adapter_files.peft_format import write_peft_folder
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.readers.reading import read_rows
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.tasks.classification import ImageClassification
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = [pytest.mark.torch, pytest.mark.search]

ORDER = ModelOrder("image-classification", LABELS, ("all-linear",), (), 2, 0)


def test_no_image_is_in_two_parts() -> None:
    task = digits_task()
    assert [len(part.labels) for part in (task.pretrain, task.test, task.sites)] == [500, 300, 997]
    # The original dataset has no duplicates, so no image may occur twice once the transformation is undone.
    upright = [task.pretrain.images, *(np.rot90(255 - p.images, -1, (1, 2)) for p in (task.test, task.sites))]
    assert len({image.tobytes() for part in upright for image in part}) == 1797


def test_the_sites_divide_all_of_their_data() -> None:
    parts = sites_for(["a", "b", "c"], alpha=1.0, seed=3)
    assert sum(len(part.labels) for part in parts.values()) == 997
    assert min(len(part.labels) for part in parts.values()) >= 32


def test_a_sites_data_depends_only_on_its_name() -> None:
    assert np.array_equal(sample_for("ada").images, sample_for("ada").images)
    assert not np.array_equal(sample_for("ada").labels, sample_for("bob").labels)


def test_a_written_file_is_what_a_worker_reads(tmp_path: Path) -> None:
    digits = sample_for("ada", count=20)
    write_jsonl(digits, tmp_path / "new" / "train.jsonl")
    rows = list(read_rows(tmp_path / "new" / "train.jsonl"))
    assert [row["label"] for row in rows] == digits.labels.tolist()
    model = AutoModelForImageClassification.from_pretrained(BASE_FOLDER)
    preparation = ImageClassification().prepare(BASE_FOLDER, model, LABELS, DataConfig(train="-"))
    pixels = preparation.collator([preparation.example(row) for row in rows])["pixel_values"]
    assert np.allclose(pixels.numpy(), as_pixels(digits).numpy(), atol=1e-6)


def test_the_base_model_classifies_upright_digits_but_not_rotated_ones() -> None:
    model = AutoModelForImageClassification.from_pretrained(BASE_FOLDER).eval()
    task = digits_task()
    assert accuracy(model, task.pretrain) > 0.95
    assert accuracy(model, task.test) < 0.2


def test_a_fresh_process_with_stock_peft_evaluates_an_exported_folder(tmp_path: Path) -> None:
    model = load_model(ModelConfig(path=str(BASE_FOLDER), device="cpu", offline=True), ORDER)
    write_peft_folder(
        tmp_path / "adapter",
        random_adapter(model.spec, 2),
        scaling=1.0,
        base_model=str(BASE_FOLDER),
        task=ORDER.task,
        modules_to_save=(),
    )
    write_jsonl(sample_for("ada", count=50), tmp_path / "test.jsonl")
    done = subprocess.run(
        with_torch("raflora.simulation.check_adapter", tmp_path / "adapter", tmp_path / "test.jsonl"),
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
    )
    found = json.loads(done.stdout)
    assert found == check_adapter(tmp_path / "adapter", tmp_path / "test.jsonl", BASE_FOLDER)
    assert found["num_examples"] == 50
    pasted: dict[str, Any] = {}
    exec("\n".join(found["load"]), pasted)  # noqa: S102 - like a user who pastes these lines
    assert type(pasted["model"]).__name__ == "PeftModel"
