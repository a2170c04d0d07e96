"""Under secure aggregation the coordinator sees no individual update, so each site clips its own."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from masked_sums import LIMIT, change_of, roster_of, sites_of, summed, trained_at

from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, TensorShape
from raflora.common.lora.codec import decode, encode
from raflora.coordinator.aggregation.secure_aggregation import mean_change
from raflora.worker.agent.secure_aggregation.vector import KeptTraining

SPEC = AdapterSpec((ModuleShape("a", 12, 9), ModuleShape("b", 10, 14)), (TensorShape("head", (3, 5)),))
GLOBAL_RANK = 8


def test_a_site_clips_its_own_oversized_update(tmp_path: Path) -> None:
    """The update keeps its direction, and the sum reveals only that some site clipped."""
    sites = sites_of((GLOBAL_RANK,) * 4)
    roster, kept = roster_of(sites)
    _, trained = trained_at(tmp_path, SPEC, sites, GLOBAL_RANK)
    broken = "site-02"
    size = LIMIT / 4 / np.sqrt(3)  # the root mean square of each site's change
    trained = {name: replace(each, usual=2 * size, max_change=4.0) for name, each in trained.items()}
    began, ended = (decode(path.read_bytes(), trained[broken].layout, "") for path in paths_of(trained[broken]))
    expected = {}
    for name in ("a.lora_A", "a.lora_B", "head"):
        times = {broken: 1.0 if name == "head" else 2.0}
        weighted = (w * times.get(c, 1.0) * change_of(trained[c], name) for c, w in roster.weights(0).items())
        expected[name] = sum(weighted)
    modules = {name: thousandfold(began.modules[name], factors) for name, factors in ended.modules.items()}
    trained[broken].update.write_bytes(encode(Adapter(modules, ended.tensors)))
    inputs, _ = summed(tmp_path, roster, kept, trained)
    found = mean_change(inputs, SPEC, GLOBAL_RANK)
    assert found.cut == pytest.approx(roster.weights(0)[broken], abs=1e-3)
    for name, changes in expected.items():
        np.testing.assert_allclose(found.changes[name], changes, atol=0.1 * size)


def paths_of(trained: KeptTraining) -> tuple[Path, Path]:
    return trained.slice, trained.update


def thousandfold(began: Factors, ended: Factors) -> Factors:
    return Factors(
        *(was + 1000 * (now - was) for was, now in ((began.lora_A, ended.lora_A), (began.lora_B, ended.lora_B)))
    )
