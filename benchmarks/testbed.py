"""A small pretrained language model on which tens of thousands of records train in minutes on one core.

It is Pythia-14M with all six blocks, but only with the tokens that occur in the data, since the output layer would
otherwise take most of the time. Its losses compare only among runs on the same records.
"""

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from benchmarks.real_sources import Record

MODEL = "EleutherAI/pythia-14m"
CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEMPLATE = "{prompt}\n"
_PAD = 1  # in its vocabulary, and in the saved one
_MAX_TOKENS = 60
_SEPARATOR = "\ue000"  # between the tokens of a record

Pair = tuple[list[int], list[int]]  # the tokens of a prompt and of its response


def pairs_of(records: Sequence[Record], name: str = MODEL) -> list[Pair]:
    """Return the records in the tokens of the original model."""
    if not records:
        return []
    tokenizer = _original(name)
    prompts = tokenizer([TEMPLATE.format(prompt=each.prompt) for each in records])["input_ids"]
    return list(zip(prompts, tokenizer([each.response for each in records])["input_ids"], strict=True))


def is_short(pair: Pair) -> bool:
    """Return whether a record is short enough for the testbed."""
    return sum(map(len, pair)) <= _MAX_TOKENS


@cache
def _original(name: str) -> Any:
    return AutoTokenizer.from_pretrained(name)


def record_of(pair: Pair, name: str = MODEL) -> dict[str, str]:
    """Return a record for the saved model, whose words are the original's tokens, and decode to the original text."""
    prompt, response = (_SEPARATOR.join(_original(name).convert_ids_to_tokens(part)) for part in pair)
    return {"prompt": prompt, "response": response}


def save_model(pairs: Sequence[Pair], folder: Path, name: str = MODEL) -> None:
    """Save the model and a tokenizer with the tokens of these records."""
    original = _original(name)
    used = {token for pair in pairs for part in pair for token in part}
    tokens = [original.eos_token_id, _PAD, *sorted(used - {original.eos_token_id})]
    names = ["<eos>", "<pad>", *original.convert_ids_to_tokens(tokens[2:])]
    # A flashcard is plain text, which becomes the fewest tokens that spell it.
    words = Tokenizer(models.Unigram([(each, -1.0) for each in names], _PAD, byte_fallback=False))
    words.normalizer = normalizers.Sequence([normalizers.Replace(" ", "\u0120"), normalizers.Replace("\n", "\u010a")])
    words.pre_tokenizer = pre_tokenizers.Split(_SEPARATOR, "removed")
    words.decoder = decoders.ByteLevel()
    fast: Any = PreTrainedTokenizerFast
    fast(tokenizer_object=words, eos_token="<eos>", pad_token="<pad>").save_pretrained(folder)  # noqa: S106

    model: Any = AutoModelForCausalLM.from_pretrained(
        name, dtype=torch.float32, bos_token_id=0, eos_token_id=0, pad_token_id=_PAD
    )
    inputs = model.get_input_embeddings().weight.data[tokens]
    outputs = model.get_output_embeddings().weight.data[tokens]
    model.resize_token_embeddings(len(tokens), mean_resizing=False)
    model.get_input_embeddings().weight.data.copy_(inputs)
    model.get_output_embeddings().weight.data.copy_(outputs)
    model.save_pretrained(folder)
