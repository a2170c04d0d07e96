"""Detection of the stop tokens that a base model never learned to write.

Pretraining gives nearly the same output row to all tokens that never occur. LoRA leaves these rows as they are, so it
cannot make one such token more likely than the others. The rows are read from the checkpoint, which gives the same
result at every site, whatever its precision or sharding, and before the model is loaded.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

# The output layer, or else the embeddings to which it is tied.
_MATRICES = ("lm_head", "embed_out", "embed_tokens", "wte", "word_embeddings")
_MAX_COMPARED = 512  # of the added tokens, and of the last rows, where vocabularies have their unused ones
_NUM_ORDINARY = 64  # rows that give the usual distance between two tokens
# Of the usual distance. <|im_end|> has less than 0.03 in SmolLM2-135M, and more than 0.1 in its chat variant.
_SAME = 0.05


def untrained_tokens(folder: Path, tokenizer: Any, tokens: Sequence[int]) -> frozenset[int]:
    """Return those of the tokens whose output row is nearly that of an unused token."""
    with suppress(OSError, SafetensorError):  # loading the model reports a damaged file
        files: dict[str, Path] = {}
        for path in sorted(folder.glob("*.safetensors")):
            with safe_open(path, "pt") as file:
                files |= dict.fromkeys(file.keys(), path)
        for name in (name for matrix in _MATRICES for name in files if name.split(".")[-2:] == [matrix, "weight"]):
            with safe_open(files[name], "pt") as file:
                return _without_own_row(file.get_slice(name), tokens, sorted(tokenizer.added_tokens_decoder))
    return frozenset()


def _without_own_row(matrix: Any, tokens: Sequence[int], added: Sequence[int]) -> frozenset[int]:
    def rows(numbers: Sequence[int]) -> torch.Tensor:
        return torch.cat([matrix[number : number + 1] for number in numbers]).float()

    if not matrix[:1].is_floating_point():  # a quantized layer
        return frozenset()
    known = range(matrix.get_shape()[0])
    usual = torch.pdist(rows(known[:: max(1, len(known) // _NUM_ORDINARY)])).median()
    others = rows([one for one in {*added[:_MAX_COMPARED], *known[-_MAX_COMPARED:]} - {*tokens} if one in known])
    return frozenset(one for one in tokens if one in known and (others - rows([one])).norm(dim=1).min() < _SAME * usual)
