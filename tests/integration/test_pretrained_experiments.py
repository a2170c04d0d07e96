"""End-to-end runs of the experiments on pretrained models, each with a tiny model instead of the Hub's."""

import io
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from zipfile import ZipFile

import pytest
from experiments import write_rows
from PIL import Image
from tiny_models import save_dinov2, save_distilbert, tiny_llama

from raflora.cli.main import main
from raflora.simulation.results import read_results

pytestmark = [pytest.mark.nightly, pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(300)]

SMALL = {
    "seeds": "[0]",
    "clients.count": "2",
    "clients.per_round": "2",
    "clients.min_examples": "2",
    "clients.ranks": "[4,8]",
    "clients.rank_weights": "[]",
    "rounds.num_rounds": "1",
    "rounds.evaluate_every": "1",
    "training.local_steps": "1",
    "training.batch_size": "4",
    "tuning.learning_rates": "[]",
}


MODELS: Mapping[str, Callable[[Path], object]] = {
    "entities": partial(save_distilbert, layers=2),
    "json": partial(tiny_llama, layers=7),
    "pictures": save_dinov2,
    "texts": partial(save_distilbert, layers=2),
}


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder of tiny datasets in the layout that the experiments expect."""
    folder = tmp_path_factory.mktemp("data")
    requests = [
        {
            "text": text,
            "intent": text[:4],
            "slots": {"said": text},
            "entities": [{"start": 0, "end": 4, "label": "WORD"}],
            "label": number % 2,
        }
        for number, text in enumerate(["good film", "very bad book"] * 12)
    ]
    for name in ("snips", "banking77"):
        write_rows(folder / name / "train.jsonl", requests)
        write_rows(folder / name / "test.jsonl", requests[:6])
    (folder / "banking77" / "labels.json").write_text('["praise", "blame"]')
    (folder / "cifar10").mkdir()
    with ZipFile(folder / "cifar10" / "images.zip", "w") as file:
        for number in range(30):
            picture = io.BytesIO()
            Image.new("RGB", (8, 8), (60 * (number % 2), 100, 3 * number)).save(picture, format="PNG")
            part = "train" if number < 24 else "test"
            kind = ("cat", "dog")[number % 2]
            file.writestr(f"{part}/{kind}/{number}.png", picture.getvalue())
    return folder


@pytest.mark.parametrize("name", MODELS)
def test_an_experiment_runs_end_to_end(name: str, data: Path, tmp_path: Path) -> None:
    MODELS[name](tmp_path / "model")
    settings = {**SMALL, "model.path": str(tmp_path / "model"), "model.offline": "true"}
    if name == "pictures":
        settings["data.image_size"] = "28"
    arguments = ["simulate", name, "--data", str(data), "--out", str(tmp_path / "out"), "--jobs", "1"]
    arguments += ["--arms", "raflora", "alone", "--cache", str(tmp_path / "cache"), "--format", "json"]
    assert main([*arguments, *(word for key, value in settings.items() for word in ("--set", f"{key}={value}"))]) == 0
    results = read_results(tmp_path / "out")
    assert [(run.method, run.status) for run in results.runs] == [("alone", "finished"), ("raflora", "finished")]
    assert {row.rank for row in results.accuracy} == {4, 8}
