"""The live adapter on tiny random models of many families, loaded from safetensors as at a site.

The tests compare each layer's spec with its actual input and output shapes, and the outputs with stock PEFT.
"""

import dataclasses
import json
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from peft import AutoPeftModel, AutoPeftModelForCausalLM, PeftModel
from tiny_models import LLAMA_VOCABULARY, PLAN, random_adapter, remainder_above, same, save_bpe, word_problems
from torch import nn

from raflora.common.lora.adapter import Adapter, initial_adapter, slice_adapter
from raflora.worker.adapter_files.peft_format import write_peft_folder
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_adapter, write_adapter
from raflora.worker.trainer.model.base_model import digest_of_weights
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = [pytest.mark.torch, pytest.mark.search]

TOKENS = {"input_ids": torch.tensor([[2, 3, 4, 5], [6, 7, 8, 9]])}
PIXELS = {"pixel_values": torch.linspace(-1, 1, 2 * 64).reshape(2, 1, 8, 8)}
_DECODER = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 32,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
AUTO_CLASSES: dict[str, Any] = {
    "causal-lm": transformers.AutoModelForCausalLM,
    "sequence-classification": transformers.AutoModelForSequenceClassification,
    "image-classification": transformers.AutoModelForImageClassification,
}
_ENCODER = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": 32,
    "num_labels": 3,
}


@dataclasses.dataclass(frozen=True)
class Family:
    """A transformers configuration and the modules to adapt in it."""

    config_class: str
    settings: dict[str, Any]
    target_modules: tuple[str, ...]
    task: str = "causal-lm"
    modules_to_save: tuple[str, ...] = ()

    def save(self, folder: Path, **settings: Any) -> Path:
        torch.manual_seed(0)
        config = getattr(transformers, self.config_class)(**{**self.settings, **settings})
        made = AUTO_CLASSES[self.task].from_config(config)
        made.save_pretrained(folder, max_shard_size="8KB")
        return folder

    def order(self, *target_modules: str) -> ModelOrder:
        labels = () if self.task == "causal-lm" else ("a", "b", "c")
        return ModelOrder(self.task, labels, target_modules or self.target_modules, self.modules_to_save, 4, seed=1)


