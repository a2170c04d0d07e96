"""Memory savings (quantization with bitsandbytes' CPU kernels, gradient checkpointing, bfloat16), and dropout."""

import dataclasses
import json
import logging
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tiny_models import (
    BERT_ORDER,
    LLAMA_ORDER,
    PLAN,
    VIT_ORDER,
    random_adapter,
    remainder_above,
    same,
    save_bert,
    save_vit,
    side_images,
    tiny_llama,
)
from torch import nn
from transformers import AutoModelForCausalLM, BitsAndBytesConfig
from transformers.quantizers.quantizer_bnb_4bit import Bnb4BitHfQuantizer

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import Adapter, effective, slice_adapter
from raflora.common.lora.core_matrix import initial_cores, name_of_core
from raflora.common.lora.remainder import NO_REMAINDER
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.measuring.losses import evaluate
from raflora.worker.trainer.model.adapter import (
    AdaptedModel,
    live_factors,
    load_model,
    read_adapter,
    set_dropout,
    write_adapter,
)
from raflora.worker.trainer.model.base_model import digest_of_weights, half_precision_of
from raflora.worker.trainer.out_of_memory import load_within_memory
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = [pytest.mark.torch, pytest.mark.search]

TOKENS = torch.tensor([[10, 11, 12, 13], [14, 15, 16, 17]])
needs_bitsandbytes = pytest.mark.skipif(find_spec("bitsandbytes") is None, reason="needs the extra quantized")
ALL = dataclasses.replace(LLAMA_ORDER, target_modules=("all-linear",))


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_llama(tmp_path_factory.mktemp("llama"))


