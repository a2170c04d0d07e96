"""What `raflora init` writes for a large model, and what `raflora plan` counts for it."""

import argparse
import json
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from plans import LLAMA, SMALL, STEP, config_of, site

from raflora.cli.main import main
from raflora.cli.planning.cost import plan_federation
from raflora.cli.planning.inputs import PlanInputs
from raflora.cli.setup.model_files import read_metadata
from raflora.common.lora.adapter import AdapterSpec, TensorShape, check_rank
from raflora.coordinator.defaults import LARGE_MODEL, default_settings
from raflora.coordinator.manifest import Manifest
from raflora.worker.config import ModelConfig
from raflora.worker.device.footprint import footprint_of
from raflora.worker.trainer_protocol import ModelOrder

_KEYS = "hidden_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads", "intermediate_size"
LLAMAS = {
    "1B": (2048, 16, 32, 8, 8192),
    "8B": (4096, 32, 32, 8, 14336),
    "70B": (8192, 80, 64, 8, 28672),
    "405B": (16384, 126, 128, 8, 53248),
}


@pytest.mark.torch
@pytest.mark.parametrize(
    ("size", "options", "rank", "remainder"),
    [
        ("1B", (), 128, "fine"),
        ("8B", (), 64, "fine"),
        ("70B", ("--method", "core"), 64, None),
        ("405B", ("--epsilon", "8"), 16, None),
    ],
)
def test_init_writes_a_rank_that_the_coordinator_accepts(
    tmp_path: Path, size: str, options: tuple[str, ...], rank: int, remainder: str | None
) -> None:
    shapes = pytest.importorskip("raflora.worker.trainer.model.shapes")
    config = {"model_type": "llama", **dict(zip(_KEYS, LLAMAS[size], strict=True))}
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert main(["init", str(tmp_path / "fed"), "--model", str(tmp_path), "--task", "causal-lm", *options]) == 0
    settings = tomllib.loads((tmp_path / "fed/federation.toml").read_text())
    adapter = settings["adapter"]
    assert (adapter["global_rank"], adapter.get("remainder")) == (rank, remainder)
    order = ModelOrder("causal-lm", (), ("all-linear",), (), 1, 0)
    spec = shapes.shapes_of(ModelConfig(path=str(tmp_path), offline=True), order).spec
    check_rank(spec, rank)
    assert read_metadata(str(tmp_path)).per_rank == sum(each.in_features + each.out_features for each in spec.modules)


@pytest.mark.parametrize(("per_rank", "rank"), [(73_728, 128), (2_621_440, 64)])
def test_recipe_5_has_a_global_rank_that_a_site_can_afford(per_rank: int, rank: int) -> None:
    adapter = default_settings(task="causal-lm", narrowest_layer=768, per_rank=per_rank)["adapter"]
    assert (adapter["global_rank"], adapter["remainder"], adapter["transfer"]) == (rank, "fine", "changes")


def test_a_warm_start_of_a_large_model_keeps_the_fine_remainder() -> None:
    assert default_settings(per_rank=LARGE_MODEL, is_warm=True)["adapter"]["remainder"] == "fine"


def test_a_large_classifier_gets_a_ternary_remainder() -> None:
    adapter = default_settings(per_rank=LARGE_MODEL, task="token-classification")["adapter"]
    assert (adapter["global_rank"], adapter["remainder"]) == (120, "ternary")


def test_a_site_with_dp_sgd_holds_per_example_gradients_and_trains_no_core() -> None:
    found = footprint_of(SMALL, 4, LLAMA, replace(STEP, extra_core_rank=8, is_private=True), frozen_ranks=4)
    assert (found.trained_bytes, found.example_gradient_bytes) == (16 * 284, 8 * 4 * 284)


def test_the_check_of_a_private_model_counts_only_if_it_needs_more_than_the_optimizer() -> None:
    def activations(spec, micro_batch: int) -> int:
        return footprint_of(spec, 4, LLAMA, replace(STEP, micro_batch=micro_batch, is_private=True)).activation_bytes

    assert activations(SMALL, 1) == pytest.approx(activations(SMALL, 2), rel=1e-3)
    with_head = AdapterSpec(SMALL.modules, (TensorShape("head.weight", (1 << 15, 1 << 14)),))
    assert activations(with_head, 1) < 0.6 * activations(with_head, 2)


@pytest.mark.parametrize(
    ("changes", "size_bytes"),
    [
        ({}, None),
        ({"aggregation__masked": True}, 8 * (3 + 16 * 17 // 2 + 3 * 16)),
        ({"aggregation__masked": True, "aggregation__epsilon": 8.0}, 8 * (16 + 16 * 16 + 3 * 17 + 3 * 48)),
    ],
)
def test_the_plan_counts_head_statistics_once(changes: dict[str, Any], size_bytes: int | None) -> None:
    spec = replace(SMALL, tensors=(replace(SMALL.tensors[0], name="head.weight"),))
    classes = {"model__task": "sequence-classification", "model__labels": ["a", "b", "c"]}
    config = config_of(adapter__head="closed-form", adapter__modules_to_save=["head"], **classes, **changes)
    manifest = Manifest.of(config, spec, "")
    plan = plan_federation(PlanInputs(config, spec, LLAMA, STEP, tuple(site(name, 8) for name in "abc")))
    (level,) = plan.levels
    assert level.statistics_bytes == (size_bytes or manifest.statistics_layout.size_bytes)
    assert plan.traffic.up_total == 3 * (10 * manifest.update_bytes(8) + level.statistics_bytes)


@pytest.mark.torch
@pytest.mark.search
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("variant", "own"), [("default", ()), ("drift correction", ("drift, disk",))])
def test_the_plan_agrees_with_a_measured_round(variant, own, tmp_path: Path) -> None:
    benchmark = pytest.importorskip("benchmarks.large_model")
    given = argparse.Namespace(batch=4, tokens=256, dtype="bfloat16", gradient_checkpointing=False)
    found = benchmark.measure(tmp_path, "wide-768", benchmark.VARIANTS[variant], given)
    for figure in ("download", "upload", *own):
        assert found[f"{figure}, planned"] == found[figure]
    assert found["memory, planned"] == pytest.approx(found["memory"], rel=0.1)
