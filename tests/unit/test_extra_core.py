"""A core matrix trained together with a rank slice: aggregation, the forward pass, gradients, and cleanup."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from aggregation_cases import Federation, factors_of, federations, quick
from core_adapters import prepare_for_core_training
from dense_reference import lam_of, raflora, truncated
from hypothesis import given
from hypothesis import strategies as st
from numpy_site import CONTENTS, run_plan
from plans import config_of
from tiny_models import SIDES, VIT_ORDER, random_adapter, remainder_above, same, save_vit, side_images
from transformers import ViTForImageClassification

from benchmarks.common.tensor_meter import TensorMeter
from raflora.common.errors import AdapterMismatch, ConfigError
from raflora.common.lora.adapter import (
    CORE,
    Adapter,
    AdapterSpec,
    Factors,
    ModuleShape,
    TensorShape,
    initial_adapter,
    slice_adapter,
)
from raflora.common.lora.codec import Layout, WireDtype, encode
from raflora.common.lora.core_matrix import balanced, directions, directions_of, slice_and_core_spec
from raflora.common.recipe.versions import FOURTH
from raflora.coordinator.aggregation.clipping import ChangeRule
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.round import (
    AggregationInput,
    AggregationJob,
    EffectiveUpdate,
    aggregate,
    aggregate_adapters,
)
from raflora.coordinator.config import BaseModelConfig
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.settings_checks import check_core
from raflora.simulation.clients.local_work import LocalTask, LocalUpdate
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.engine.run import RunResources, execute_run
from raflora.simulation.results import read_results
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.custom.adapting import adapt
from raflora.worker.trainer.model.adapter import (
    AdaptedModel,
    load_model,
    lora_layers,
    make_trainable,
    read_adapter,
    set_dropout,
    write_adapter,
)
from raflora.worker.trainer.model.folded_factors import FoldedFactors, folded_factors
from raflora.worker.trainer.modes import adapters_off

pytestmark = pytest.mark.torch

RANK = 6
OWN = 2
SQRT_SHARE = MethodOptions("raflora", shrinkage="sqrt-share")


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> AdaptedModel:
    folder = save_vit(tmp_path_factory.mktemp("vit"))
    return load_model(ModelConfig(path=str(folder), device="cpu", offline=True), VIT_ORDER)


def logits(model: AdaptedModel) -> torch.Tensor:
    pixels = torch.linspace(-1, 1, 64).reshape(1, 1, 8, 8)
    found: torch.Tensor = model.live.eval()(pixel_values=pixels).logits
    return found


# ---------------------------------------------------------------- aggregation


def with_cores(federation: Federation, cores: list[np.ndarray]) -> list[EffectiveUpdate]:
    return [
        EffectiveUpdate(f"client-{n}", Adapter({"q": factors_of(client)}, {"q.core": core}), client.num_examples)
        for n, (client, core) in enumerate(zip(federation.clients, cores, strict=True))
    ]


@quick
@given(federation=federations(), options=st.sampled_from([MethodOptions("raflora"), SQRT_SHARE]))
def test_the_mean_core_matrix_is_added_to_the_aggregated_slices(federation: Federation, options: MethodOptions) -> None:
    rank = federation.rank
    draw = np.random.default_rng(federation.seed)
    cores = [draw.standard_normal((rank, rank)).astype(np.float32) for _ in federation.clients]
    merged = aggregate_adapters(Adapter({"q": federation.previous}, {}), with_cores(federation, cores), options)
    shrink = lam_of(options.shrinkage, options.kappa)
    expected = raflora(federation.clients, federation.PB, federation.PA, shrink=shrink)
    total = sum(federation.num_examples)
    mean = sum(n / total * core.astype(float) for n, core in zip(federation.num_examples, cores, strict=True))
    lengths = np.linalg.norm(federation.PB, axis=0)
    U = federation.PB / lengths if lengths.all() else directions_of("q", federation.previous).lora_B
    expected += U @ mean @ federation.PA
    found = merged.adapter.modules["q"]
    assert merged.adapter.tensors == {}
    scale = federation.scale() + np.linalg.norm(mean)
    np.testing.assert_allclose(found.lora_B @ found.lora_A, truncated(expected, rank), atol=1e-5 * scale)


@pytest.mark.parametrize(("optimizer", "share"), [("muon", 1 / 5), ("adamw", 1 / 257)])
def test_with_muon_a_large_site_does_not_count_twice(optimizer: str, share: float) -> None:
    spec = AdapterSpec((ModuleShape("q", 9, 9),), (TensorShape("head", (1,)),))
    config = config_of(
        adapter__global_rank=4,
        adapter__download="whole",
        adapter__core=True,
        training__core_optimizer=optimizer,
        training__batch_size=16,
        training__local_steps=0,
        training__local_epochs=1,
    )
    manifest = Manifest.of(config, spec, "")
    previous = manifest.first_adapter()

    def update(name: str, count: int, value: float) -> EffectiveUpdate:
        tensors = {"q.core": np.full((4, 4), value, np.float32), "head": np.full(1, value, np.float32)}
        return EffectiveUpdate(name, Adapter(previous.modules, tensors), count, core_steps=manifest.core_steps(count))

    # One step of full length against 256 steps of a quarter: weights of 16 / 1 and 4096 / 64.
    merged = aggregate_adapters(previous, [update("small", 16, 1.0), update("large", 4096, 0.0)], SQRT_SHARE).adapter
    assert np.linalg.norm(merged.modules["q"].lora_B) == pytest.approx(4 * share, rel=1e-4)
    assert merged.tensors["head"] == pytest.approx(1 / 257)


def test_before_training_a_core_matrix_uses_the_fixed_directions() -> None:
    shape = ModuleShape("q", 40, 24)
    first = initial_adapter(AdapterSpec((shape,)), RANK, seed=1).modules["q"]
    found = directions_of("q", first)
    np.testing.assert_array_equal(found.lora_B, directions(shape, RANK).lora_B)
    np.testing.assert_allclose(found.lora_A, first.lora_A, atol=1e-6)


def test_a_method_that_cannot_aggregate_core_matrices_rejects_them() -> None:
    previous = Adapter({"q": Factors(np.eye(2, 5, dtype=np.float32), np.ones((4, 2), np.float32))}, {})
    update = EffectiveUpdate("ada", Adapter(previous.modules, {"q.core": np.eye(2, dtype=np.float32)}), 3)
    with pytest.raises(AdapterMismatch, match="flexlora cannot aggregate the core matrices"):
        aggregate_adapters(previous, [update], MethodOptions("flexlora"))
    narrow = EffectiveUpdate("ada", Adapter(previous.modules, {"q.core": np.eye(1, dtype=np.float32)}), 3)
    with pytest.raises(AdapterMismatch, match="ada: its modules or tensors differ"):
        aggregate_adapters(previous, [narrow], SQRT_SHARE)


def trained_from(started: Adapter, rank: int, reach: float, seed: int) -> Adapter:
    """Return a client's slice and core matrix after simulated training."""
    draw = np.random.default_rng(seed)

    def moved(array: np.ndarray) -> np.ndarray:
        return (array + reach * draw.standard_normal(array.shape)).astype(np.float32)

    own = slice_adapter(started, rank, scaling=1.0)
    modules = {name: Factors(moved(f.lora_A), moved(f.lora_B)) for name, f in own.modules.items()}
    return Adapter(modules, {name: moved(tensor) for name, tensor in own.tensors.items()})


