"""Replication (arXiv 2406.17477): a client's missing rank indices are filled in from the round's highest-rank clients.

Every client is padded to the round's largest rank with rows and columns from the mean of the clients of that rank. Then
B = sum_k n_k / N s_k B_k and A = sum_k n_k / N A_k.

- Download and upload, per client and layer: (m + n) r_k. Server: O(K (m + n) r).
- Known weakness: cross terms, as in all factor means. Only the highest-rank clients supply the padding, even at indices
  that mid-rank clients also own. An index above the round's largest rank becomes zero.
- This follows a description with low-rank and high-rank clients, not any code. With several rank levels, all padding
  comes from the round's highest-rank clients. With two levels, the result is the factor mean of every partition.
"""

from collections.abc import Sequence
from typing import cast

import numpy as np

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_inputs
from raflora.coordinator.aggregation.factor_means import mean_factors, without_decomposition
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory
from raflora.coordinator.aggregation.stacking import owned, shares_of


def replication_weights(ranks: Sequence[int], num_examples: Sequence[int], global_rank: int) -> Matrix:
    """Return [clients, global_rank] weights. The highest-rank clients also get the shares of an index's non-owners."""
    shares = shares_of(num_examples)
    largest = max(ranks)
    weights = owned(ranks, shares, global_rank)
    top = np.where(np.asarray(ranks) == largest, shares, 0.0)
    left_open = np.where(np.arange(global_rank) < largest, 1.0 - weights.sum(axis=0), 0.0)
    return cast(Matrix, weights + np.outer(top / top.sum(), left_open))


def merge(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    """Aggregate one module with replication."""
    check_inputs(previous, updates, num_examples)
    weights = replication_weights([update.rank for update in updates], num_examples, previous.rank)
    return without_decomposition(*mean_factors(previous, updates, weights))


REPLICATION = MethodFactory.of(Method("replication", merge))
