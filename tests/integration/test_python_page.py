"""Runs every Python example in docs/how-to/python.md as written."""

import re
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from coordinators import serving
from own_sites import EXAMPLES, Tiny, beside, custom_federation, fit, site_file
from own_trainer import HEAD, model_in, trainer_of
from safetensors.numpy import save_file
from tiny_models import save_bert

import raflora

pytestmark = [pytest.mark.nightly, pytest.mark.torch]

PAGE = Path(__file__).resolve().parents[2] / "docs" / "how-to" / "python.md"


def block_with(words: str) -> str:
    found = [block for block in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL) if words in block]
    assert len(found) == 1
    return str(found[0])


def run(words: str, **given: Any) -> None:
    exec(block_with(words), {"raflora": raflora, **given})  # noqa: S102 - the project's own page


def test_the_merge_example_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    draw = np.random.default_rng(0)
    for site, rank in (("clinic-a", 16), ("clinic-b", 2)):
        folder = tmp_path / site / "adapter"
        folder.mkdir(parents=True)
        shapes = {"lora_A": (rank, 20), "lora_B": (24, rank)}
        state = {f"base_model.model.q.{k}.weight": draw.normal(size=s).astype(np.float32) for k, s in shapes.items()}
        save_file(state, folder / "adapter_model.safetensors")
        (folder / "adapter_config.json").write_text(f'{{"peft_type": "LORA", "r": {rank}, "lora_alpha": 8}}')
    run("raflora.merge(")
    assert "3-16" in capsys.readouterr().out
    assert (tmp_path / "adapter-4/adapter_model.safetensors").is_file()


async def test_the_training_loop_and_status_examples_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    async with serving(custom_federation(tmp_path, rounds__min_clients=1)) as address:
        site_file(tmp_path, "worker", address, 2)
        training = partial(fit, seed=0)
        await beside(partial(run, "raflora.join(", model=Tiny(), data=range(EXAMPLES), my_training=training))
        [status] = await beside(partial(raflora.status, address))
        monkeypatch.setenv("RAFLORA_COORDINATOR", address)
        await beside(
            partial(exec, block_with("raflora.status(").replace("127.0.0.1:7070", address), {"raflora": raflora})
        )
    assert (status.phase, status.round, status.accuracy) == ("finished", 2, None)


async def test_the_trainer_example_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    base = save_bert(tmp_path / "base")
    assert model_in(base) is not None
    async with serving(custom_federation(tmp_path, adapter=HEAD, rounds__min_clients=1)) as address:
        site_file(tmp_path, "worker", address, 2)
        await beside(partial(run, "raflora.federate(", trainer=trainer_of(base, tmp_path / "out")))
