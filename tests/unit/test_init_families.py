"""What `raflora init` writes for a model family runs, or `init` refuses the model by name."""

import tomllib
import warnings
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from tiny_models import save_bpe
from transformers import AutoConfig, AutoModelForCausalLM
from transformers.models.auto import modeling_auto

from raflora.cli.setup.init_model import model_sections
from raflora.cli.setup.init_options import ModelOptions
from raflora.cli.setup.model_heads import ENCODER_DECODERS, ENCODERS, UNSUPPORTED_DECODERS, head_of_family
from raflora.cli.setup.model_layers import GATED_FAMILIES, PLAIN_FAMILIES
from raflora.common.errors import ConfigError
from raflora.coordinator.config import AdapterConfig
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.model.shapes import shapes_of
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore")]
MAPPED = {
    "causal-lm": modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    "sequence-classification": modeling_auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES,
    "token-classification": modeling_auto.MODEL_FOR_TOKEN_CLASSIFICATION_MAPPING_NAMES,
    "image-classification": modeling_auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES,
}
TINY: dict[str, Any] = {
    **dict.fromkeys(("hidden_size", "d_model", "n_embd", "emb_dim", "embedding_size", "word_embed_proj_dim"), 64),
    **dict.fromkeys(("intermediate_size", "ffn_dim", "decoder_ffn_dim", "dff", "d_inner", "ffn_hidden_size"), 64),
    **dict.fromkeys(("num_attention_heads", "n_head", "n_heads", "num_key_value_heads", "decoder_attention_heads"), 4),
    **dict.fromkeys(("num_hidden_layers", "n_layer", "n_layers", "num_layers", "decoder_layers"), 4),
    **dict.fromkeys(("num_experts", "n_routed_experts", "num_local_experts"), 4),
    **dict.fromkeys(("moe_intermediate_size", "shared_expert_intermediate_size"), 32),
    **{"head_dim": 16, "d_head": 16, "rotary_dim": 8, "num_experts_per_tok": 2, "n_group": 1, "topk_group": 1},
    **{"vocab_size": 512, "pad_token_id": 0, "initializer_range": 0.2},
}


@pytest.fixture(autouse=True)
def _asks_no_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def shrunk(fields: dict[str, Any]) -> dict[str, Any]:
    def small(key: str, value: Any) -> Any:
        if isinstance(value, dict) and key.endswith("config"):
            return shrunk(value)
        if isinstance(value, list) and len(value) == fields.get("num_hidden_layers") and len(value) > 4:
            return value[:3] + value[-1:]
        is_size = isinstance(value, int | float) and not (key == "head_dim" and "qk_rope_head_dim" in fields)
        return TINY[key] if key in TINY and is_size else value

    return {key: small(key, value) for key, value in fields.items()}


def tiny(family: str, **changes: Any) -> Any:
    config = AutoConfig.for_model(family)
    return type(config).from_dict({**shrunk(config.to_dict()), **changes})


def check_written(folder: Path, task: str) -> tuple[list[str], int]:
    """Check that a worker finds the layers that init names, none narrower than the rank. Return both."""
    written = model_sections(ModelOptions(str(folder), task, () if task == "causal-lm" else ("one", "two")))
    settings = tomllib.loads(written.text)
    adapter = AdapterConfig(**settings["adapter"], global_rank=1)
    labels = tuple(settings["model"].get("labels", ()))
    order = ModelOrder(task, labels, adapter.target_modules, adapter.modules_to_save, 1, 0)
    largest = shapes_of(ModelConfig(path=str(folder)), order).spec.largest_rank
    assert min(written.narrowest or 128, 128) <= largest, folder.name
    return list(adapter.target_modules), written.narrowest


