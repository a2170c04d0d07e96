"""A small pretrained language model on which tens of thousands of records train in minutes on one core.

It is Pythia-14M with all six blocks, but only with the tokens that occur in the data, since the output layer would
otherwise take most of the time. Its losses compare only among runs on the same records.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

MODEL = "EleutherAI/pythia-14m"
_END = 0  # in its vocabulary
_PAD = 1

Pair = tuple[list[int], list[int]]  # the tokens of a prompt and of its response


def tokenized(prompts: Sequence[str], responses: Sequence[str]) -> list[Pair]:
    """Return the records in the tokens of the original model."""
    tokenizer: Any = AutoTokenizer.from_pretrained(MODEL)
    of_prompts = tokenizer([f"{prompt}\n" for prompt in prompts])["input_ids"]
    return list(zip(of_prompts, tokenizer(list(responses))["input_ids"], strict=True))


def record_of(pair: Pair) -> dict[str, str]:
    """Return a record for the saved model, whose words stand for the original's tokens."""
    prompt, response = (" ".join(f"t{token}" for token in part) for part in pair)
    return {"prompt": prompt, "response": response}


def save_model(pairs: Sequence[Pair], folder: Path) -> None:
    """Save the model and a tokenizer with the tokens of these records."""
    tokens = [_END, _PAD, *sorted({token for pair in pairs for part in pair for token in part} - {_END, _PAD})]
    names = ["<eos>", "<pad>", *(f"t{token}" for token in tokens[2:])]
    words = Tokenizer(models.WordLevel({name: index for index, name in enumerate(names)}, unk_token="<pad>"))  # noqa: S106
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    fast: Any = PreTrainedTokenizerFast
    fast(tokenizer_object=words, eos_token="<eos>", pad_token="<pad>").save_pretrained(folder)  # noqa: S106

    model: Any = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, pad_token_id=_PAD)
    inputs = model.get_input_embeddings().weight.data[tokens]
    outputs = model.get_output_embeddings().weight.data[tokens]
    model.resize_token_embeddings(len(tokens), mean_resizing=False)
    model.get_input_embeddings().weight.data.copy_(inputs)
    model.get_output_embeddings().weight.data.copy_(outputs)
    model.save_pretrained(folder)