def test_files_and_memory_give_the_same_bytes_and_clip_alike(tmp_path: Path) -> None:
    spec = AdapterSpec((ModuleShape("q", 30, 20), ModuleShape("v", 12, 20)), (TensorShape("head", (3, 4)),))
    previous = initial_adapter(spec, RANK, seed=1)
    rule = ChangeRule(times=3.0, learning_rate=0.01)
    reaches = {"ada": 0.01, "bob": 0.012, "cyd": 0.011, "mad": 5.0}
    started = prepare_for_core_training(previous)
    updates = []
    inputs = []
    for number, (client_id, reach) in enumerate(reaches.items()):
        adapter = trained_from(started, 1 + number, reach, number)
        path = tmp_path / client_id
        path.write_bytes(encode(adapter))
        updates.append(EffectiveUpdate(client_id, adapter, 10 + number, core_steps=1.0 + number))
        inputs.append(AggregationInput(client_id, path, adapter.rank, 1.0, 10 + number, core_steps=1.0 + number))
    (tmp_path / "previous").write_bytes(encode(previous))
    job = AggregationJob(
        spec=slice_and_core_spec(spec, RANK),
        wire_dtype=WireDtype.FLOAT32,
        global_rank=RANK,
        previous=tmp_path / "previous",
        inputs=tuple(inputs),
        options=SQRT_SHARE,
        levels=(1, 2, 3, 4),
        rule=rule,
    )
    from_files = aggregate(job)
    in_memory = aggregate_adapters(previous, updates, SQRT_SHARE, job.levels, rule)
    assert from_files.adapter.spec == spec
    assert encode(from_files.adapter) == encode(in_memory.adapter)
    assert {part.client_id for part in from_files.report.clipping.clipped} == {"mad"}


# ---------------------------------------------------------------- balanced factors


def test_balancing_preserves_the_product_of_the_factors() -> None:
    factors = random_adapter(AdapterSpec((ModuleShape("q", 30, 20),)), RANK).modules["q"]
    found = balanced("q", factors)
    np.testing.assert_allclose(found.lora_B @ found.lora_A, factors.lora_B @ factors.lora_A, rtol=1e-3, atol=1e-5)
    np.testing.assert_allclose(np.linalg.norm(found.lora_A, axis=1), np.linalg.norm(found.lora_B, axis=0), rtol=1e-4)


