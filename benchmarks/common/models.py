"""Language models with random weights, saved as folders that a worker can load. Only their shape matters."""

import argparse
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any

import torch
from tokenizers import Tokenizer, models, pre_tokenizers, trainers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from benchmarks.common.machine import setting

_SIZES = (
    *("hidden_size", "num_hidden_layers", "num_attention_heads"),
    *("num_key_value_heads", "intermediate_size", "vocab_size"),
)
SHAPES: Mapping[str, tuple[int, ...]] = {
    "llama-3.2-3b": (3072, 28, 24, 8, 8192, 128256),
    "llama-3.1-8b": (4096, 32, 32, 8, 14336, 128256),
    "small": (256, 6, 8, 4, 768, 2560),  # similar proportions (an eighth of the weights in the head), for a CPU
    # A few layers each, for costs that depend only on the layer width.
    "wide-768": (768, 3, 12, 4, 2048, 2560),
    "wide-3072": (3072, 1, 24, 8, 8192, 2560),
    "tiny": (64, 2, 4, 2, 128, 1024),
}
LONGEST = 4096  # tokens
_TEXTS = 64


def parser(description: str | None, *, steps: int, batch: int, tokens: int) -> argparse.ArgumentParser:
    """Build a parser with the options for the model and the device."""
    options = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--shape", choices=list(SHAPES), default="small")
    options.add_argument("--device", default="cpu")
    for name, default in (("steps", steps), ("batch", batch), ("tokens", tokens)):
        options.add_argument(f"--{name}", type=int, default=default)
    return options


def write_out(given: argparse.Namespace, **measured: Sequence[Mapping[str, Any]]) -> None:
    """Write the results and the machine description to the file that --out names."""
    if given.out is None:
        return
    where = torch.cuda.get_device_name() if given.device.startswith("cuda") else f"{torch.get_num_threads()} threads"
    machine = {**setting("torch", "transformers", "peft", "trl"), "device": where}
    del machine["load"]  # the benchmark itself caused the current load
    given.out.parent.mkdir(parents=True, exist_ok=True)
    content = {"setting": dict(vars(given), out=None), "machine": machine, **measured}
    given.out.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")


def config_of(shape: str) -> LlamaConfig:
    """Return the configuration of a model of this shape."""
    sizes: dict[str, Any] = dict(zip(_SIZES, SHAPES[shape], strict=True))
    return LlamaConfig(
        **sizes, tie_word_embeddings=True, max_position_embeddings=LONGEST, bos_token_id=0, eos_token_id=1
    )


def save_model(folder: Path, shape: str, device: str, dtype: torch.dtype) -> Path:
    """Create a model of this shape on the device, and save it with a byte-level tokenizer."""
    torch.manual_seed(0)
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        with torch.device(device):
            model = LlamaForCausalLM(config_of(shape))
    finally:
        torch.set_default_dtype(before)
    model.save_pretrained(folder)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    special = ["<s>", "</s>"]
    tokenizer.train_from_iterator(
        [], trainers.BpeTrainer(special_tokens=special, initial_alphabet=alphabet, show_progress=False)
    )
    fast = PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>")  # noqa: S106
    fast.save_pretrained(folder)
    return folder


def write_texts(path: Path, tokens: int) -> Path:
    """Write random training texts of the given length."""
    letters = Random(0)  # noqa: S311 - any text does
    texts = ["".join(letters.choices("abcdefgh ", k=tokens)) for _ in range(_TEXTS)]
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts), encoding="utf-8")
    return path
