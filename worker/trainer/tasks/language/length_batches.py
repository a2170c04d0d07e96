"""Micro-batches of similar lengths. The examples of an optimizer step, and thus its gradient, stay the same."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import TypeAlias

import torch
from torch.nn import functional

Batch: TypeAlias = Mapping[str, torch.Tensor]  # right-padded, each [examples, tokens]

# The fixed cost of a forward and backward pass, in tokens. A GPU waits for its kernels to be launched.
CPU_PASS_TOKENS = 32
GPU_PASS_TOKENS = 512


def is_padded_text(batch: Batch) -> bool:
    """Return whether the batch holds nothing but padded texts, unlike one that is packed or has images."""
    return batch.keys() == {"input_ids", "labels", "attention_mask"}


def sorted_batches(batches: Sequence[Batch], padding: Mapping[str, int]) -> list[Batch]:
    """Return micro-batches of the same sizes with the same examples, the longest first."""
    width = max(batch["input_ids"].shape[1] for batch in batches)
    whole = {
        name: torch.cat([functional.pad(one[name], (0, width - one[name].shape[1]), value=value) for one in batches])
        for name, value in padding.items()
    }
    lengths = whole["attention_mask"].sum(dim=1).cpu()
    parts = torch.split(lengths.argsort(descending=True, stable=True), [len(one["input_ids"]) for one in batches])
    return [{name: values[rows, : int(lengths[rows[0]])] for name, values in whole.items()} for rows in parts]


def cheapest_passes(batch: Batch) -> list[Batch]:
    """Divide a sorted micro-batch wherever the padding that this saves costs more than another pass."""
    lengths = batch["attention_mask"].sum(dim=1).tolist()
    fixed = CPU_PASS_TOKENS if batch["input_ids"].is_cpu else GPU_PASS_TOKENS
    best: list[tuple[int, list[int]]] = [(0, [0])]  # for the first n examples, the least cost and its boundaries
    for stop in range(1, len(lengths) + 1):
        cost, start = min((best[n][0] + fixed + (stop - n) * lengths[n], n) for n in range(stop))
        best.append((cost, [*best[start][1], stop]))
    return [
        {name: values[start:stop, : lengths[start]].contiguous() for name, values in batch.items()}
        for start, stop in pairwise(best[-1][1])
    ]
