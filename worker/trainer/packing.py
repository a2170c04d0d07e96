"""Several texts in one row of a decoder's input, without padding, and with a beginning that they share only once.

Every layer but attention treats each token by itself. Attention gets the texts back as padded rows, which need no mask,
so a text never attends to another. The indices are computed on the host, and a GPU is never waited for.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from transformers import AttentionInterface
from transformers.integrations.sdpa_attention import sdpa_attention_forward

type Indices = NDArray[np.int64]

# Only attention mixes the tokens of these families, and `position_ids` gives all their positions. Each is tested.
FAMILIES = frozenset(
    {"cohere", "gemma", "gemma3_text", "gpt2", "gpt_neox", "granite", "llama", "mistral", "mixtral", "olmo2", "phi"}
    | {"phi3", "qwen2", "qwen2_moe", "qwen3", "qwen3_moe", "smollm3"}
)


class Packing(NamedTuple):
    """How the packed row and attention's padded rows map to each other."""

    sources: torch.Tensor  # for each place of the padded rows, a token of the packed row
    places: torch.Tensor  # for each token of the packed row, a place of the padded rows
    shapes: tuple[tuple[int, int], ...]  # the number and width of the rows in each group of similar lengths
    texts: tuple[Indices, ...]  # on the host, each text's tokens in the packed row, in the order given


def can_pack(base: Any, longest: int) -> bool:
    """Return whether the model computes texts of up to so many tokens in a packed row as it does by themselves."""
    config = base.config
    is_causal = getattr(config, "is_causal", True) and not getattr(config, "use_bidirectional_attention", False)
    sees_all = longest <= (getattr(config, "sliding_window", None) or longest)
    return config.model_type in FAMILIES and config._attn_implementation == "sdpa" and is_causal and sees_all


def has_dropout(base: Any) -> bool:
    """Return whether two copies of a token would differ in training, so that texts cannot share it."""
    has_layer = any(isinstance(module, torch.nn.Dropout) and module.p > 0 for module in base.modules())
    return has_layer or bool(getattr(base.config, "attention_dropout", 0))


def packed(texts: Sequence[Indices], *, shares_tokens: bool, bucket: int = 1) -> dict[str, Any]:
    """Return the model's inputs for these texts. All lengths are rounded up to a multiple of `bucket`."""
    _register_attention()
    in_row = _tokens_in_row(texts, shares_tokens=shares_tokens)
    size = _rounded_up(1 + max(int(own[-1]) for own in in_row), bucket)
    groups = _by_length(texts)
    shapes = tuple((len(group), _rounded_up(len(texts[group[0]]), bucket)) for group in groups)
    tokens, positions, places = np.zeros((3, size), np.int64)
    sources = np.arange(sum(count * width for count, width in shapes)) % size  # padding may repeat any token
    start = 0
    for group, (_, width) in zip(groups, shapes, strict=True):
        for number in group:
            own = in_row[number]
            tokens[own] = texts[number]
            positions[own] = np.arange(len(own))
            places[own] = start + np.arange(len(own))
            sources[start : start + len(own)] = own
            start += width
    return {
        "input_ids": torch.from_numpy(tokens[None]),
        "position_ids": torch.from_numpy(positions[None]),
        # transformers builds no mask beside one of four dimensions, and any attention but ours fails on this one.
        "attention_mask": torch.empty(1, 1, 0, 0, dtype=torch.int64),
        "packing": Packing(torch.from_numpy(sources), torch.from_numpy(places), shapes, tuple(in_row)),
    }


def common_length(texts: Sequence[Indices]) -> int:
    """Return the number of tokens with which all of these texts begin."""
    beginnings = np.stack([text[: min(map(len, texts))] for text in texts])
    return int((beginnings == beginnings[0]).all(axis=0).cumprod().sum())


def _tokens_in_row(texts: Sequence[Indices], *, shares_tokens: bool) -> list[Indices]:
    """In sorted order, a text shares its longest beginning with the one before it."""
    found: dict[int, Indices] = {}
    used = 0
    before = None
    for number in sorted(range(len(texts)), key=lambda number: texts[number].tolist()):
        shared = np.arange(0)
        if shares_tokens and before is not None:
            shared = found[before][: common_length([texts[before], texts[number]])]
        new = len(texts[number]) - len(shared)
        found[number] = np.concatenate([shared, np.arange(used, used + new)])
        used += new
        before = number
    return [found[number] for number in range(len(texts))]


def _by_length(texts: Sequence[Indices]) -> list[list[int]]:
    """Group the texts, the longest first, so that less than half of a row is padding."""
    groups: list[list[int]] = []
    for number in sorted(range(len(texts)), key=lambda number: -len(texts[number])):
        if not groups or 2 * len(texts[number]) <= len(texts[groups[-1][0]]):
            groups.append([])
        groups[-1].append(number)
    return groups


def _rounded_up(length: int, bucket: int) -> int:
    return -(-length // bucket) * bucket


@cache
def _register_attention() -> None:
    """Models look for the name "sdpa", and would treat an attention of another name differently."""
    AttentionInterface.register("sdpa", _attention)


def _attention(module: Any, *given: Any, packing: Packing | None = None, **options: Any) -> Any:
    """The query, key and value are [1, heads, tokens, width], and the output is [1, tokens, heads, width]."""
    if packing is None:
        return sdpa_attention_forward(module, *given, **options)
    options["attention_mask"] = None
    groups = zip(*(_padded_rows(states, packing) for states in given[:3]), strict=True)
    outputs = [sdpa_attention_forward(module, *rows, **options)[0].flatten(0, 1) for rows in groups]
    joined = torch.cat(outputs) if len(outputs) > 1 else outputs[0]
    return joined.index_select(0, packing.places)[None], None


def _padded_rows(states: torch.Tensor, packing: Packing) -> list[torch.Tensor]:
    tokens = states.squeeze(0).transpose(0, 1).index_select(0, packing.sources)
    sizes = [count * width for count, width in packing.shapes]
    groups = tokens.split_with_sizes(sizes) if len(sizes) > 1 else [tokens]
    return [
        torch.unflatten(group, 0, shape).transpose(1, 2) for group, shape in zip(groups, packing.shapes, strict=True)
    ]
