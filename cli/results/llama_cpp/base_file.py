"""A Llama or Qwen base model as a GGUF file, because llama.cpp's binary packages do not include its converter.

One tensor at a time is in memory. Whatever this module does not know is refused, never left out.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any, cast

import ml_dtypes  # noqa: F401 - lets safetensors read bfloat16 into NumPy
import numpy as np
from gguf import MODEL_ARCH, GGUFWriter, LlamaFileType, SpecialVocab, TokenType, get_tensor_name_map
from numpy.typing import NDArray
from safetensors import safe_open

from raflora.cli.results.llama_cpp.layouts import Layout
from raflora.cli.setup.model_files import read_settings
from raflora.cli.support.errors import Failed

_ARCHITECTURES = {"llama": MODEL_ARCH.LLAMA, "qwen2": MODEL_ARCH.QWEN2, "qwen3": MODEL_ARCH.QWEN3}
_ROPE_THETA = 10_000.0  # transformers' defaults
_NORM_EPSILON = 1e-6
CONVERT_INSTEAD = "omit --with-base, and convert the base model with llama.cpp's convert_hf_to_gguf.py"
_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+"
_OTHERS = r" ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_RULES: Mapping[tuple[str, ...], str] = {
    ("words",): "gpt-2",
    ("digits", "words"): "smollm",
    (_WORDS + r"|\p{N}{1,3}|" + _OTHERS, "bytes"): "llama-bpe",
    (_WORDS + r"|\p{N}|" + _OTHERS, "bytes"): "qwen2",
}


@dataclass(frozen=True)
class _Tensor:
    file: Path
    key: str  # in that file
    name: str  # in GGUF
    shape: tuple[int, ...]

    @property
    def dtype(self) -> np.dtype[Any]:
        return np.dtype(np.float16 if len(self.shape) > 1 else np.float32)


def base_refusal(layout: Layout) -> str:
    """Return the property of the model that `write_base` does not support, or "" if config.json shows none."""
    config = layout.config
    scaling = _rope(layout)["rope_type"]
    if layout.architecture not in _ARCHITECTURES:
        return f"the architecture {layout.architecture}"
    if scaling != "default" and (layout.architecture, scaling) != ("llama", "llama3"):
        return f"the RoPE scaling {scaling!r}"
    if config.get("hidden_act", "silu") != "silu":
        return f"the activation {config['hidden_act']!r}"
    if config.get("sliding_window") and config.get("use_sliding_window", True):
        return "sliding-window attention"
    return "quantized weights" if config.get("quantization_config") else ""


def write_base(
    path: Path, files: Sequence[Path], layout: Layout, ends: Sequence[int], *, adds_start: bool | None = None
) -> None:
    """Write the model with these weight files in float16, so that it stops at the tokens `ends`. Raises Failed."""
    tensors = list(_tensors_in(files, layout))
    computed = _rope_tensors(layout)
    with closing(GGUFWriter(path, layout.architecture)) as writer:
        add_sizes(writer, layout)
        add_vocabulary(writer, files[0].parent, layout.size("vocab_size"), adds_start=adds_start)
        writer.add_file_type(LlamaFileType.MOSTLY_F16)
        for add_end, token in zip((writer.add_eot_token_id, writer.add_eom_token_id), ends, strict=False):
            add_end(token)
        for name, values in computed.items():
            writer.add_tensor_info(name, values.shape, values.dtype, values.nbytes)
        for tensor in tensors:
            writer.add_tensor_info(tensor.name, tensor.shape, tensor.dtype, prod(tensor.shape) * tensor.dtype.itemsize)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        for values in computed.values():
            writer.write_tensor_data(values)
        for tensor in tensors:
            writer.write_tensor_data(_values_of(tensor, layout))


def add_sizes(writer: GGUFWriter, layout: Layout) -> None:
    """Add the hyperparameters that all decoders have."""
    heads = layout.size("num_attention_heads")
    writer.add_block_count(layout.size("num_hidden_layers"))
    writer.add_context_length(layout.size("max_position_embeddings"))
    writer.add_embedding_length(layout.size("hidden_size"))
    writer.add_feed_forward_length(layout.size("intermediate_size"))
    writer.add_head_count(heads)
    writer.add_head_count_kv(layout.size("num_key_value_heads", heads))
    writer.add_key_length(layout.head_size)
    writer.add_value_length(layout.head_size)
    writer.add_layer_norm_rms_eps(layout.config.get("rms_norm_eps", _NORM_EPSILON))
    writer.add_rope_freq_base(_rope(layout)["rope_theta"])


def add_vocabulary(writer: GGUFWriter, folder: Path, size: int, *, adds_start: bool | None = None) -> None:
    """Add the tokenizer and chat template of a model with `size` embeddings. Raises Failed for another kind."""
    tokenizer = read_settings(str(folder), "tokenizer.json")
    model = tokenizer.get("model") or {}
    splitting = tokenizer.get("pre_tokenizer") or {}
    steps = tuple(map(_step_name, splitting.get("pretokenizers") or [splitting]))
    if model.get("type") != "BPE" or steps not in _RULES:
        raise Failed(f"--with-base: the tokenizer is not of the kind of Llama 3, Qwen or SmolLM; {CONVERT_INSTEAD}")
    known = {number: (text, TokenType.NORMAL) for text, number in model["vocab"].items()}
    for added in tokenizer.get("added_tokens") or ():
        known[added["id"]] = (added["content"], TokenType.CONTROL if added["special"] else TokenType.USER_DEFINED)
    tokens = [known.get(number, (f"<unused {number}>", TokenType.UNUSED)) for number in range(size)]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(_RULES[steps])
    writer.add_token_list([text for text, _ in tokens])
    writer.add_token_types([kind for _, kind in tokens])
    special = SpecialVocab(folder, load_merges=True, n_vocab=size)
    if adds_start is not None:  # whether prompts began with the start token in training
        special.add_special_token |= {"bos": adds_start, "eos": False}
    special.add_to_gguf(writer, quiet=True)


def _rope(layout: Layout) -> Mapping[str, Any]:
    """Return the RoPE settings as transformers 5 names them."""
    config = layout.config
    given = config.get("rope_parameters") or config.get("rope_scaling") or {}
    return {"rope_theta": config.get("rope_theta", _ROPE_THETA), "rope_type": given.get("type", "default"), **given}


def _tensors_in(files: Sequence[Path], layout: Layout) -> Iterator[_Tensor]:
    names = get_tensor_name_map(_ARCHITECTURES[layout.architecture], layout.size("num_hidden_layers"))
    for file in files:
        with safe_open(file, "np") as stored:
            for key in sorted(stored.keys()):
                name = names.get_name(key, try_suffixes=(".weight", ".bias"))
                if name is None:
                    raise Failed(f"--with-base: the tensor {key} is unknown; {CONVERT_INSTEAD}")
                yield _Tensor(file, key, name, tuple(stored.get_slice(key).get_shape()))


def _rope_tensors(layout: Layout) -> Mapping[str, NDArray[np.float32]]:
    """Return the divisors of the RoPE frequencies, with which Llama 3.1 slows down its slow rotations."""
    rope = _rope(layout)
    if rope["rope_type"] != "llama3":
        return {}
    frequencies = rope["rope_theta"] ** -(np.arange(0, layout.head_size, 2) / layout.head_size)
    turns = frequencies * rope["original_max_position_embeddings"] / (2 * np.pi)
    speeds = np.interp(turns, [rope["low_freq_factor"], rope["high_freq_factor"]], [1 / rope["factor"], 1])
    return {"rope_freqs.weight": np.asarray(1 / speeds, np.float32)}


def _values_of(tensor: _Tensor, layout: Layout) -> NDArray[Any]:
    with safe_open(tensor.file, "np") as stored, np.errstate(over="ignore"):
        values: NDArray[Any] = stored.get_tensor(tensor.key).astype(np.float32).astype(tensor.dtype)
    if not np.isfinite(values).all():
        raise Failed(f"--with-base: {tensor.key} is not finite in {tensor.dtype}; {CONVERT_INSTEAD}")
    return cast(NDArray[Any], values[layout.rows(tensor.key.rpartition(".")[0], len(values))])


def _step_name(step: Mapping[str, Any]) -> str:
    match step:
        case {"type": "ByteLevel", "add_prefix_space": False}:
            return "words" if step.get("use_regex", True) else "bytes"
        case {"type": "Digits", "individual_digits": True}:
            return "digits"
        case {"type": "Split", "behavior": "Isolated", "pattern": {"Regex": str(pattern)}}:
            return pattern
        case _:
            return "unknown"
