"""A byte-level BPE tokenizer as GGUF metadata.

llama.cpp does not read how a tokenizer splits text into words, but selects a built-in rule by name. A tokenizer is
therefore converted only if its rule is exactly one of those below.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gguf import GGUFWriter, SpecialVocab, TokenType

from raflora.cli.setup.model_files import read_settings
from raflora.cli.support.errors import Failed

CONVERT_INSTEAD = "omit --with-base, and convert the base model with llama.cpp's convert_hf_to_gguf.py"
_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+"
_OTHERS = r" ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_RULES: Mapping[tuple[str, ...], str] = {
    ("words",): "gpt-2",
    ("digits", "words"): "smollm",
    (_WORDS + r"|\p{N}{1,3}|" + _OTHERS, "bytes"): "llama-bpe",
    (_WORDS + r"|\p{N}|" + _OTHERS, "bytes"): "qwen2",
}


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
