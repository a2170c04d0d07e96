"""FSDP in a single-process group: wrap policies, resharding, offloading, and the memory a ZeRO stage would save."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_models import LLAMA_ORDER, PLAN, random_adapter, tiny_llama
from torch import distributed, nn
from torch.distributed.fsdp import CPUOffloadPolicy
from torch.distributed.tensor import DTensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.distributed.options import FullyShard, LaunchOptions, WrapPolicy
from raflora.worker.trainer.distributed.fsdp import Sharding
from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.distributed.shard_units import shared_parameters, units_of
from raflora.worker.trainer.launched import saved_bytes
from raflora.worker.trainer.measuring.losses import evaluate
from raflora.worker.trainer.model.adapter import AdaptedModel, live_factors, load_model, write_adapter
from raflora.worker.trainer.model.base_model import load_base
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer.training import train

pytestmark = pytest.mark.torch
IDS = torch.tensor([[1, 2, 3]])


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.wide = nn.Linear(4, 5, bias=False)  # 20 weights
        self.narrow = nn.Linear(5, 2, bias=False)  # 10


class Tied(nn.Module):
    """Two blocks, and an embedding whose weights are tied to the head."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(10, 4)  # 40
        self.blocks = nn.ModuleList([Block(), Block()])
        self.head = nn.Linear(4, 10, bias=False)
        self.head.weight = self.embed.weight


def names_of(base: nn.Module, wrap: WrapPolicy, kept: tuple[nn.Parameter, ...] = ()) -> list[str]:
    names = {id(module): name for name, module in base.named_modules()}
    units = units_of(base, wrap, ["blocks.0.wide"], {*kept, *shared_parameters(base)})
    return sorted(names[id(unit)] for unit in units)


@pytest.mark.parametrize(
    ("wrap", "expected"),
    [
        (WrapPolicy(), ["blocks.0", "blocks.1"]),
        (WrapPolicy("whole"), []),
        (WrapPolicy("classes", classes=("Linear",)), ["blocks.0.narrow", "blocks.0.wide"]),
        (
            WrapPolicy("classes", classes=("Block", "Embedding", "Tied")),
            ["blocks.0"],
        ),  # the other modules belong to the root unit
        (WrapPolicy("classes"), ["blocks.0", "blocks.1"]),  # the model has no _no_split_modules
        (WrapPolicy("size", min_num_params=11), ["blocks.0.wide", "blocks.1.wide"]),
        (WrapPolicy("size", min_num_params=21), ["blocks.0", "blocks.1"]),
        (
            WrapPolicy("size", min_num_params=31),
            [],
        ),  # a ModuleList is never called, and a tied weight belongs to no unit
    ],
)
def test_the_wrap_policy_selects_the_shard_units(wrap: WrapPolicy, expected: list[str]) -> None:
    base = Tied()
    if wrap.classes:
        base.get_output_embeddings = lambda: base.head  # type: ignore[assignment]
        base.blocks[1] = nn.Identity()
    assert names_of(base, wrap) == expected


def test_unsharded_weights_do_not_count_toward_a_units_size() -> None:
    base = Tied()
    kept = (base.blocks[0].get_parameter("wide.weight"),)
    assert names_of(base, WrapPolicy("size", min_num_params=10), kept) == [
        "blocks.0.narrow",
        "blocks.1.narrow",
        "blocks.1.wide",
    ]


def test_an_unknown_wrap_class_error_lists_the_models_classes() -> None:
    with pytest.raises(ModelError, match=r"this Tied has no Lock; its modules with submodules are Block, .*Tied"):
        units_of(Tied(), WrapPolicy("classes", classes=("Block", "Lock")), (), ())


def test_an_unknown_wrap_class_error_lists_the_no_split_modules() -> None:
    base = Tied()
    base._no_split_modules = ["Block"]  # type: ignore[assignment]
    with pytest.raises(ModelError, match=r"this Tied has no Lock; its _no_split_modules are Block"):
        units_of(base, WrapPolicy("classes", classes=("Lock",)), (), ())


@pytest.fixture
def group() -> Iterator[Group]:
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    yield Group()
    distributed.destroy_process_group()


def divided(folder: Path, group: Group, how: FullyShard) -> AdaptedModel:
    settings = ModelConfig(path=str(tiny_llama(folder)), device="cpu", offline=True)
    return load_model(settings, LLAMA_ORDER, Sharding(group, how))


def layer(model: AdaptedModel) -> Any:
    return model.base.model.layers[0]