def test_a_zero_direction_gets_a_small_norm() -> None:
    first = initial_adapter(AdapterSpec((ModuleShape("q", 30, 20),)), RANK, seed=1)
    factors = balanced("q", first.modules["q"])
    np.testing.assert_allclose(np.linalg.norm(factors.lora_A, axis=1), 1e-2, rtol=1e-4)
    np.testing.assert_allclose(np.linalg.norm(factors.lora_B, axis=0), 1e-2, rtol=1e-4)


# ---------------------------------------------------------------- on the model


def whole(model: AdaptedModel) -> Adapter:
    drawn = random_adapter(model.spec, RANK, seed=3)
    return Adapter({name: Factors(0.3 * f.lora_A, 0.3 * f.lora_B) for name, f in drawn.modules.items()}, drawn.tensors)


def write_beside(model: AdaptedModel, adapter: Adapter) -> None:
    own = slice_adapter(adapter, OWN, scaling=2.0)
    above = remainder_above(adapter, OWN)
    write_adapter(model, own, scaling=2.0, remainder=above, has_extra_core=True)


def test_a_layer_computes_the_full_adapter_and_its_core_matrix(model: AdaptedModel) -> None:
    adapter = whole(model)
    write_adapter(model, adapter, scaling=1.0)
    without = logits(model)
    write_beside(model, adapter)
    torch.testing.assert_close(logits(model), without, rtol=1e-4, atol=1e-5)

    draw = np.random.default_rng(5)
    modules = {}
    for name, factors in adapter.modules.items():
        core = 0.2 * draw.standard_normal((RANK, RANK)).astype(np.float32)
        with torch.no_grad():
            lora_layers(model.live)[name].beside.weight.copy_(torch.from_numpy(core / FOURTH.core_step))
        units = directions_of(name, factors)
        strengths = np.linalg.norm(factors.lora_B, axis=0) * np.linalg.norm(factors.lora_A, axis=1)
        modules[name] = Factors(units.lora_A, (units.lora_B @ (np.diag(strengths) + core)).astype(np.float32))
    found = logits(model)
    update = read_adapter(model)
    assert update.spec == slice_and_core_spec(model.spec, RANK)
    write_adapter(model, Adapter(modules, adapter.tensors), scaling=1.0)
    torch.testing.assert_close(found, logits(model), rtol=1e-4, atol=1e-5)
    assert (found - without).abs().max() > 1e-3


def test_the_gradient_of_a_core_matrix_matches_the_reference(model: AdaptedModel) -> None:
    adapter = whole(model)
    write_beside(model, adapter)
    logits(model)[0, 0].backward()
    slopes = {name: layer.beside.weight.grad for name, layer in lora_layers(model.live).items()}
    # Reference: LoRA with lora_B = U and lora_A = 0. Its lora_A has the gradient U' G, and the core U' G V'.
    units = {name: directions_of(name, factors) for name, factors in adapter.modules.items()}
    idle = {name: Factors(0 * unit.lora_A, unit.lora_B) for name, unit in units.items()}
    write_adapter(model, Adapter(idle, adapter.tensors), scaling=1.0, remainder=adapter.modules)
    logits(model)[0, 0].backward()
    for name, layer in lora_layers(model.live).items():
        expected = FOURTH.core_step * layer.lora_A[model.adapter_name].weight.grad @ torch.tensor(units[name].lora_A).T
        torch.testing.assert_close(slopes[name], expected, rtol=1e-3, atol=1e-5)
    model.live.zero_grad(set_to_none=True)


def test_writing_the_next_adapter_removes_the_core_matrix(model: AdaptedModel) -> None:
    adapter = whole(model)
    write_beside(model, adapter)
    write_adapter(model, adapter, scaling=1.0)
    assert same(read_adapter(model), adapter)
    assert not any(p.requires_grad for name, p in model.live.named_parameters() if "beside" in name)
    assert not any("beside" in name for name in model.live.state_dict())


def test_a_custom_optimizer_can_be_created_before_the_first_round(model: AdaptedModel) -> None:
    own = ViTForImageClassification.from_pretrained(model.folder)
    adapted = adapt(own, replace(VIT_ORDER, extra_core_rank=RANK))
    known = {id(parameter) for parameter in adapted.live.parameters() if parameter.requires_grad}
    adapter = whole(model)
    for trains_core in (True, False, True):
        own_slice = slice_adapter(adapter, OWN, scaling=1.0)
        above = remainder_above(adapter, OWN)
        write_adapter(adapted, own_slice, scaling=1.0, remainder=above, has_extra_core=trains_core)
        cores = [layer.beside.weight for layer in lora_layers(adapted.live).values()]
        assert {id(core) for core in cores} <= known
        assert {core.requires_grad for core in cores} == {trains_core}


