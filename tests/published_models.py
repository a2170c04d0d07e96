"""Tiny random language models in the layouts in which their families are published, and exports for them."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from origins import ORIGIN
from tiny_models import LLAMA_VOCABULARY, random_adapter, save_bpe
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.adapter_files.peft_format import write_peft_folder
from raflora.worker.adapter_files.prompting import PromptFormat
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.model.base_model import digest_of_weights
from raflora.worker.trainer.model.shapes import shapes_of
from raflora.worker.trainer_protocol import ModelOrder

CHAT = PromptFormat(chat=True, prompt_template="{prompt}")
_TEXT = {
    "vocab_size": LLAMA_VOCABULARY,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "max_position_embeddings": 256,
    "initializer_range": 0.1,
    "bos_token_id": 0,
    "eos_token_id": 1,
    "pad_token_id": 2,
}
_EXTRA: dict[str, dict[str, Any]] = {
    "qwen3_5": {
        "layer_types": ["linear_attention", "full_attention"],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 6,
        "linear_key_head_dim": 16,
        "linear_value_head_dim": 16,
    },
    "gemma2": {"query_pre_attn_scalar": 32},
    "gemma3": {"query_pre_attn_scalar": 32},
}
_VISION = {
    "mistral3": {"num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 64},
    "qwen3_5": {"depth": 1, "num_heads": 2, "out_hidden_size": 64, "num_position_embeddings": 16},
    "gemma3": {"num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 64, "vision_use_head": False},
}


def save_published(folder: Path, family: str, **settings: Any) -> Path:
    torch.manual_seed(0)
    text = _TEXT | _EXTRA.get(family, {}) | settings
    if family in _VISION:
        vision = {"hidden_size": 32, "intermediate_size": 32, "patch_size": 4, **_VISION[family]}
        config = AutoConfig.for_model(family, text_config=text, vision_config=vision)
        AutoModelForImageTextToText.from_config(config).save_pretrained(folder)
    else:
        AutoModelForCausalLM.from_config(AutoConfig.for_model(family, **text)).save_pretrained(folder)
    save_bpe(folder)
    return folder


def save_export(base: Path, folder: Path, *, scaling: float = 2**-0.5, **origin: Any) -> Path:
    """Write what a federation on `all-linear` leaves in its export_dir. PEFT needs rsLoRA for the default scaling."""
    spec = shapes_of(ModelConfig(path=str(base)), ModelOrder("causal-lm", (), ("all-linear",), (), 2, 0)).spec
    adapter = random_adapter(spec, 2)
    write_peft_folder(folder, adapter, scaling=scaling, base_model=base.name, task="causal-lm", modules_to_save=())
    record = replace(
        ORIGIN,
        base_model=base.name,
        base_model_digest=digest_of_weights(base),
        task="causal-lm",
        labels=(),
        modules=tuple(adapter.modules),
        modules_to_save=(),
        asked=CHAT,
    )
    write_origin(folder, replace(record, **origin))
    return folder