@pytest.fixture(scope="module")
def bert(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_bert(tmp_path_factory.mktemp("bert"))


@pytest.fixture(scope="module")
def vit(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = save_vit(tmp_path_factory.mktemp("vit"))
    (folder / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(16)))
    return folder


@pytest.fixture(scope="module", autouse=True)
def _quiet() -> Iterator[None]:
    log = logging.getLogger("bitsandbytes")
    before = log.level
    log.setLevel(logging.ERROR)
    yield
    log.setLevel(before)


def load(folder: Path, order: ModelOrder, **settings: Any) -> AdaptedModel:
    return load_model(ModelConfig(path=str(folder), device="cpu", offline=True, **settings), order)


def logits(model: AdaptedModel) -> torch.Tensor:
    with torch.inference_mode():
        found: torch.Tensor = model.live.eval()(input_ids=TOKENS).logits
    return found.float()


def trained(model: AdaptedModel, start: Adapter, folder: Path, **plan: Any) -> Adapter:
    """Return the adapter after one round of training from `start` with the real Trainer."""
    config = DataConfig(train=str(folder / "train.jsonl"), holdout=0.25)
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    data = load_data(config, preparation, seed=1, offline=True)
    write_adapter(model, start, scaling=1.0)
    todo: Any = {"collator": preparation.collator, "report": lambda *_: None}
    train(model, data.train, dataclasses.replace(PLAN, **plan), options=TrainingOptions(memory_batch=2), **todo)
    evaluate(model, data.test, memory_batch=2, **todo)  # in between, as in a federation
    return read_adapter(model)


# --- quantization


def test_the_compute_dtype_of_a_quantized_model_is_one_that_the_device_supports(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for has_kernels, expected in ((True, "bfloat16"), (False, "float32")):
        monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", lambda has=has_kernels: has)
        monkeypatch.setattr(torch.cpu, "_is_avx512_bf16_supported", lambda: True)
        assert half_precision_of(torch.device("cpu")) == expected
    for has_bfloat16, expected in ((True, "bfloat16"), (False, "float16")):
        monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda *, has=has_bfloat16, **_: has)
        assert half_precision_of(torch.device("cuda", 0)) == expected


@needs_bitsandbytes
def test_a_prequantized_checkpoint_is_loaded_onto_the_training_device(
    llama: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bits: Any = BitsAndBytesConfig(load_in_4bit=True)  # type: ignore[no-untyped-call]
    AutoModelForCausalLM.from_pretrained(llama, quantization_config=bits, device_map="cpu").save_pretrained(tmp_path)
    plain = AutoModelForCausalLM.from_pretrained
    maps = []

    def noted(*path: Any, **how: Any) -> Any:
        maps.append(how.get("device_map"))  # without one the library takes the first GPU, or the CPU
        return plain(*path, **how)

    monkeypatch.setattr(AutoModelForCausalLM, "from_pretrained", noted)
    assert load(tmp_path, LLAMA_ORDER).base.is_quantized
    load(llama, LLAMA_ORDER)
    assert maps == [{"": torch.device("cpu")}, None]
    monkeypatch.setattr(Bnb4BitHfQuantizer, "is_trainable", False)  # as with other quantization methods
    with pytest.raises(ModelError, match="cannot train on weights quantized with "):
        load(tmp_path, LLAMA_ORDER)


@needs_bitsandbytes
@pytest.mark.parametrize(("bits", "kind"), [("4bit", "Linear4bit"), ("8bit", "Linear8bitLt")])
def test_a_quantized_base_model_has_the_same_layers_and_digest(llama: Path, bits: str, kind: str) -> None:
    plain = load(llama, ALL)
    model = load(llama, ALL, quantization=bits)
    assert model.spec == plain.spec
    assert model.base_model_digest == plain.base_model_digest == digest_of_weights(llama)
    layers = [model.base.get_submodule(m.name).base_layer for m in model.spec.modules]
    assert {type(layer).__name__ for layer in layers} == {kind}
    assert type(model.base.lm_head) is nn.Linear
    kinds = {(p.requires_grad, p.dtype) for p in model.live.parameters()}
    assert kinds == {
        (True, torch.float32),
        (False, getattr(torch, half_precision_of(torch.device("cpu")))),
        (False, getattr(torch, f"{'u' * (bits == '4bit')}int8")),
    }


@needs_bitsandbytes
@pytest.mark.parametrize("bits", ["4bit", "8bit"])
def test_a_quantized_base_model_gives_nearly_the_same_logits(llama: Path, bits: str) -> None:
    plain = load(llama, ALL)
    model = load(llama, ALL, quantization=bits)
    adapter = random_adapter(plain.spec, 2)
    for each in (plain, model):
        write_adapter(each, adapter, scaling=0.02)
    assert same(read_adapter(model), adapter)
    one = logits(plain)
    other = logits(model)
    assert torch.nn.functional.cosine_similarity(one, other, dim=-1).min() > 0.9
    assert not torch.equal(one, other)


@needs_bitsandbytes
@pytest.mark.parametrize("bits", ["4bit", "8bit"])
def test_a_quantized_base_model_trains_for_several_rounds_at_any_rank(vit: Path, bits: str) -> None:
    model = load(vit, VIT_ORDER, quantization=bits)
    frozen = {name: p.detach().clone() for name, p in model.base.named_parameters() if not p.requires_grad}
    starts = [random_adapter(model.spec, rank) for rank in (4, 2, 4)]
    found = [trained(model, start, vit) for start in starts]
    assert not any(same(start, after) for start, after in zip(starts, found, strict=True))
    assert same(found[2], found[0]), "the same round gives the same bytes"
    cores = trained(model, initial_cores(model.spec, 4, seed=1), vit).tensors
    assert all(cores[name_of_core(module.name)].any() for module in model.spec.modules)
    after = dict(model.base.named_parameters())
    assert all(torch.equal(after[name], before) for name, before in frozen.items() if name in after)


@needs_bitsandbytes
@pytest.mark.parametrize(
    ("error", "said"),
    [
        (torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 GiB."), "does not fit into the memory of cpu"),
        (
            RuntimeError("no binary for CUDA 99\n\nadvice"),
            "be loaded for causal-lm: RuntimeError: no binary for CUDA 99",
        ),
        (RuntimeError("\nCUDA SETUP ERROR: no libcudart\n\nadvice"), "RuntimeError: CUDA SETUP ERROR: no libcudart$"),
    ],
)
def test_errors_during_quantization_are_reported(
    llama: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, said: str
) -> None:
    def fails(*_: Any, **__: Any) -> None:
        raise error

    monkeypatch.setattr("bitsandbytes.functional.quantize_4bit", fails)
    with pytest.raises(RafloraError, match=said):
        load_within_memory(lambda: load(llama, LLAMA_ORDER, quantization="4bit"), lora_rank=4, device="cpu")


@needs_bitsandbytes
def test_modules_to_save_are_not_quantized(bert: Path) -> None:
    order = dataclasses.replace(BERT_ORDER, modules_to_save=("classifier", "pooler"), target_modules=("all-linear",))
    model = load(bert, order, quantization="8bit")
    assert {t.name.rpartition(".")[0] for t in model.spec.tensors} == {"bert.pooler.dense", "classifier"}
    for name in ("classifier", "bert.pooler"):
        kinds = {type(m).__name__ for m in model.base.get_submodule(name).modules()}
        assert "Linear8bitLt" not in kinds
        assert "Linear" in kinds


@needs_bitsandbytes
def test_a_frozen_head_is_not_quantized(vit: Path) -> None:
    model = load(vit, VIT_ORDER, quantization="4bit")
    assert type(model.base.classifier) is nn.Linear


def test_without_bitsandbytes_the_extra_is_named(llama: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(ModelError, match=r'model.quantization = "4bit" .*pip install "raflora\[quantized\]"'):
        load(llama, ALL, quantization="4bit")


def test_an_explicit_float16_is_refused_on_a_cpu_before_anything_is_loaded(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").touch()
    with pytest.raises(ModelError, match="float16 cannot be trained on a CPU"):
        load(tmp_path, ALL, quantization="4bit", dtype="float16")


# --- gradient checkpointing


@needs_bitsandbytes
@pytest.mark.parametrize("bits", ["none", "4bit"])
def test_checkpointing_gives_the_same_gradients_and_runs_each_layer_twice(llama: Path, bits: str) -> None:
    gradients = []
    for checkpointing in (False, True):
        model = load(llama, ALL, quantization=bits, gradient_checkpointing=checkpointing)
        write_adapter(model, random_adapter(model.spec, 2), scaling=0.02)
        runs = 0

        def count(*_: Any) -> None:
            nonlocal runs
            runs += 1

        model.base.model.layers[1].mlp.up_proj.register_forward_hook(count)
        model.live.train()
        model.live(input_ids=TOKENS, labels=TOKENS).loss.backward()
        assert runs == 1 + checkpointing
        gradients.append([p.grad for pair in live_factors(model) for p in pair])
    for without, recomputed in zip(*gradients, strict=True):
        assert without is not None
        assert without.abs().max() > 0
        torch.testing.assert_close(recomputed, without, atol=1e-6, rtol=1e-5)


@needs_bitsandbytes
@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("bits", ["none", "4bit", "8bit"])
def test_a_slice_with_a_frozen_remainder_gets_the_same_gradients_as_in_the_full_adapter(
    llama: Path, bits: str, checkpointing: bool
) -> None:
    model = load(llama, ALL, quantization=bits, gradient_checkpointing=checkpointing)
    whole = effective(random_adapter(model.spec, 4), scaling=0.02)
    found = []
    for own, rest in ((whole, NO_REMAINDER), (slice_adapter(whole, 2, scaling=1.0), remainder_above(whole, 2))):
        write_adapter(model, own, scaling=1.0, remainder=rest)
        model.live.train()
        model.live(input_ids=TOKENS, labels=TOKENS).loss.backward()
        found.append([part.flatten() for a, b in live_factors(model) for part in (a.grad[:2], b.grad[:, :2])])
        model.live.zero_grad()
    for in_the_whole, beside in zip(*found, strict=True):
        if bits == "none":
            torch.testing.assert_close(beside, in_the_whole, atol=1e-5, rtol=1e-3)
        # With quantized weights the remainder is in bfloat16, like the output that it is added to.
        assert torch.cosine_similarity(beside, in_the_whole, dim=0) > 0.98


def test_a_round_with_checkpointing_gives_the_same_factors(vit: Path) -> None:
    plain = load(vit, VIT_ORDER)
    model = load(vit, VIT_ORDER, gradient_checkpointing=True)
    start = random_adapter(plain.spec, 4)
    one = trained(plain, start, vit)
    other = trained(model, start, vit)
    for name in one.modules:
        np.testing.assert_allclose(other.modules[name].lora_A, one.modules[name].lora_A, atol=1e-5)
        np.testing.assert_allclose(other.modules[name].lora_B, one.modules[name].lora_B, atol=1e-5)


# --- dropout


def test_dropout_is_on_while_training_and_survives_a_new_rank(llama: Path) -> None:
    model = load(llama, LLAMA_ORDER)
    adapter = random_adapter(model.spec, 4)
    write_adapter(model, adapter, scaling=1.0)
    plain = logits(model)
    set_dropout(model, 0.5)
    for rank in (4, 2, 4):
        write_adapter(model, random_adapter(model.spec, rank), scaling=1.0)
        model.live.train()
        first, second = (model.live(input_ids=TOKENS).logits for _ in range(2))
        assert not torch.equal(first, second), f"at rank {rank}"
    torch.testing.assert_close(logits(model), plain, atol=0, rtol=0)  # not while evaluating
    set_dropout(model, 0.0)
    model.live.train()
    first, second = (model.live(input_ids=TOKENS).logits for _ in range(2))
    assert torch.equal(first, second)


def test_new_dropout_layers_inherit_the_mode_of_the_model(llama: Path) -> None:
    model = load(llama, LLAMA_ORDER)
    write_adapter(model, random_adapter(model.spec, 4), scaling=1.0)
    plain = logits(model)
    set_dropout(model, 0.9)
    torch.testing.assert_close(model.live(input_ids=TOKENS).logits, plain, atol=0, rtol=0)


def test_a_cpu_whose_kernels_only_convert_bfloat16_computes_in_float32(monkeypatch):
    monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", lambda: True)
    monkeypatch.setattr(torch.cpu, "_is_avx512_supported", lambda: True)
    monkeypatch.setattr(torch.cpu, "_is_avx512_bf16_supported", lambda: False)
    assert half_precision_of(torch.device("cpu")) == "float32"
