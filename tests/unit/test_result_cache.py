"""The data stamp, which determines whether a finished update can still be sent after a restart."""

import os
from pathlib import Path

import pytest

from raflora.worker.agent.result_cache import compute_data_stamp, keep_checkpoints
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig

AS_BEFORE = "26ecfabbaccbc9ceecc247c714d54b331a195e41faffc96a2439b3fd77d564db"  # by an earlier release


def test_an_upgrade_does_not_force_retraining(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Retraining would spend the privacy budget twice. Add new settings to `_NEWER_SETTINGS`."""
    monkeypatch.chdir(tmp_path)
    Path("records.jsonl").write_text("{}\n")
    os.utime("records.jsonl", ns=(1, 1))
    config = WorkerConfig(model=ModelConfig(path="base"), data=DataConfig(train="records.jsonl"))
    assert compute_data_stamp(config, "sequence-classification") == AS_BEFORE
    other = config.model_copy(update={"model": ModelConfig(path="base", keep_frozen=True)})
    assert compute_data_stamp(other, "sequence-classification") != AS_BEFORE


@pytest.mark.parametrize("task", ["causal-lm", "image-classification"])
def test_the_stamp_of_a_pattern_follows_its_files(tmp_path: Path, task: str) -> None:
    config = WorkerConfig(model=ModelConfig(path="base"), data=DataConfig(train=f"{tmp_path}/**/*.jsonl"))
    (tmp_path / "a.jsonl").touch()
    before = compute_data_stamp(config, task)
    assert before == compute_data_stamp(config, task) != ""
    (tmp_path / "b.jsonl").touch()
    assert before != compute_data_stamp(config, task)


def test_a_task_deletes_only_the_checkpoints_of_its_kind(tmp_path: Path) -> None:
    folder = Path(keep_checkpoints(tmp_path, "first", kind="train"))
    folder.mkdir(parents=True)
    keep_checkpoints(tmp_path, "", kind="evaluate")
    assert folder.exists()
    keep_checkpoints(tmp_path, "second", kind="train")
    assert not folder.exists()
