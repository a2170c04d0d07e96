"""No compiled code is fetched from a model hub. A fake `kernels` package records whether it is imported."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_models import VIT_ORDER, save_vit, side_images
from transformers.utils.import_utils import KERNELS_MIN_VERSION

from raflora.simulation.executors import run_processes
from raflora.worker.agent.supervision.process import DEFAULT_COMMAND
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.trainer.hub_code import disable_model_hub_kernels
from raflora.worker.trainer_protocol import Load, Loaded, answer_from_line, to_line

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300)]
SWITCH = "USE_HUB_KERNELS"


@pytest.fixture
def kernels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of a file that is created when the package is imported."""
    told = tmp_path / "imported"
    package = tmp_path / "packages" / "kernels"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(f"open({str(told)!r}, 'w').close()\nraise ImportError('only looked at')\n")
    about = package.parent / f"kernels-{KERNELS_MIN_VERSION}.dist-info"
    about.mkdir()
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: kernels\nVersion: {KERNELS_MIN_VERSION}\n")
    monkeypatch.setenv("PYTHONPATH", str(package.parent))
    monkeypatch.setenv(SWITCH, "YES")
    return told


@pytest.mark.search
def test_the_trainer_never_imports_kernels_whatever_the_environment(kernels: Path, tmp_path: Path) -> None:
    save_vit(tmp_path)
    data = tmp_path / "train.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in side_images(20)))
    model = ModelConfig(path=str(tmp_path), device="cpu", offline=True)
    order = Load(WorkerConfig(rank=4, model=model, data=DataConfig(train=str(data))).model_dump_json(), VIT_ORDER)
    with subprocess.Popen(DEFAULT_COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as trainer:
        assert trainer.stdin
        assert trainer.stdout
        trainer.stdin.write(to_line(order))
        trainer.stdin.flush()
        assert isinstance(answer_from_line(trainer.stdout.readline()), Loaded)
        trainer.stdin.close()
    assert not kernels.exists()


@pytest.mark.nightly
@pytest.mark.parametrize("modules", [run_processes._LOADED, ("raflora.simulation.check_adapter", "peft")])
def test_simulation_and_demo_processes_never_import_kernels(kernels: Path, modules: tuple[str, ...]) -> None:
    loads = "".join(f"import {module}\n" for module in modules)
    subprocess.run([sys.executable, "-c", loads], check=True, timeout=250)
    assert not kernels.exists()


def test_a_custom_script_may_enable_hub_kernels(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(f"import os\nprint(os.environ[{SWITCH!r}])\n")
    command = [sys.executable, "-P", "-m", "raflora.worker.trainer.script", str(script)]
    without = {name: text for name, text in os.environ.items() if name != SWITCH}
    for chosen, expected in (({}, "NO"), ({SWITCH: "YES"}, "YES")):
        done = subprocess.run(command, env={**without, **chosen}, capture_output=True, text=True, check=True)
        assert done.stdout.strip() == expected


class Kernelized(torch.nn.Linear):
    """A model as transformers 5.26 and later load it: its first training would fetch kernels unless they are reset."""

    def __init__(self, kernel_config: Any = None) -> None:
        super().__init__(1, 1)
        self.use_kernels = True
        self.kernel_config = kernel_config

    def reset_kernels(self) -> None:
        """The presence of this method distinguishes those versions from older ones."""


def test_hub_kernels_are_disabled_by_default_on_a_loaded_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SWITCH, "")  # so that monkeypatch restores the variable
    monkeypatch.delenv(SWITCH)
    chosen = Kernelized(kernel_config="mine")
    disable_model_hub_kernels(torch.nn.Sequential(chosen))
    assert (chosen.use_kernels, SWITCH in os.environ) == (True, False)

    model = torch.nn.Sequential(Kernelized())
    disable_model_hub_kernels(model)
    assert (model[0].use_kernels, os.environ[SWITCH]) == (False, "NO")

    monkeypatch.setenv(SWITCH, "YES")
    model = torch.nn.Sequential(Kernelized())
    disable_model_hub_kernels(model)
    assert model[0].use_kernels
