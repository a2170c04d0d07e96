"""Tiny models that reshape a batch, or whose examples depend on its padding."""

import json
from pathlib import Path
from typing import Any

import torch
import transformers
from task_cases import CASES

from raflora.common.tasks import TASKS

TEXTS = "sequence-classification"
IMAGES = "image-classification"
LAYERS = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 24}
OPT = {**LAYERS, "ffn_dim": 24, "word_embed_proj_dim": 16}
DECODER = {**LAYERS, "num_key_value_heads": 2}
EXPERTS = {"num_experts": 2, "num_sparse_encoder_layers": 1, "num_sparse_decoder_layers": 1, "num_decoder_layers": 2}
T5 = {"d_model": 16, "d_kv": 8, "d_ff": 24, "num_layers": 2, "num_heads": 2, "decoder_start_token_id": 2}
SWIN = {"image_size": 8, "patch_size": 1, "embed_dim": 8, "depths": [2], "num_heads": [2], "window_size": 4}
CONVBERT = {**LAYERS, "embedding_size": 16}
LONGROPE = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
# The model type, its task, its configuration and its head.
FAMILIES: dict[str, tuple[str, str, dict[str, Any], tuple[str, ...]]] = {
    "windows": ("swin", IMAGES, SWIN, ("classifier",)),
    "windows with a shared position network": ("swinv2", IMAGES, SWIN, ("classifier",)),
    "flattened tokens": ("opt", TEXTS, OPT, ("score",)),
    "flattened tokens of a language model": ("opt", "causal-lm", OPT, ()),
    "flattened tokens of preferences": ("opt", "dpo", OPT, ()),
    "tokens before examples": ("longformer", TEXTS, {**LAYERS, "attention_window": 4}, ("classifier",)),
    "experts": ("switch_transformers", "seq2seq", T5 | EXPERTS, ()),
    "a shared expert": ("qwen2_moe", "causal-lm", {**DECODER, "num_experts": 4, "moe_intermediate_size": 8}, ()),
    "a convolution over the padding": ("convbert", TEXTS, CONVBERT, ("classifier",)),
    "a convolution over the padding of words": ("convbert", "token-classification", CONVBERT, ("classifier",)),
    "no attention mask": ("fnet", TEXTS, LAYERS, ("classifier",)),
}


def save_model(folder: Path, kind: str, task: str, sizes: dict[str, Any]) -> Path:
    """Save a tiny model of this type, with the tokenizer or the image processor of the task's case."""
    own = json.loads((CASES[task].save(folder) / "config.json").read_text())
    shared = {name: own[name] for name in ("vocab_size", "pad_token_id", "eos_token_id", "num_channels") if name in own}
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **shared, **sizes)
    getattr(transformers, TASKS[task].auto_class).from_config(config).save_pretrained(folder)
    return folder
