"""A small in-memory stack: all clients' factors of one module, concatenated into a single product.

The clients' factors consist largely of their common starting point. If that previous adapter is in the stack anyway,
each client's factors are stacked as differences from it, which gives the same product:

    P + sum_k (B + D_k) diag(v_k) (A + E_k)  =  [B | D_k] M [A ; E_k]

The full factors grow similar as training converges, and orthonormalizing similar columns takes several times as long.
If clients also train core matrices, no basis is computed (truncate_by_squares) and the full factors are stacked.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from raflora.common.lora.adapter import Array, Factors
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.svd.stack import WeightedPart
from raflora.coordinator.aggregation.updates import InMemoryPart


@dataclass(frozen=True)
class Product:
    """The product left @ middle @ right. A `middle` of None is the identity."""

    left: Matrix  # [out_features, R]
    right: Matrix  # [R, in_features]
    middle: Matrix | None = None


def factors_of(entries: Sequence[WeightedPart], dtype: type[np.float32 | np.float64] = np.float64) -> Product:
    """Stack [B_k] and [diag(v_k) A_k], omitting directions of weight zero."""
    out_features, in_features = entries[0].part.shape
    used = [np.flatnonzero(entry.weights) for entry in entries]
    left = np.empty((out_features, sum(map(len, used))), dtype)
    right = np.empty((sum(map(len, used)), in_features), dtype)
    at = 0
    for entry, kept, (lora_A, lora_B) in zip(entries, used, _read(entries), strict=True):
        end = at + len(kept)
        chosen = kept if len(kept) < len(entry) else slice(None)  # a slice avoids a copy
        left[:, at:end] = lora_B[:, chosen]
        np.multiply(lora_A[chosen], entry.weights[chosen, None].astype(dtype), out=right[at:end])
        at = end
    return Product(left, right)


def changes_of(entries: Sequence[WeightedPart], previous: Factors, weights: Matrix) -> Product:
    """Stack [B | D_k], M and [A ; E_k]. `weights` are the weights of the previous global adapter's directions."""
    out_features, in_features = entries[0].part.shape
    rank = previous.rank
    directions = previous.rank + sum(map(len, entries))
    left = np.empty((out_features, directions))
    middle = np.zeros((directions,) * 2)
    right = np.empty((directions, in_features))
    left[:, :rank] = previous.lora_B
    middle[:rank, :rank] = np.diag(weights)
    right[:rank] = previous.lora_A
    at = rank
    for entry, (lora_A, lora_B) in zip(entries, _read(entries), strict=True):
        first = np.arange(len(entry))
        end = at + len(entry)
        own = at + first
        np.subtract(lora_B, left[:, : len(entry)], out=left[:, at:end])
        np.subtract(lora_A, right[: len(entry)], out=right[at:end])
        middle[own, own] = middle[first, own] = middle[own, first] = entry.weights
        middle[first, first] += entry.weights
        at = end
    return Product(left, right, middle)


def _read(entries: Sequence[WeightedPart]) -> Iterator[tuple[Array, Array]]:
    """Yield each client's lora_A and lora_B, in buffers that the next iteration may overwrite."""
    out_features, in_features = entries[0].part.shape
    largest = max(map(len, entries))
    rows = np.empty((largest, in_features), np.float32)
    scratch = np.empty(out_features * largest, np.float32)
    for entry in entries:
        if isinstance(entry.part, InMemoryPart):
            yield entry.part.factors.lora_A, entry.part.factors.lora_B
        else:
            entry.part.read_lora_A(rows[: len(entry)])
            yield rows[: len(entry)], entry.part.read_lora_B(scratch)
