"""Core matrices between fixed directions: the forward pass, training, and aggregation."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from numpy_site import CONTENTS, run_plan
from peft import PeftModel
from tiny_models import SIDES, VIT_ORDER, save_vit, side_images
from transformers import ViTForImageClassification

from raflora.common.errors import ConfigError, InvalidRequest
from raflora.common.lora.adapter import CORE, Adapter, AdapterSpec, Factors, ModuleShape, check_rank
from raflora.common.lora.codec import encode
from raflora.common.lora.core_matrix import core_spec, directions, initial_cores, name_of_core
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.config import BaseModelConfig
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.engine.run import RunResources, execute_run
from raflora.simulation.results import read_results
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_adapter, write_adapter

pytestmark = pytest.mark.torch

RANK = 6
PIXELS = torch.linspace(-1, 1, 64).reshape(1, 1, 8, 8)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> AdaptedModel:
    folder = save_vit(tmp_path_factory.mktemp("vit"))
    return load_model(ModelConfig(path=str(folder), device="cpu", offline=True), VIT_ORDER)


def drawn(spec: AdapterSpec, seed: int) -> Adapter:
    """Return an adapter with random nonzero core matrices."""
    draw = np.random.default_rng(seed)
    first = initial_cores(spec, RANK, seed=1)
    return Adapter(
        {}, {n: t + 0.1 * draw.standard_normal(t.shape).astype(np.float32) for n, t in first.tensors.items()}
    )


def as_factors(spec: AdapterSpec, adapter: Adapter) -> Adapter:
    """Convert core matrices to the equivalent LoRA factors."""
    modules = {}
    tensors = dict(adapter.tensors)
    for module in spec.modules:
        fixed = directions(module, RANK)
        core = tensors.pop(name_of_core(module.name))
        modules[module.name] = Factors(fixed.lora_A, fixed.lora_B @ core)
    return Adapter(modules, tensors)


def logits(model: AdaptedModel) -> torch.Tensor:
    with torch.no_grad():
        found: torch.Tensor = model.live.eval()(pixel_values=PIXELS).logits
    return found


def test_directions_are_orthonormal_and_differ_by_layer() -> None:
    wide = directions(ModuleShape("query", 40, 24), RANK)
    narrow = directions(ModuleShape("value", 40, 24), RANK)
    np.testing.assert_allclose(wide.lora_A @ wide.lora_A.T, np.eye(RANK), atol=1e-6)
    np.testing.assert_allclose(wide.lora_B.T @ wide.lora_B, np.eye(RANK), atol=1e-6)
    assert np.abs(wide.lora_A - narrow.lora_A).max() > 0.1
    # Every site must compute exactly these values, regardless of its library versions.
    np.testing.assert_allclose(wide.lora_A[0, :3], [0.0563177, 0.1603793, -0.2400246], atol=1e-6)


def test_a_layer_computes_what_lora_with_these_directions_does(model: AdaptedModel) -> None:
    cores = drawn(model.spec, seed=2)
    write_adapter(model, cores, scaling=1.0)
    found = logits(model)
    assert encode(read_adapter(model)) == encode(cores)
    write_adapter(model, as_factors(model.spec, cores), scaling=1.0)
    torch.testing.assert_close(found, logits(model), rtol=1e-4, atol=1e-5)


def test_what_the_model_saves_between_two_rounds_loads_in_stock_peft(model: AdaptedModel, tmp_path: Path) -> None:
    write_adapter(model, drawn(model.spec, seed=2), scaling=0.5)
    expected = logits(model)
    model.live.save_pretrained(tmp_path)
    base = ViTForImageClassification.from_pretrained(model.folder)
    saved = PeftModel.from_pretrained(base, str(tmp_path / model.adapter_name)).eval()
    with torch.no_grad():
        torch.testing.assert_close(saved(pixel_values=PIXELS).logits, expected, rtol=1e-4, atol=1e-5)


def test_the_mean_of_core_matrices_equals_the_mean_of_the_updates(model: AdaptedModel) -> None:
    spec = model.spec
    clients = [drawn(model.spec, seed) for seed in (3, 4)]
    updates = [
        EffectiveUpdate(f"client-{n}", cores, examples)
        for n, (cores, examples) in enumerate(zip(clients, (30, 10), strict=True))
    ]
    merged = aggregate_adapters(initial_cores(spec, RANK, seed=1), updates, MethodOptions("core"), (RANK,))
    assert merged.adapter.spec == core_spec(spec, RANK)
    assert merged.report.energy > 0
    for name, factors in as_factors(spec, merged.adapter).modules.items():
        each = [as_factors(spec, cores).modules[name] for cores in clients]
        mean = sum(share * f.lora_B @ f.lora_A for share, f in zip((0.75, 0.25), each, strict=True))
        np.testing.assert_allclose(factors.lora_B @ factors.lora_A, mean, atol=1e-5)


@pytest.mark.parametrize("privacy", [{}, {"epsilon": 8.0}])
@pytest.mark.search
def test_a_simulated_federation_trains_only_core_matrices(
    model: AdaptedModel, privacy: dict[str, float], tmp_path: Path
) -> None:
    preparation = model.task.prepare(model.folder, model.base, SIDES, DataConfig(train="none"))
    rows = side_images(160, seed=0)
    examples = [preparation.example(Row("row", tmp_path, row)) for row in rows]
    work = TorchWork(model, Examples(examples, examples[:40], preparation.collator))
    labels = [int(example["labels"]) for example in examples]
    described = BaseModelConfig(base_model="vit", task="image-classification", labels=SIDES)
    material = RunResources(described, ("q_proj", "v_proj"), (), labels, None, CONTENTS, lambda _: work)
    plan = run_plan(method={"method": "core", "rank": RANK}, clients__ranks=[RANK], training__learning_rate=0.02)
    plan = replace(
        plan,
        experiment=plan.experiment.model_copy(update={"privacy": plan.experiment.privacy.model_copy(update=privacy)}),
    )
    execute_run(plan, material, tmp_path)
    results = read_results(tmp_path)
    assert results.runs[0].status == "finished"
    names = read_adapter(model).tensors
    assert any(np.abs(tensor).max() > 0 for name, tensor in names.items() if name.endswith(CORE))


def test_a_spec_without_modules_and_a_weight_floor_for_core_are_rejected(model: AdaptedModel) -> None:
    with pytest.raises(InvalidRequest, match="no adapted module"):
        check_rank(core_spec(model.spec, RANK), RANK)
    with pytest.raises(ConfigError, match="core has no"):
        make_method(MethodOptions("core", weight_floor=0.3))
