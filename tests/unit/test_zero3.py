"""DeepSpeed ZeRO-3 on a frozen base model, in a single-process group, which also releases unused weights."""

from collections.abc import Iterator
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_models import BERT_ORDER, LLAMA_ORDER, random_adapter, save_bert, tiny_llama
from torch import distributed, nn

from raflora.worker.config import ModelConfig
from raflora.worker.distributed.options import Zero3
from raflora.worker.trainer.distributed.fsdp import Sharding
from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, write_adapter
from raflora.worker.trainer.tasks.language.logit_tiles import text_log_probs
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = [
    pytest.mark.torch,
    pytest.mark.skipif(find_spec("deepspeed") is None, reason="DeepSpeed is not installed: make test-deepspeed"),
]
IDS = torch.tensor([[5, 6, 7, 8, 9]])
ALL_PARTED = Zero3({"stage3_param_persistence_threshold": 0})


@pytest.fixture
def group() -> Iterator[Group]:
    plain = nn.functional.linear
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    yield Group()
    distributed.destroy_process_group()
    nn.functional.linear = plain  # DeepSpeed replaces it for the whole process


def loaded(folder: Path, order: ModelOrder, group: Group | None, how: Zero3 = ALL_PARTED) -> AdaptedModel:
    settings = ModelConfig(path=str(folder), device="cpu", offline=True)
    model = load_model(settings, order, None if group is None else Sharding(group, how))
    write_adapter(model, random_adapter(model.spec, 2), scaling=1.0)  # another rank than it was loaded with
    return model


def gradients(model: AdaptedModel, **inputs: Any) -> dict[str, torch.Tensor]:
    model.live.zero_grad()
    model.live(**inputs).loss.backward()
    return {name: p.grad.clone() for name, p in model.live.named_parameters() if p.grad is not None}


def assert_same(found: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    assert found.keys() == expected.keys()
    for name, gradient in expected.items():
        torch.testing.assert_close(found[name], gradient, msg=name)


@pytest.mark.parametrize("saved", [(), ("lm_head",)], ids=["frozen head", "trained head"])
def test_the_head_is_gathered_for_its_tiles(tmp_path: Path, group: Group, saved: tuple[str, ...]) -> None:
    tiny_llama(tmp_path)
    both = []
    for over in (None, group):
        model = loaded(tmp_path, replace(LLAMA_ORDER, modules_to_save=saved), over)
        text_log_probs(model.live, {"input_ids": IDS, "labels": IDS}).sum().backward()
        both.append({name: p.grad for name, p in model.live.named_parameters() if p.grad is not None})
    assert_same(both[1], both[0])


def test_weights_are_gathered_only_during_a_pass_and_a_trained_head_is_not_sharded(
    tmp_path: Path, group: Group
) -> None:
    save_bert(tmp_path, layers=2, dropout=0.0)
    inputs = {"input_ids": IDS, "labels": torch.tensor([1])}
    expected = gradients(loaded(tmp_path, BERT_ORDER, None), **inputs)
    model = loaded(tmp_path, BERT_ORDER, group)
    for _ in range(3):  # the first pass records, the second and third prefetch
        assert_same(gradients(model, **inputs), expected)
    frozen = [p for p in model.base.parameters() if hasattr(p, "ds_numel")]
    assert sum(p.numel() for p in frozen) == 0
    assert all(p.requires_grad or "original_module" in name for name, p in model.base.named_parameters() if p.numel())
    assert any("original_module" in name for name, _ in model.base.named_parameters())


def test_auto_is_what_transformers_makes_of_the_hidden_size(tmp_path: Path, group: Group) -> None:
    tiny_llama(tmp_path)
    both = []
    for said in ("auto", 10**6):
        base = loaded(tmp_path, LLAMA_ORDER, group, Zero3({"stage3_param_persistence_threshold": said})).base
        both.append({p.ds_numel for p in base.parameters() if getattr(p, "ds_persist", False)})
    smaller = {size for size in both[1] if size <= 10 * base.config.hidden_size}
    assert both[0] == smaller < both[1]


@pytest.mark.parametrize(
    ("said", "told"),
    [
        ({"stage3_prefetch_bucket_size": "many"}, "stage3_prefetch_bucket_size: .* integer, found 'many'"),
        ({"stage3_prefetch_buket_size": 1}, ".*_buket_size: there is no such key; did you mean stage3_prefetch_buck"),
        ({"offload_param": {"devise": "cpu"}}, r"offload_param\.devise: there is no such key; did you mean device"),
    ],
)
def test_invalid_deepspeed_settings_are_reported_with_the_file(
    tmp_path: Path, group: Group, said: dict[str, Any], told: str
) -> None:
    tiny_llama(tmp_path)
    with pytest.raises(ModelError, match=f"^/etc/ds.json: zero_optimization: {told}"):
        loaded(tmp_path, LLAMA_ORDER, group, Zero3(said, file="/etc/ds.json"))
