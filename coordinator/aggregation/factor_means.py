"""Shared algebra of the methods that average lora_B and lora_A separately, rank index by rank index.

The product of two means is not the mean of the products. They differ by the cross terms
1/2 sum_jk p_j p_k (B_j - B_k)(A_j - A_k), which grow as the clients disagree. A client's scaling also applies to
lora_B only. Both are inherent in these methods, and the methods built on stacking.py exist to avoid them.
"""

from collections.abc import Sequence

import numpy as np

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import to_single
from raflora.coordinator.aggregation.low_rank import Matrix, product_singular_values, truncate_product
from raflora.coordinator.aggregation.method import MergedModule
from raflora.coordinator.aggregation.stacking import canonical


def mean_factors(previous: Factors, updates: Sequence[Factors], weights: Matrix) -> tuple[Matrix, Matrix]:
    """Return the weighted sums (lora_B [m, global_rank], lora_A [global_rank, n]) of the updates, per rank index.

    `weights` is [clients, global_rank], with zero where a client does not own the index. If all weights of an index
    are zero, its lora_B column is zero, as with zero padding, but its lora_A row keeps the previous value. The product
    is the same, and the direction stays trainable.
    """
    lora_B = np.zeros(previous.lora_B.shape)
    lora_A = np.zeros(previous.lora_A.shape)
    for update, weight in zip(updates, weights, strict=True):
        lora_B[:, : update.rank] += update.lora_B * weight[: update.rank]
        lora_A[: update.rank] += weight[: update.rank, None] * update.lora_A
    silent = ~weights.any(axis=0)
    lora_A[silent] = previous.lora_A[silent]
    return lora_B, lora_A


def without_decomposition(lora_B: Matrix, lora_A: Matrix, base_change: Factors | None = None) -> MergedModule:
    """Use the mean factors as the next global factors, without decomposition or truncation."""
    factors = Factors(to_single(lora_A), to_single(lora_B))
    singular_values = np.zeros(factors.rank)
    found = product_singular_values(factors.lora_B.astype(np.float64), factors.lora_A.astype(np.float64))
    singular_values[: len(found)] = found
    return MergedModule(factors, singular_values, 0.0, base_change)


def apply_changes(previous: Factors, lora_B: Matrix, lora_A: Matrix) -> MergedModule:
    """Add the given changes to the previous factors and decompose the product into the next global factors."""
    left = previous.lora_B + lora_B
    right = previous.lora_A + lora_A
    return canonical(truncate_product(left, right, reserve=previous.lora_A.astype(np.float64)))