_QKV = ("q_proj", "v_proj")
FAMILIES = {
    "llama": Family("LlamaConfig", _DECODER, _QKV),
    "llama-tied": Family("LlamaConfig", {**_DECODER, "tie_word_embeddings": True}, _QKV),
    "qwen2": Family("Qwen2Config", _DECODER, _QKV),
    "qwen3": Family("Qwen3Config", {**_DECODER, "head_dim": 8}, ("*_proj",)),
    "mistral": Family("MistralConfig", _DECODER, ("self_attn.q_proj", "down_proj")),
    "gemma2": Family("Gemma2Config", {**_DECODER, "head_dim": 8}, _QKV),
    "gemma3": Family("Gemma3TextConfig", {**_DECODER, "head_dim": 8}, ("layers.?.mlp.*",)),
    "qwen2-moe": Family(
        "Qwen2MoeConfig",
        {**_DECODER, "moe_intermediate_size": 8, "shared_expert_intermediate_size": 12, "num_experts": 4}
        | {"num_experts_per_tok": 2, "output_router_logits": True},
        ("q_proj", "shared_expert.*"),
    ),
    "phi3": Family("Phi3Config", _DECODER, ("qkv_proj", "gate_up_proj")),
    "gpt2": Family(
        "GPT2Config",
        {"vocab_size": 32, "n_embd": 16, "n_layer": 2, "n_head": 2, "n_positions": 32, "bos_token_id": 1}
        | {"eos_token_id": 2, "attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0},
        ("c_attn", "mlp.c_proj"),
    ),
    "bert": Family("BertConfig", _ENCODER, ("query", "value"), "sequence-classification", ("classifier",)),
    "roberta": Family("RobertaConfig", _ENCODER, ("query", "*.dense"), "sequence-classification", ("classifier",)),
    "distilbert": Family(
        "DistilBertConfig",
        {"vocab_size": 32, "dim": 16, "hidden_dim": 24, "n_layers": 1, "n_heads": 2, "num_labels": 3},
        ("q_lin", "ffn.lin?"),
        "sequence-classification",
        ("pre_classifier", "classifier"),
    ),
    "mobilevit": Family(
        "MobileViTConfig",
        {"hidden_sizes": [8, 8, 8], "neck_hidden_sizes": [8] * 7, "num_attention_heads": 2, "num_channels": 1}
        | {"num_labels": 3, "image_size": 8},
        ("query", "value"),
        "image-classification",
        ("classifier",),
    ),
    "vit": Family(
        "ViTConfig",
        {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 24}
        | {"image_size": 8, "patch_size": 4, "num_channels": 1, "num_labels": 3},
        ("attention.q_proj", "fc?"),
        "image-classification",
        ("classifier",),
    ),
}


@dataclasses.dataclass(frozen=True)
class Loaded:
    family: Family
    folder: Path
    model: AdaptedModel  # every linear layer adapted

    def logits(self, model: Any) -> torch.Tensor:
        with torch.inference_mode():
            inputs = PIXELS if self.family.task == "image-classification" else TOKENS
            found: torch.Tensor = model.eval()(**inputs).logits
        return found


@pytest.fixture(scope="module", params=sorted(FAMILIES))
def loaded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Loaded:
    family = FAMILIES[request.param]
    folder = family.save(tmp_path_factory.mktemp(request.param))
    return Loaded(family, folder, load(folder, family.order("all-linear")))


def load(folder: Path, order: ModelOrder) -> AdaptedModel:
    return load_model(ModelConfig(path=str(folder), device="cpu", offline=True), order)


@contextmanager
def watched(model: AdaptedModel, see: Callable[[str, nn.Module, torch.Tensor, torch.Tensor], None]) -> Iterator[None]:
    """Within the context, call `see` with the name, layer, input and output of every adapted layer that runs."""
    hooks = []
    for shape in model.spec.modules:

        def hook(layer: nn.Module, inputs: Any, output: Any, name: str = shape.name) -> None:
            see(name, layer, inputs[0], output)

        hooks.append(model.base.get_submodule(shape.name).register_forward_hook(hook))
    try:
        yield
    finally:
        for each in hooks:
            each.remove()


def test_the_spec_matches_the_input_and_output_shapes(loaded: Loaded) -> None:
    seen = {}

    def see(name: str, _: nn.Module, into: torch.Tensor, out: torch.Tensor) -> None:
        seen[name] = (out.shape[-1], into.shape[-1])

    with watched(loaded.model, see):
        loaded.logits(loaded.model.live)
    assert seen == {m.name: (m.out_features, m.in_features) for m in loaded.model.spec.modules}
    assert len(seen) >= 4


def test_all_linear_leaves_the_head_alone(loaded: Loaded) -> None:
    base = loaded.model.base
    assert {m.name.partition(".")[0] for m in loaded.model.spec.modules} == {base.base_model_prefix}


def test_slices_of_any_rank_round_trip_through_the_model(loaded: Loaded) -> None:
    for rank in (8, 3, 1):
        adapter = random_adapter(loaded.model.spec, 8)
        part = slice_adapter(adapter, rank, scaling=1.0)
        write_adapter(loaded.model, part, scaling=1.0)
        assert same(read_adapter(loaded.model), part)
        assert loaded.model.rank == rank


def assert_each_layer_adds(loaded: Loaded, adapter: Adapter, *, scaling: float) -> None:
    def see(name: str, layer: Any, into: torch.Tensor, out: torch.Tensor) -> None:
        factors = adapter.modules[name]
        lora_A = torch.tensor(np.array(factors.lora_A))
        lora_B = torch.tensor(np.array(factors.lora_B))
        expected = layer.base_layer.forward(into) + scaling * into @ lora_A.T @ lora_B.T
        torch.testing.assert_close(out, expected, atol=1e-3, rtol=1e-3)

    with watched(loaded.model, see):
        loaded.logits(loaded.model.live)


def test_each_layer_adds_scaling_times_the_factors(loaded: Loaded) -> None:
    adapter = random_adapter(loaded.model.spec, 3)
    write_adapter(loaded.model, adapter, scaling=0.5)
    assert_each_layer_adds(loaded, adapter, scaling=0.5)


def test_a_slice_with_its_remainder_computes_the_same_as_the_full_adapter(loaded: Loaded) -> None:
    whole = random_adapter(loaded.model.spec, 6)
    own = slice_adapter(whole, 2, scaling=0.5)
    write_adapter(loaded.model, own, scaling=0.5, remainder=remainder_above(whole, 2))
    assert_each_layer_adds(loaded, whole, scaling=1.0)
    assert same(read_adapter(loaded.model), own), "the remainder must not be sent"
    write_adapter(loaded.model, own, scaling=0.5)
    assert_each_layer_adds(loaded, own, scaling=0.5)


def test_stock_peft_and_transformers_load_the_export_and_give_the_same_logits(
    loaded: Loaded, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    adapter = random_adapter(loaded.model.spec, 2)
    write_adapter(loaded.model, adapter, scaling=0.5)
    export(loaded, tmp_path, adapter)
    base = type(loaded.model.base).from_pretrained(loaded.folder)
    plain = loaded.logits(base)
    monkeypatch.chdir(loaded.folder.parent)  # the export names the base model without local paths
    by_task = AutoPeftModelForCausalLM if loaded.family.task == "causal-lm" else AutoPeftModel
    with warnings.catch_warnings():
        # PEFT warns about GPT-2's transposed layers; see test_stock_peft_handles_transposed_conv1d_layers.
        warnings.filterwarnings("ignore", message="fan_in_fan_out is set to False")
        stock = (
            PeftModel.from_pretrained(base, tmp_path),
            by_task.from_pretrained(tmp_path),
            AUTO_CLASSES[loaded.family.task].from_pretrained(tmp_path),
        )
    for model in stock:
        torch.testing.assert_close(loaded.logits(model), loaded.logits(loaded.model.live), atol=0, rtol=0)
    assert not torch.allclose(loaded.logits(loaded.model.live), plain, atol=1e-3)


def test_training_does_not_change_the_frozen_base_model(tmp_path: Path) -> None:
    """Batch norm statistics must not change, because the adapter is later loaded onto the original base model."""
    family = FAMILIES["mobilevit"]
    model = load(family.save(tmp_path), family.order())
    write_adapter(model, initial_adapter(model.spec, 4, seed=5), scaling=0.5)

    def frozen() -> dict[str, torch.Tensor]:
        state = model.base.state_dict()
        return {
            name: values.clone() for name, values in state.items() if ".lora_" not in name and "_to_save" not in name
        }

    before = frozen()
    assert any("running_var" in name for name in before)
    examples = [{"pixel_values": pixels + 3, "labels": 1} for pixels in PIXELS["pixel_values"]]
    how: Any = {"collator": transformers.default_data_collator, "report": lambda *_: None}
    train(model, examples, PLAN, **how)
    torch.testing.assert_close(frozen(), before, atol=0, rtol=0)


def export(loaded: Loaded, folder: Path, adapter: Adapter) -> None:
    write_peft_folder(
        folder,
        adapter,
        scaling=0.5,
        base_model=str(loaded.folder),
        task=loaded.family.task,
        modules_to_save=loaded.model.modules_to_save,
    )


@pytest.mark.parametrize("name", ["gemma3", "gpt2", "mistral", "qwen2"])
def test_a_step_through_trl_starts_at_the_models_own_loss_and_lowers_it(name: str, tmp_path: Path) -> None:
    folder = FAMILIES[name].save(tmp_path, vocab_size=LLAMA_VOCABULARY)
    save_bpe(folder)
    rows = [{"prompt": row["question"], "response": row["answer"]} for row in word_problems(2)]
    path = folder / "train.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    model = load(folder, FAMILIES[name].order("all-linear"))
    write_adapter(model, initial_adapter(model.spec, 4, seed=5), scaling=1.0)
    config = DataConfig(train=str(path), test=str(path), max_length=32)
    preparation = model.task.prepare(folder, model.base, (), config)
    examples = load_data(config, preparation, seed=1, offline=True).train
    own = own_loss(model, examples)
    plan = dataclasses.replace(PLAN, local_steps=1, batch_size=2)
    how: Any = {"collator": preparation.collator, "options": TrainingOptions(memory_batch=1), "report": lambda *_: None}
    assert train(model, examples, plan, **how).metrics["train_loss"] == pytest.approx(own, rel=1e-3)
    assert all(factors.lora_B.any() for factors in read_adapter(model).modules.values()), "every layer must be trained"
    assert own_loss(model, examples) < own


def test_a_mixture_of_experts_trains_without_the_auxiliary_router_loss(tmp_path: Path) -> None:
    family = FAMILIES["qwen2-moe"]
    ids = TOKENS["input_ids"]
    found = load(family.save(tmp_path), family.order()).base(input_ids=ids, labels=ids)
    own = nn.functional.cross_entropy(found.logits[:, :-1].flatten(0, 1), ids[:, 1:].flatten())
    torch.testing.assert_close(found.loss, own, msg="the load-balancing loss would depend on the micro-batch size")


def own_loss(model: AdaptedModel, examples: Sequence[Any]) -> float:
    """Return the mean loss over all labeled tokens, computed by transformers one text at a time."""
    model.live.eval()
    texts = [{key: torch.tensor([text[key]]) for key in ("input_ids", "labels")} for text in examples]
    with torch.inference_mode():
        losses = [float(model.base(**text).loss) for text in texts]
    return float(np.average(losses, weights=[int((text["labels"] >= 0).sum()) for text in texts]))


@pytest.mark.parametrize("name", sorted(FAMILIES))
def test_layers_are_selected_by_name_suffix_and_pattern(name: str, tmp_path: Path) -> None:
    family = FAMILIES[name]
    model = load(family.save(tmp_path), family.order())
    ends = {m.name.rpartition(".")[2] for m in model.spec.modules}
    wanted = {
        "qwen3": {"q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"},
        "gemma3": {"gate_proj", "up_proj", "down_proj"},
        "qwen2-moe": {"q_proj", "gate_proj", "up_proj", "down_proj"},
        "gpt2": {"c_attn", "c_proj"},
        "roberta": {"query", "dense"},
        "distilbert": {"q_lin", "lin1", "lin2"},
        "vit": {"q_proj", "fc1", "fc2"},
    }
    assert ends == wanted.get(name, {target.rpartition(".")[2] for target in family.target_modules})
    adapter = random_adapter(model.spec, 2)
    write_adapter(model, adapter, scaling=1.0)
    assert same(read_adapter(model), adapter)


def test_weights_in_many_files_are_the_same_model(tmp_path: Path) -> None:
    family = FAMILIES["llama"]
    many = family.save(tmp_path / "many")
    assert len(list(many.glob("model-*.safetensors"))) == 3
    one = tmp_path / "one"
    transformers.AutoModelForCausalLM.from_pretrained(many).save_pretrained(one)
    assert (one / "model.safetensors").is_file()
    first = load(many, family.order())
    second = load(one, family.order())
    assert first.spec == second.spec
    assert digest_of_weights(many) != digest_of_weights(one), "the digest covers the files"
    for model in (first, second):
        write_adapter(model, random_adapter(model.spec, 2), scaling=1.0)
    answers = [model.live.eval()(**TOKENS).logits for model in (first, second)]
    torch.testing.assert_close(*answers, atol=0, rtol=0)


def test_stock_peft_handles_transposed_conv1d_layers(tmp_path: Path) -> None:
    family = FAMILIES["gpt2"]
    folder = family.save(tmp_path / "model")
    model = load(folder, family.order("c_attn"))  # a warning of PEFT would fail this test
    assert {(m.out_features, m.in_features) for m in model.spec.modules} == {(48, 16)}
    write_adapter(model, random_adapter(model.spec, 2), scaling=0.5)
    loaded = Loaded(family, folder, model)
    export(loaded, tmp_path / "adapter", random_adapter(model.spec, 2))
    with pytest.warns(UserWarning, match="Setting fan_in_fan_out to True"):
        stock = PeftModel.from_pretrained(
            transformers.AutoModelForCausalLM.from_pretrained(folder), tmp_path / "adapter"
        )
    torch.testing.assert_close(loaded.logits(stock), loaded.logits(model.live), atol=0, rtol=0)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"target_modules": ("lm_head",)}, "lm_head is also model.embed_tokens.weight .tied.*leave it out"),
        ({"modules_to_save": ("lm_head",)}, "lm_head is also model.embed_tokens.weight .tied.*leave it out"),
        ({"modules_to_save": ("embed_tokens",)}, "embed_tokens is also lm_head.weight .tied"),
    ],
)
def test_a_tied_weight_cannot_be_trained(tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    family = FAMILIES["llama-tied"]
    order = dataclasses.replace(family.order(), **changes)
    with pytest.raises(ModelError, match=message):
        load(family.save(tmp_path / "tied"), order)
    if "target_modules" in changes:
        assert load(FAMILIES["llama"].save(tmp_path / "own"), order).spec.modules[0].name == "lm_head"
