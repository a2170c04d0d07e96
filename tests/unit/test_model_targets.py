"""Resolving target_modules to full layer names, and rejecting invalid targets."""

from typing import Any

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model
from transformers import GPT2Config, LlamaConfig, MixtralConfig

from raflora.worker.trainer.model.targets import _matching, layers_of_the_base, resolve_targets
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = pytest.mark.torch

SMALL: Any = {
    "vocab_size": 16,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "pad_token_id": 0,
}


def sketched(config: Any) -> Any:
    """Build the model on the meta device, without weights."""
    with torch.device("meta"):
        return transformers.AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]


@pytest.fixture(scope="module")
def llama() -> Any:
    return sketched(LlamaConfig(num_hidden_layers=12, **SMALL))


@pytest.fixture(scope="module")
def mixtral() -> Any:
    return sketched(MixtralConfig(num_hidden_layers=1, num_local_experts=2, **SMALL))


def resolved(base: Any, *targets: str, modules_to_save: tuple[str, ...] = ()) -> list[str]:
    order = ModelOrder("causal-lm", (), targets, modules_to_save, 4, seed=1)
    return [name.removeprefix("model.layers.") for name in resolve_targets(base, order)]


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("model.layers.1?.self_attn.q_proj", ["10.self_attn.q_proj", "11.self_attn.q_proj"]),
        ("layers.1?.self_attn.q_proj", ["10.self_attn.q_proj", "11.self_attn.q_proj"]),
        ("1?.self_attn.q_proj", ["10.self_attn.q_proj", "11.self_attn.q_proj"]),
        ("layers.0.mlp.*", ["0.mlp.down_proj", "0.mlp.gate_proj", "0.mlp.up_proj"]),
        ("layers.0.*.?_proj", [f"0.self_attn.{letter}_proj" for letter in "koqv"]),
        ("model.layers.3.mlp.up_proj", ["3.mlp.up_proj"]),
        ("3.mlp.up_proj", ["3.mlp.up_proj"]),
    ],
)
def test_a_pattern_matches_full_names_and_suffixes(llama: Any, target: str, expected: list[str]) -> None:
    assert resolved(llama, target) == expected


def test_a_pattern_matches_only_linear_layers_below_the_head(llama: Any) -> None:
    every = sorted(name.removeprefix("model.layers.") for name in layers_of_the_base(llama))
    assert len(every) == 12 * 7
    assert resolved(llama, "*") == resolved(llama, "*_proj") == every  # no norm, no embedding, no head
    with pytest.raises(ModelError, match=r"'lm_\?ead'.*no linear layer below the head.*matches.*end in down_proj"):
        resolved(llama, "lm_?ead")
    assert resolved(llama, "lm_head") == ["lm_head"], "an exact name selects the head"


def test_a_pattern_skips_modules_to_save(llama: Any) -> None:
    assert "0.mlp.up_proj" not in resolved(llama, "*", modules_to_save=("layers.0.mlp",))


@pytest.mark.parametrize(
    "target",
    [
        "*proj*q",  # matches nothing
        "q_proj*x",
        "Layers.0.mlp.*",  # wrong case
        "proj",  # only part of the last name component
        "1.self_attn.q",
    ],
)
def test_a_target_without_a_match_lists_the_available_names(llama: Any, target: str) -> None:
    with pytest.raises(ModelError, match="LlamaForCausalLM matches; linear layers here end in down_proj, gate") as no:
        resolved(llama, target)
    assert "lm_head" not in str(no.value), "LoRA on a language model's head is not trained"


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ("embed_tokens", "model.embed_tokens is a Embedding, not a linear layer, and only the factors of a matrix"),
        ("norm", "model.norm is a LlamaRMSNorm, not a linear layer"),
        ("layers.0.mlp", r"a LlamaMLP, not a linear layer; name layers inside it.*model.layers.0.mlp.gate_proj"),
    ],
)
def test_a_module_that_is_not_linear_is_rejected_with_the_reason(llama: Any, target: str, reason: str) -> None:
    with pytest.raises(ModelError, match=reason):
        resolved(llama, target)


@pytest.mark.parametrize("target", ["gate_up_proj", "experts.down_proj"])
def test_experts_in_one_tensor_are_refused_with_the_reason(mixtral: Any, target: str) -> None:
    with pytest.raises(ModelError, match=r"experts\.\w+ of this MixtralForCausalLM is a tensor, not a linear layer"):
        resolved(mixtral, target)
    assert resolved(mixtral, "q_proj") == ["0.self_attn.q_proj"]


def test_conv1d_is_a_linear_layer() -> None:
    gpt2 = sketched(GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=2, bos_token_id=1, eos_token_id=2))
    ends = [name.removeprefix("transformer.h.0.") for name in resolved(gpt2, "all-linear")]
    assert ends == ["attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj"]


def test_a_hostile_pattern_costs_linear_time() -> None:
    # A backtracking matcher would try about 10^40 combinations and hit the test timeout.
    hostile = "*a" * 99 + "?b"
    names = ["a" * 200] * 100
    assert _matching(hostile, names) == set()
    assert _matching("*a" * 99, names) == {"a" * 200}


_MAMBA_2 = {"mamba_d_ssm": 16, "mamba_n_heads": 2, "mamba_d_state": 4, "mamba_chunk_size": 4}


@pytest.mark.parametrize(("family", "sizes"), [("mamba", {}), ("falcon_mamba", {}), ("falcon_h1", SMALL | _MAMBA_2)])
def test_every_layer_that_is_chosen_in_a_mamba_model_learns(family: str, sizes: dict[str, int]) -> None:
    config = transformers.AutoConfig.for_model(
        family, num_hidden_layers=1, **{"vocab_size": 16, "hidden_size": 8} | sizes
    )
    base = transformers.AutoModelForCausalLM.from_config(config)
    with pytest.raises(ModelError, match=r"out_proj of a Mamba model; leave it out"):
        resolved(base, "out_proj")
    targets = resolve_targets(base, ModelOrder("causal-lm", (), ("all-linear",), (), 4, seed=1))
    adapted = get_peft_model(base, LoraConfig(target_modules=list(targets)))
    tokens = torch.arange(1, 9)[None]
    adapted(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
    gradients = [factor.grad for name, factor in adapted.named_parameters() if "lora_B" in name]
    assert len(gradients) == len(targets) > 0
    assert all(gradient is not None and gradient.any() for gradient in gradients)
