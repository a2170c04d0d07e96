"""raFLoRA's aggregation inside Flower's and NVIDIA FLARE's own runs: the examples, with sites of ranks 8 and 2."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from benchmarks.rivals.environment import FOLDER, Rivals, prepare
from benchmarks.rivals.flower import flower_machines, submit

pytestmark = [pytest.mark.rivals, pytest.mark.timeout(600)]

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def rivals() -> Rivals:
    if not FOLDER.exists():
        pytest.skip("`make test-rivals` installs them")
    return prepare(print)


def check_adapter(folder: Path) -> None:
    """Check for a rank-8 PEFT folder whose upper directions, which only one site has, were trained."""
    assert json.loads((folder / "adapter_config.json").read_text())["r"] == 8
    state = load_file(folder / "adapter_model.safetensors")
    lora_B = state["base_model.model.up.lora_B.weight"]
    assert lora_B.shape == (32, 8)
    assert abs(lora_B[:, 2:]).max() > 1e-3


def test_in_flower(tmp_path: Path, rivals: Rivals, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    nodes = [("--node-config", f"rank={rank}") for rank in (8, 2)]
    with flower_machines(rivals, tmp_path, nodes) as (_, environment):
        app = (str(ROOT / "examples/flower"), f'folder="{tmp_path / "adapter"}"')
        said = submit(rivals, tmp_path, environment, app, "--stream")
    assert "owned by" in said
    check_adapter(tmp_path / "adapter")


def test_in_nvidia_flare(tmp_path: Path, rivals: Rivals) -> None:
    done = subprocess.run(
        [str(rivals.python), "job.py", str(tmp_path)],
        cwd=ROOT / "examples/nvflare",
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
        timeout=500,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    check_adapter(tmp_path / "adapter")
