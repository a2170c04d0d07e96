"""FedIT (arXiv 2305.05644): plain FedAvg of adapters, which averages lora_B and lora_A separately.

B = sum_k n_k / N s_k B_k and A = sum_k n_k / N A_k, zero-padded to the global rank where ranks differ.

- Download and upload, per client and layer: (m + n) r_k. Server: O(K (m + n) r).
- Known weakness: B A is not the mean of the products (cross terms). Zero padding multiplies both factors of an index by
  its owners' share q_i, so that untrained directions shrink by q_i^2 and their energy by q_i^4 per round.
- FedIT itself supports only equal ranks; the padding follows FLoRA's baseline code. That code assigns the running mean
  to a misspelled name, so only the first client is averaged. We average all clients.
"""

from collections.abc import Sequence

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_inputs
from raflora.coordinator.aggregation.factor_means import mean_factors, without_decomposition
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory
from raflora.coordinator.aggregation.stacking import owned, shares_of


def merge(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    """Aggregate one module with FedIT."""
    check_inputs(previous, updates, num_examples)
    weights = owned([update.rank for update in updates], shares_of(num_examples), previous.rank)
    return without_decomposition(*mean_factors(previous, updates, weights))


FEDIT = MethodFactory.of(Method("fedit", merge))