@pytest.mark.parametrize(
    ("family", "task", "says"),
    [
        ("bart", "causal-lm", "an encoder and a decoder.*--task seq2seq"),
        ("t5", "causal-lm", "an encoder and a decoder"),
        ("bert", "", "needs class labels"),
        ("roberta", "causal-lm", "both directions"),
        ("vit", "causal-lm", "a vit model cannot be used for causal-lm"),
    ],
)
def test_a_model_that_is_no_decoder_is_refused(family: str, task: str, says: str, tmp_path: Path) -> None:
    AutoConfig.for_model(family).save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match=says):
        model_sections(ModelOptions(str(tmp_path), task))


@pytest.mark.parametrize("is_decoder", [False, True])
def test_a_worker_refuses_a_language_model_that_sees_later_tokens(is_decoder: bool, tmp_path: Path) -> None:
    save_bpe(tmp_path)
    model = AutoModelForCausalLM.from_config(tiny("bert", is_decoder=is_decoder))
    try:
        task_named("causal-lm").prepare(tmp_path, model, (), DataConfig())
    except ModelError as error:
        assert ("both directions" in str(error)) != is_decoder  # noqa: PT017 - a decoder may pass
    else:
        assert is_decoder


@pytest.mark.parametrize("has_torch", [True, False])
def test_narrow_gates_are_left_out(has_torch: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_torch:
        monkeypatch.setattr("raflora.cli.setup.init_model.has_torch", lambda: False)
    tiny("qwen2_moe").save_pretrained(tmp_path)  # its shared expert has a gate with one output
    targets, narrowest = check_written(tmp_path, "causal-lm")
    assert narrowest == 32
    assert "*.up_proj" in targets


@pytest.mark.nightly
@pytest.mark.parametrize("has_torch", [True, False])
@pytest.mark.parametrize("task", MAPPED)
def test_every_family_gets_layers_that_exist_and_a_rank_that_fits(
    task: str, has_torch: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_torch:
        monkeypatch.setattr("raflora.cli.setup.init_model.has_torch", lambda: False)
    families = [name for name in MAPPED[task] if has_torch or name in (*PLAIN_FAMILIES, *GATED_FAMILIES)]
    if not has_torch and task != "causal-lm":  # otherwise init leaves the head to the operator
        families = [name for name in families if head_of_family(task, name)]
    accepted = 0
    for family in families:
        try:
            tiny(family).save_pretrained(tmp_path / family)
        except Exception:  # noqa: S112 - the sizes of this family depend on each other
            continue
        try:
            check_written(tmp_path / family, task)
            accepted += 1
        except ConfigError as error:
            assert family in str(error)  # noqa: PT017 - either outcome is right
    assert accepted >= len(families) / 2


@pytest.mark.nightly
def test_init_refuses_the_language_models_that_a_worker_refuses(tmp_path: Path) -> None:
    save_bpe(tmp_path)
    wrong = []
    tried = 0
    for family in MAPPED["causal-lm"]:
        if (model := runnable(family)) is None:
            continue
        tried += 1
        try:
            task_named("causal-lm").prepare(tmp_path, model, (), DataConfig())
            reason = ""
        except (ModelError, ValueError, RuntimeError) as error:
            reason = str(error)
        if bool(reason) != (family in (*ENCODERS, *ENCODER_DECODERS, *UNSUPPORTED_DECODERS)):
            wrong.append(f"{family}: {reason or 'trains'}")
    assert not wrong
    assert tried > 100


def runnable(family: str) -> Any:
    """Return a tiny language model of the family, or None if TINY does not give one that computes."""
    try:
        with warnings.catch_warnings(action="ignore"), torch.no_grad():
            with torch.device("meta"):
                if sum(p.numel() for p in AutoModelForCausalLM.from_config(tiny(family)).parameters()) > 2e7:
                    return None
            torch.manual_seed(0)
            model = AutoModelForCausalLM.from_config(tiny(family)).eval()
            model(input_ids=torch.tensor([[1, 2, 3]]), use_cache=False)
    except Exception:
        return None
    return model
