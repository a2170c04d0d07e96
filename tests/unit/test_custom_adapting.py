"""Which models and PEFT adapters of a custom training script can join a federation, and which are rejected."""

from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from tiny_models import random_adapter, remainder_above
from transformers import LlamaConfig, LlamaForCausalLM

from raflora.common.lora.adapter import slice_adapter
from raflora.worker.trainer.custom.adapting import adapt, warn_if_modified
from raflora.worker.trainer.model.adapter import make_trainable, read_adapter, write_adapter
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = pytest.mark.torch

TARGETS = ("q_proj", "v_proj")


def llama(**more: Any) -> Any:
    torch.manual_seed(0)
    small = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
    return LlamaForCausalLM(LlamaConfig(vocab_size=16, **small, **more))


def with_lora(base: Any = None, **config: Any) -> Any:
    return get_peft_model(base or llama(), LoraConfig(**{"r": 4, "target_modules": list(TARGETS), **config}))


def ordered(modules_to_save: tuple[str, ...] = ()) -> ModelOrder:
    return ModelOrder("custom", (), TARGETS, modules_to_save, 4, seed=1)


def merged() -> Any:
    model = with_lora()
    model.merge_adapter()
    return model


def disabled() -> Any:
    model = with_lora()
    model.base_model.disable_adapter_layers()
    return model


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: with_lora(init_lora_weights="pissa"), "init_lora_weights='pissa', which modified the base model"),
        (lambda: with_lora(init_lora_weights="olora"), "init_lora_weights='olora', which modified the base model"),
        (lambda: with_lora(use_dora=True), "LORA use_dora; a federation supports only plain LoRA"),
        (merged, r"\(merged\); call unmerge_adapter"),
        (disabled, r"\(disable_adapters\); call enable_adapter_layers"),
        (lambda: torch.compile(llama()), "wrapped in OptimizedModule"),
        (lambda: torch.nn.DataParallel(llama()), "wrapped in DataParallel"),
    ],
)
def test_an_incompatible_model_is_rejected(make: Any, why: str) -> None:
    with pytest.raises(ModelError, match=why):
        adapt(make(), ordered())


@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings=True`")
def test_a_tied_head_is_rejected_in_plain_and_peft_models() -> None:
    for make in (lambda base: base, lambda base: with_lora(base, modules_to_save=["lm_head"])):
        with pytest.raises(ModelError, match=r"'lm_head': the weight of lm_head is also model.embed_tokens.weight"):
            adapt(make(llama(tie_word_embeddings=True)), ordered(("lm_head",)))
        assert adapt(make(llama(tie_word_embeddings=False)), ordered(("lm_head",))).spec.tensors


@pytest.mark.parametrize("start", [True, "mica"])  # mica freezes lora_B
def test_a_frozen_adapter_learns(start: Any) -> None:
    model = with_lora(init_lora_weights=start, modules_to_save=["lm_head"])
    model.requires_grad_(False)
    joined = adapt(model, ordered(("lm_head",)))
    write_adapter(joined, random_adapter(joined.spec, 4), scaling=1.0)
    before = read_adapter(joined)
    make_trainable(joined)
    trained = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    assert len(trained) == 2 * len(joined.spec.modules) + 1
    tokens = torch.arange(10).reshape(1, 10)
    model(input_ids=tokens, labels=tokens).loss.backward()
    torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1).step()
    after = read_adapter(joined)
    for name, factors in before.modules.items():
        assert (factors.lora_A != after.modules[name].lora_A).any()
        assert (factors.lora_B != after.modules[name].lora_B).any()
    make_trainable(joined, freezes_lora_A=True)
    assert len([p for p in model.parameters() if p.requires_grad]) == len(joined.spec.modules) + 1


def test_an_inactive_second_adapter_is_ignored() -> None:
    model = with_lora()
    model.add_adapter("other", LoraConfig(r=2, target_modules=list(TARGETS), modules_to_save=["lm_head"]))
    assert adapt(model, ordered()).spec.tensors == ()


def test_weights_that_the_federation_does_not_share_trigger_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    adapt(with_lora(), ordered())
    assert not caplog.messages
    model = with_lora(init_lora_weights=False)
    model.base_model.model.model.norm.weight.requires_grad_(True)
    adapt(model, ordered())
    told, trained_here = caplog.messages
    assert "this PEFT model's adapter weights are discarded" in told
    assert "1 trainable tensors outside the adapter are not shared with other sites" in trained_here
    assert "model.norm.weight" in trained_here


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_model_that_differs_from_its_files_triggers_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, dtype: torch.dtype
) -> None:
    llama().save_pretrained(tmp_path)

    def loaded() -> Any:
        return LlamaForCausalLM.from_pretrained(tmp_path, dtype=dtype).float()

    warn_if_modified(adapt(loaded(), ordered()), tmp_path)
    assert not caplog.messages
    learnt = with_lora(loaded(), init_lora_weights=False)
    warn_if_modified(adapt(learnt.merge_and_unload(), ordered()), tmp_path)
    assert "q_proj differs from the weights in" in caplog.text


def test_a_reference_adapter_runs_without_the_frozen_remainder() -> None:
    """Preference tuning in trl adds a reference adapter to the PEFT model that it is given."""
    model = with_lora()
    model.add_adapter("ref", LoraConfig(r=4, target_modules=list(TARGETS)))
    joined = adapt(model, ordered())
    whole = random_adapter(joined.spec, 4)
    write_adapter(joined, slice_adapter(whole, 2, scaling=1.0), scaling=1.0, remainder=remainder_above(whole, 2))
    tokens = torch.arange(10).reshape(1, 10)
    bare = llama()(input_ids=tokens).logits
    assert (model(input_ids=tokens).logits - bare).abs().max() > 1e-3
    model.set_adapter("ref")
    torch.testing.assert_close(model(input_ids=tokens).logits, bare)


@pytest.mark.parametrize("pattern", [{"q_proj": 2}, {"q_proj": 8}, {"q_proj": 2, "v_proj": 2}])
def test_a_model_with_ranks_by_layer_trains_and_saves_at_the_rank_of_the_federation(
    pattern: dict[str, int], tmp_path: Path
) -> None:
    adapted = adapt(with_lora(rank_pattern=pattern, alpha_pattern={"v_proj": 64}), ordered())
    write_adapter(adapted, random_adapter(adapted.spec, 4), scaling=0.5)
    adapted.live.save_pretrained(str(tmp_path))

    tokens = torch.tensor([[1, 2, 3]])
    assert torch.allclose(PeftModel.from_pretrained(llama(), tmp_path)(tokens).logits, adapted.live(tokens).logits)
