"""Server momentum against a dense reference, its automatic coefficient, and the adapter that it needs kept."""

from types import SimpleNamespace

import numpy as np
import pytest
from coordinators import config_of
from numpy_site import NumpyWork, journal_of, material_on, run_plan
from tiny_models import random_adapter

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape, initial_adapter
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.momentum import Momentum, coefficient_of
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.federation.events import AdapterPublished
from raflora.coordinator.federation.rounds import Update
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.server_momentum import momentum_of
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.settings_checks import check_settings
from raflora.simulation.engine.run import execute_run
from raflora.simulation.schedule import check_arms

SPEC = AdapterSpec((ModuleShape("q", 14, 11),), (TensorShape("head", (3, 4)),))
RAFLORA = MethodOptions("raflora")


def product(adapter):
    return adapter.modules["q"].lora_B.astype(float) @ adapter.modules["q"].lora_A


def after_a_round(previous, seed, ranks=(2, 5), **options):
    updates = [EffectiveUpdate(f"c{rank}", random_adapter(SPEC, rank, seed=seed + rank), 10) for rank in ranks]
    return aggregate_adapters(previous, updates, RAFLORA, **options)


@pytest.mark.parametrize("ranks", [(2, 5), (1,)])
def test_the_previous_change_is_added_within_the_row_space_of_the_aggregate(ranks):
    earlier = after_a_round(initial_adapter(SPEC, 5, seed=0), 10, ranks).adapter
    previous = after_a_round(earlier, 20, ranks).adapter
    plain = after_a_round(previous, 30, ranks).adapter
    merged = after_a_round(previous, 30, ranks, momentum=Momentum(0.6, earlier))

    rows = plain.modules["q"].lora_A.astype(float)
    found = merged.adapter.modules["q"]
    expected = product(plain) + 0.6 * (product(previous) - product(earlier)) @ rows.T @ rows
    np.testing.assert_allclose(product(merged.adapter), expected, atol=1e-5)
    np.testing.assert_allclose(found.lora_A @ found.lora_A.T, np.eye(5), atol=1e-5)
    np.testing.assert_allclose(np.linalg.norm(found.lora_B, axis=0), np.linalg.svd(expected)[1][:5], atol=1e-4)
    assert merged.report.energy == pytest.approx(np.sum(expected**2), rel=1e-4)
    head = plain.tensors["head"] + 0.6 * (previous.tensors["head"] - earlier.tensors["head"])
    np.testing.assert_allclose(merged.adapter.tensors["head"], head, atol=1e-6)


@pytest.mark.parametrize("ranks", [(2, 5), (1,)])
def test_nesterov_momentum_also_moves_the_row_space(ranks):
    earlier = after_a_round(initial_adapter(SPEC, 5, seed=0), 10, ranks).adapter
    previous = after_a_round(earlier, 20, ranks).adapter
    sent = [random_adapter(SPEC, rank, seed=30 + rank).modules["q"] for rank in ranks]
    owners = [[each for each in sent if each.rank > index] or [previous.modules["q"]] for index in range(5)]
    plain = sum(np.mean([np.outer(f.lora_B[:, i], f.lora_A[i]) for f in owners[i]], axis=0) for i in range(5))
    merged = after_a_round(previous, 30, ranks, momentum=Momentum(0.6, earlier, is_nesterov=True)).adapter

    dense = plain + 0.6 * (plain - product(previous)) + 0.36 * (product(previous) - product(earlier))
    left, values, right = np.linalg.svd(dense)
    np.testing.assert_allclose(product(merged), left[:, :5] * values[:5] @ right[:5], atol=1e-5)
    np.testing.assert_allclose(merged.modules["q"].lora_A @ merged.modules["q"].lora_A.T, np.eye(5), atol=1e-5)


@pytest.mark.parametrize(
    ("num_examples", "expected"),
    [([7], 0.0), ([5] * 3, 0.0), ([5] * 12, 0.5), ([10_000, 1, 1, 1], 0.0), ([5] * 1000, 0.7)],
)
def test_the_automatic_coefficient_follows_the_effective_number_of_sites(num_examples, expected):
    assert coefficient_of("auto", num_examples) == pytest.approx(expected, abs=1e-3)


def published_in(folder):
    return [event.adapter_digest for event in journal_of(folder) if isinstance(event, AdapterPublished)]


def test_an_interrupted_simulation_resumes_to_the_same_bytes(tmp_path):
    plan = run_plan(method={"momentum": 0.5})
    material = material_on(NumpyWork())

    def interrupt(progress):
        if progress.round == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        execute_run(plan, material, tmp_path / "resumed", interrupt)
    for name, each in {"resumed": plan, "whole": plan, "plain": run_plan()}.items():
        execute_run(each, material, tmp_path / name)
    resumed, whole, plain = (published_in(tmp_path / name) for name in ("resumed", "whole", "plain"))
    assert resumed == whole
    assert [one == other for one, other in zip(whole, plain, strict=True)] == [True, True, False, False]


def test_a_method_that_discards_the_previous_adapter_rejects_momentum():
    with pytest.raises(ConfigError, match="fedit does not support server momentum"):
        check_arms(run_plan(method={"method": "fedit", "momentum": 0.5}).experiment)


@pytest.mark.parametrize("method", ["fedit", "raflora"])
def test_automatic_momentum_is_off_for_a_method_without_it(method, tmp_path):
    config = config_of(tmp_path, aggregation__momentum="auto", aggregation__method=method)
    check_settings(config)
    inputs = (SimpleNamespace(update=Update("", 0, 5)),) * 6
    found = momentum_of(Aggregate(3, 1, "b", inputs, earlier_digest="a"), Manifest.of(config, SPEC, ""), str)
    assert (found is None) == (method == "fedit")


@pytest.mark.parametrize(("head", "has_momentum"), [("closed-form", False), ("trained", True)])
def test_a_round_below_a_closed_form_head_of_few_classes_has_no_momentum(head, has_momentum, tmp_path):
    spec = AdapterSpec(SPEC.modules, (TensorShape("head.weight", (3, 4)),))
    classes = {"model__task": "sequence-classification", "model__labels": ["a", "b", "c"]}
    adapter = {"adapter__head": head, "adapter__modules_to_save": ["head"]}
    config = config_of(tmp_path, aggregation__momentum="auto", **adapter, **classes)
    inputs = (SimpleNamespace(update=Update("", 0, 5)),) * 6
    found = momentum_of(Aggregate(3, 1, "b", inputs, earlier_digest="a"), Manifest.of(config, spec, ""), str)
    assert (found is not None) == has_momentum