# ---------------------------------------------------------------- a federation


class Observed(TorchWork):
    """Records the last update."""

    sent: Adapter

    def train(self, task: LocalTask) -> LocalUpdate:
        trained = super().train(task)
        self.sent = trained.adapter
        return trained


@pytest.mark.parametrize("privacy", [{}, {"epsilon": 8.0}])
@pytest.mark.search
def test_a_simulated_federation_trains_the_core_matrix(
    model: AdaptedModel, privacy: dict[str, float], tmp_path: Path
) -> None:
    preparation = model.task.prepare(model.folder, model.base, SIDES, DataConfig(train="none"))
    examples = [preparation.example(Row("row", tmp_path, row)) for row in side_images(160, seed=0)]
    work = Observed(model, Examples(examples, examples[:40], preparation.collator))
    labels = [int(example["labels"]) for example in examples]
    described = BaseModelConfig(base_model="vit", task="image-classification", labels=SIDES)
    material = RunResources(described, ("q_proj", "v_proj"), (), labels, None, CONTENTS, lambda _: work)
    method = {"method": "raflora", "shrinkage": "sqrt-share", "download": "whole", "core": True, "global_rank": RANK}
    plan = run_plan(method=method, clients__ranks=[1, OWN], training__learning_rate=0.01)
    changed = {"privacy": plan.experiment.privacy.model_copy(update=privacy)}
    execute_run(replace(plan, experiment=plan.experiment.model_copy(update=changed)), material, tmp_path)
    results = read_results(tmp_path)
    assert results.runs[0].status == "finished"
    assert results.runs[0].global_rank == RANK
    updates = len(results.rounds) * plan.experiment.clients.per_round
    assert results.runs[0].upload_bytes >= updates * Layout(slice_and_core_spec(model.spec, RANK), 1).size_bytes
    # DP-SGD noise would overwhelm a core matrix, so only the slices are trained under a privacy budget.
    cores = [tensor for name, tensor in work.sent.tensors.items() if name.endswith(CORE)]
    assert len(cores) == len(model.spec.modules)
    assert all(core.any() for core in cores) is not bool(privacy)


def test_a_core_matrix_needs_the_full_adapter_and_a_method_that_aggregates_it() -> None:
    check_core("whole", SQRT_SHARE)
    with pytest.raises(ConfigError, match="clients get only a slice"):
        check_core("slice", SQRT_SHARE)
    with pytest.raises(ConfigError, match="flexlora cannot aggregate core matrices"):
        check_core("whole", MethodOptions("flexlora"))


# ---------------------------------------------------------------- folded


def gradients_of(model: AdaptedModel, factors: FoldedFactors = FoldedFactors(())) -> dict[str, torch.Tensor]:
    factors.fold()
    found = logits(model)
    found.square().sum().backward()
    factors.unfold()
    gradients = {name: p.grad for name, p in model.live.named_parameters() if p.grad is not None}
    model.live.zero_grad(set_to_none=True)
    return {"logits": found.detach(), **gradients}


@pytest.mark.parametrize("freezes_lora_A", [False, True])
def test_a_folded_layer_has_the_same_output_and_gradients(tmp_path: Path, freezes_lora_A: bool) -> None:
    order = replace(VIT_ORDER, target_modules=("all-linear",))
    model = load_model(ModelConfig(path=str(save_vit(tmp_path)), device="cpu", offline=True), order)
    write_beside(model, whole(model))
    make_trainable(model, freezes_lora_A=freezes_lora_A)
    for layer in model.layers.values():
        torch.nn.init.normal_(layer.beside.weight, std=0.05)
    expected = gradients_of(model)
    with TensorMeter() as plain:
        logits(model).sum().backward()
    model.live.zero_grad()
    with folded_factors(model) as factors:
        found = gradients_of(model, factors)
        with TensorMeter() as folded:
            logits(model).sum().backward()
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)
    assert folded.calls <= plain.calls - 5 * len(model.layers)
    torch.testing.assert_close(gradients_of(model), expected, rtol=1e-4, atol=1e-5)


def test_folding_keeps_lora_dropout_and_adapters_that_are_switched_off(model: AdaptedModel) -> None:
    write_beside(model, whole(model))
    with adapters_off(model.live):
        base = logits(model)
        with folded_factors(model):
            assert torch.equal(logits(model), base)
    set_dropout(model, 0.5)
    with folded_factors(model):
        first, second = (model.live.train()(pixel_values=torch.ones(1, 1, 8, 8)).logits for _ in range(2))
    set_dropout(model, 0.0)
    assert not torch.equal(first, second)
