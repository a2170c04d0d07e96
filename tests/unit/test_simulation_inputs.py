"""A node that lacks an experiment's files receives them; a node that has them reads its own copies."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from experiments import experiment_of, write_texts

pytest.importorskip("torch")

from tiny_models import save_bert

from raflora.simulation.data.feature_files import EncodingCallback
from raflora.simulation.executors.inputs import inputs_of
from raflora.simulation.executors.pool import Device, Job, Pool
from raflora.simulation.executors.resources import ExperimentPaths
from raflora.simulation.executors.trainer import Load, Loaded, StoreFiles, Trainer, TrainerRequest, TrainerRequestFailed

pytestmark = pytest.mark.torch


class Elsewhere:
    """A backend and its only trainer. The first machine's folder is hidden while the trainer handles a request."""

    is_far = True

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.was_sent: list[str] = []

    def devices(self) -> Sequence[Device]:
        return [Device("there", 0, "core", "there")]

    def trouble(self) -> str:
        return ""

    def start(self, _: Device) -> Elsewhere:
        return self

    def ask(self, order: TrainerRequest, _: EncodingCallback = lambda *_: None) -> Any:
        self.was_sent += [order.input.setting] if isinstance(order, StoreFiles) else []
        hidden = self._folder.rename(self._folder.with_name("hidden"))
        try:
            self._trainer = getattr(self, "_trainer", None) or Trainer(ExperimentPaths(*[self._folder] * 3))
            return self._trainer.carry_out(order)
        finally:
            hidden.rename(self._folder)

    def end(self) -> None: ...
    def close(self) -> None: ...


def test_a_node_without_the_files_is_sent_them_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFLORA_DATA", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    folder = tmp_path / "first"
    save_bert(folder / "source", layers=2)
    write_texts(folder)
    experiment = experiment_of()
    load = Load(experiment, inputs_of(experiment, folder))

    here = Trainer(ExperimentPaths(folder, folder, folder / "cache")).carry_out(load)
    assert isinstance(here, Loaded), here
    assert not (tmp_path / "home").exists(), "the local files were used"

    for sent in ({"data.train", "data.test", "data.labels_file", "model.path"}, set()):
        backend = Elsewhere(folder)
        pool = Pool(backend)
        pool.look()
        there = pool.submit(Job(load, load)).result(timeout=60)
        pool.close()
        assert set(backend.was_sent) == sent
        assert there == here

    monkeypatch.setenv("HOME", str(tmp_path / "another"))
    (folder / "train.jsonl").write_text("", encoding="utf-8")
    pool = Pool(Elsewhere(folder))
    pool.look()
    with pytest.raises(
        TrainerRequestFailed, match=r"data\.train: .*train\.jsonl has changed since the start; run the same"
    ):
        pool.submit(Job(load, load)).result(timeout=60)
    pool.close()
