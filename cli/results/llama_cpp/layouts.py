"""How llama.cpp names and orders the weights of the supported model families.

Where it reorders a weight's rows, lora_B's rows follow, and where it reorders the columns, lora_A's columns do.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raflora.cli.support.errors import Failed
from raflora.worker.adapter_files.layer_names import text_only_name

Order = NDArray[np.intp]

# GGUF's architecture by transformers' model_type.
ARCHITECTURES = {
    "llama": "llama",
    "mistral": "llama",
    "qwen2": "qwen2",
    "qwen3": "qwen3",
    "qwen3_5": "qwen35",
    "qwen3_5_text": "qwen35",
    "gemma": "gemma",
    "gemma2": "gemma2",
    "gemma3": "gemma3",
    "gemma3_text": "gemma3",
}
MERGE_INSTEAD = "export with --merged instead, and convert that folder with llama.cpp's convert_hf_to_gguf.py"
_LAYERS = {
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "self_attn.o_proj": "attn_output",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
    "mlp.down_proj": "ffn_down",
    "linear_attn.in_proj_qkv": "attn_qkv",
    "linear_attn.in_proj_z": "attn_gate",
    "linear_attn.in_proj_a": "ssm_alpha",
    "linear_attn.in_proj_b": "ssm_beta",
    "linear_attn.out_proj": "ssm_out",
}
_IN_BLOCK = re.compile(r"model\.layers\.(\d+)\.(.+)")


@dataclass(frozen=True)
class Layout:
    """A base model's architecture in GGUF, and the settings of its language model."""

    architecture: str
    config: Mapping[str, Any]

    def size(self, key: str, default: int = 0) -> int:
        """Return a positive number of config.json. Raises Failed if there is none."""
        value = self.config.get(key) or default
        if not isinstance(value, int) or value < 1:
            raise Failed(f"--for llama.cpp: the base model's config.json has no valid {key}; check --model")
        return value

    @property
    def head_size(self) -> int:
        """The width of an attention head."""
        return self.size("head_dim", self.size("hidden_size") // self.size("num_attention_heads"))

    def rows(self, layer: str, count: int) -> Order:
        """Return, for each of a layer's rows in GGUF, its index in transformers."""
        rows = np.arange(count)
        kind = layer.rpartition(".")[2]
        if self.architecture == "llama" and kind in ("q_proj", "k_proj"):
            # RoPE pairs a head's rows i and i + half in transformers, but neighboring rows in llama.cpp.
            return _swapped(rows, (-1, 2, self.head_size // 2, 1))
        if kind == "in_proj_qkv":
            first_value = 2 * self.size("linear_num_key_heads") * self.size("linear_key_head_dim")
            return np.concatenate([rows[:first_value], self._value_heads(rows[first_value:])])
        return self._value_heads(rows) if kind in ("in_proj_z", "in_proj_a", "in_proj_b") else rows

    def columns(self, layer: str, count: int) -> Order:
        """Return, for each of a layer's columns in GGUF, its index in transformers."""
        columns = np.arange(count)
        return self._value_heads(columns) if layer.endswith("linear_attn.out_proj") else columns

    def _value_heads(self, indices: Order) -> Order:
        """Reorder linear attention's value heads: transformers groups them by key head, and llama.cpp alternates."""
        keys = self.size("linear_num_key_heads")
        return _swapped(indices, (1, keys, self.size("linear_num_value_heads") // keys, -1))


def layout_of(config: Mapping[str, Any]) -> Layout:
    """Return the layout of the model with this config.json. Raises Failed if its family is not supported."""
    family = str(config.get("model_type"))
    if family not in ARCHITECTURES:
        raise Failed(
            f"--for llama.cpp: the model family {family!r} is not supported, only {', '.join(ARCHITECTURES)}; "
            f"{MERGE_INSTEAD}"
        )
    inner = config.get("text_config")
    return Layout(ARCHITECTURES[family], inner if isinstance(inner, dict) else config)


def gguf_name(layer: str) -> str:
    """Return the name of a linear layer's weight in GGUF. Raises Failed for a layer outside the layouts."""
    found = _IN_BLOCK.fullmatch(text_only_name(layer))
    if found is None or found[2] not in _LAYERS:
        raise Failed(f"--for llama.cpp: LoRA on {layer} cannot be converted; {MERGE_INSTEAD}")
    return f"blk.{found[1]}.{_LAYERS[found[2]]}.weight"


def _swapped(indices: Order, shape: tuple[int, int, int, int]) -> Order:
    """Return the indices with the two middle axes of this shape exchanged."""
    try:
        return indices.reshape(shape).swapaxes(1, 2).reshape(-1)
    except ValueError:
        raise Failed("--for llama.cpp: the adapter does not fit the base model's heads; check --model") from None