@pytest.mark.parametrize("reshards", [True, False])
def test_reshards_controls_whether_a_layer_is_resharded_after_forward(
    tmp_path: Path, group: Group, reshards: bool
) -> None:
    model = divided(tmp_path, group, FullyShard(reshards=reshards))
    assert isinstance(layer(model).mlp.up_proj.weight, DTensor)
    with torch.no_grad():
        model.live(input_ids=IDS)
    assert isinstance(layer(model).mlp.up_proj.weight, DTensor) is reshards
    model.live(input_ids=IDS, labels=IDS).loss.backward()
    assert isinstance(layer(model).mlp.up_proj.weight, DTensor)
    assert group.accompany is not None
    group.accompany()
    assert isinstance(layer(model).mlp.up_proj.weight, DTensor) is reshards


def test_a_weight_shared_by_two_units_is_not_sharded(
    tmp_path: Path, group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    def tied(*settings: Any) -> Any:
        base = load_base(*settings)
        one, other = (layer.mlp.up_proj for layer in base.model.layers)
        other.weight = one.weight
        return base

    monkeypatch.setattr("raflora.worker.trainer.model.adapter.load_base", tied)
    tiny_llama(tmp_path)
    losses = []
    for division in (None, Sharding(group, FullyShard())):
        model = load_model(ModelConfig(path=str(tmp_path), device="cpu", offline=True), LLAMA_ORDER, division)
        losses.append(float(model.live(input_ids=IDS, labels=IDS).loss.detach()))
    assert losses[0] == losses[1]
    assert not isinstance(layer(model).mlp.up_proj.weight, DTensor)
    assert isinstance(layer(model).mlp.down_proj.weight, DTensor)


@pytest.mark.parametrize("is_divided", [True, False])
def test_training_and_evaluation_never_move_the_base_model(
    tmp_path: Path, group: Group, monkeypatch: pytest.MonkeyPatch, is_divided: bool
) -> None:
    division = Sharding(group, FullyShard(offloads=True)) if is_divided else None
    settings = ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu", offline=True)
    model = load_model(settings, LLAMA_ORDER, division)
    preparation = model.task.prepare(model.folder, model.base, model.labels, DataConfig(train="none"))
    moved: list[str] = []

    def note(module: nn.Module, *_: Any, **__: Any) -> nn.Module:
        moved.append(type(module).__name__)
        return module

    monkeypatch.setattr(nn.Module, "to", note)
    examples = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}] * PLAN.batch_size
    work = {"collator": preparation.collator, "report": lambda *_: None}
    train(model, examples, PLAN, **work)
    evaluate(model, examples, memory_batch=None, **work)
    assert not moved


def test_shards_are_offloaded_to_cpu_when_configured(tmp_path: Path, group: Group) -> None:
    for offloads in (True, False):
        state = layer(divided(tmp_path, group, FullyShard(offloads=offloads)))._get_fsdp_state()
        assert isinstance(state._fsdp_param_group.offload_policy, CPUOffloadPolicy) is offloads


def test_modules_are_excluded_from_sharding_by_name(tmp_path: Path, group: Group) -> None:
    model = divided(tmp_path, group, FullyShard(kept_whole=r"model\.layers\.\d\.mlp"))
    assert not isinstance(layer(model).mlp.up_proj.weight, DTensor)
    assert isinstance(layer(model).input_layernorm.weight, DTensor)
    with pytest.raises(ModelError, match="no module of this LlamaForCausalLM matches 'mlp'"):
        divided(tmp_path, group, FullyShard(kept_whole="mlp"))


@pytest.mark.filterwarnings("ignore:.*to a meta parameter:UserWarning")
def test_factors_of_a_new_rank_are_created_on_the_compute_device(tmp_path: Path, group: Group) -> None:
    model = divided(tmp_path, group, FullyShard())
    model.device = torch.device("meta")  # not the device of the frozen weights, as with fsdp_offload_params
    write_adapter(model, random_adapter(model.spec, 2), scaling=1.0)
    assert {factor.device.type for pair in live_factors(model) for factor in pair} == {"meta"}


def test_each_machine_shards_a_full_base_model_among_its_own_processes(tmp_path: Path) -> None:
    settings = ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu", offline=True)
    distributed.init_process_group("fake", store=FakeStore(), rank=2, world_size=4)  # simulates several machines
    try:
        model = load_model(settings, LLAMA_ORDER, Sharding(Group(2, 4), FullyShard(machines=2)))
        weight = layer(model).mlp.up_proj.weight
    finally:
        distributed.destroy_process_group()
    assert weight.device_mesh.mesh.tolist() == [[0, 1], [2, 3]]
    assert weight.to_local().numel() * 2 == weight.numel()


@pytest.mark.parametrize(
    ("asked", "expected"),
    [
        (LaunchOptions(), 0),
        (LaunchOptions(zero_stage=1), 6_000),
        (LaunchOptions(zero_stage=2), 9_000),
        (LaunchOptions(zero_stage=2, offloads_optimizer=True), 11_000),
    ],
)
def test_bytes_saved_by_a_zero_stage_for_1000_parameters_on_four_gpus(asked: LaunchOptions, expected: float) -> None:
    assert saved_bytes(asked, 1000, 4) == expected
