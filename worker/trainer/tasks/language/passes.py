"""The division of a step's texts into passes through the model, and each pass's inputs. Pure."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import torch

from raflora.worker.trainer.packing import can_pack, common_length, packed
from raflora.worker.trainer.tasks.language.logit_tiles import Inputs
from raflora.worker.trainer.tasks.language.targets import Targets, Text, joined_targets

_TOKENS_PER_SHARED = 4  # raise a CPU's limit, so that computing a long common beginning again stays cheap
_TOKENS_PER_REPEATED = 4  # attention keeps a shared token for each text, which takes a fraction of a token's memory


@dataclass(frozen=True)
class PassCosts:
    """What a pass costs on a kind of device."""

    fixed_tokens: int  # the time of launching its operators
    max_tokens: int | None  # besides a common beginning; more take memory, and hardly make its matrix products faster
    bucket: int  # its lengths are multiples of this, so that few shapes occur


@dataclass(frozen=True)
class Room:
    """The memory of a pass: so many texts of this length, or of the step's longest if that is more."""

    texts: int
    length: int = 0


CPU = PassCosts(fixed_tokens=32, max_tokens=512, bucket=1)
GPU = PassCosts(fixed_tokens=512, max_tokens=None, bucket=64)


def costs_on(device: torch.device) -> PassCosts:
    """Return the costs of this device."""
    return CPU if device.type == "cpu" else GPU


def batches_of(
    texts: Sequence[Text], base: Any, costs: PassCosts, room: Room, *, shares_tokens: bool
) -> list[tuple[Inputs, Targets]]:
    """Return the cheapest passes that fit into the memory."""
    if not texts:
        return []
    ordered = sorted(texts, key=lambda text: -len(text.tokens))
    longest = len(ordered[0].tokens)
    packs = can_pack(base, longest)
    shared = common_length([text.tokens for text in ordered]) if packs and shares_tokens else 0
    repeated = shared // _TOKENS_PER_REPEATED

    def fits(num_texts: int, own_tokens: int) -> bool:
        if costs.max_tokens and own_tokens > max(costs.max_tokens, _TOKENS_PER_SHARED * shared):
            return False
        return shared + own_tokens + (num_texts - 1) * repeated <= room.texts * max(longest, room.length)

    own = [len(text.tokens) - shared for text in ordered]
    parts = [ordered[part] for part in _cheapest_parts(own, costs.fixed_tokens + shared, fits, packs=packs)]
    if packs:
        return [_packed(part, costs.bucket, shares_tokens=shares_tokens) for part in parts]
    return [_padded(part, base.config.get_text_config().pad_token_id or 0) for part in parts]


def _cheapest_parts(
    lengths: Sequence[int], fixed: int, fits: Callable[[int, int], bool], *, packs: bool
) -> list[slice]:
    """Divide falling lengths wherever the limit requires it, or the padding that this saves costs more than a pass."""
    sums = [0, *accumulate(lengths)]
    best: list[tuple[int, list[int]]] = [(0, [0])]  # for the first n texts, the least cost and its boundaries
    for stop in range(1, len(lengths) + 1):
        sizes = [sums[stop] - sums[n] if packs else (stop - n) * lengths[n] for n in range(stop)]
        starts = [n for n in range(stop) if fits(stop - n, sizes[n])] or [stop - 1]
        cost, start = min((best[n][0] + fixed + sizes[n], n) for n in starts)
        best.append((cost, [*best[start][1], stop]))
    return [slice(start, stop) for start, stop in pairwise(best[-1][1])]


def _packed(texts: Sequence[Text], bucket: int, *, shares_tokens: bool) -> tuple[Inputs, Targets]:
    inputs = packed([text.tokens for text in texts], shares_tokens=shares_tokens, bucket=bucket)
    return inputs, joined_targets(texts, inputs["packing"].texts)


def _padded(texts: Sequence[Text], padding: int) -> tuple[Inputs, Targets]:
    lengths = np.array([len(text.tokens) for text in texts])
    mask = np.arange(lengths.max()) < lengths[:, None]
    tokens = np.full(mask.shape, padding)
    tokens[mask] = np.concatenate([text.tokens for text in texts])
    inputs = {"input_ids": torch.from_numpy(tokens), "attention_mask": torch.from_numpy(mask.astype(np.int64))}
    return inputs, joined_targets(texts, list(np.arange(mask.size).reshape(mask.shape)))
