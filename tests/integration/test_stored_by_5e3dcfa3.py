"""Federations that version 0.4.0 left unfinished go on to the plans and adapters that it would have reached."""

import tarfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load
from stored_federations import finish

from raflora.common.recipe.versions import VERSIONS, recipe_named

STORED = Path(__file__).parents[1] / "stored" / "state-5e3dcfa3.tar.gz"


def weights_of(content):
    tensors = load(content.tobytes())
    products = {name: tensors[name.replace("lora_A", "lora_B")] @ A for name, A in tensors.items() if "lora_A" in name}
    return products | {name: tensor for name, tensor in tensors.items() if "lora_" not in name}


@pytest.fixture
def _momentum_of_0_4_0(monkeypatch):
    """Recipe 4 gives five sites with three classes no server momentum, which the release's adapters had."""
    monkeypatch.setitem(VERSIONS, "4", replace(VERSIONS["4"], few_classes_sites=3.0))
    recipe_named.cache_clear()
    yield
    recipe_named.cache_clear()


@pytest.mark.search
@pytest.mark.usefixtures("_momentum_of_0_4_0")
async def test_head_statistics_counts_changes_rollbacks_warm_starts_and_secure_sums_go_on(tmp_path):
    with tarfile.open(STORED) as stored:
        stored.extractall(tmp_path, filter="data")
    found = await finish(tmp_path)
    with np.load(tmp_path / "finished.npz") as expected:
        for name in ("recipe", "warm"):
            np.testing.assert_allclose(found[f"{name} plans"], expected[f"{name} plans"], rtol=1e-12)
        for name in ("recipe", "warm", "secure"):
            weights = weights_of(found[name])
            for key, weight in weights_of(expected[name]).items():  # another CPU rounds differently
                np.testing.assert_allclose(weights[key], weight, atol=2e-3, err_msg=f"{name}: {key}")
