"""FedEx-LoRA (arXiv 2410.09432): FedIT's factor means, with their error added to the base model as a residual.

B and A are as in FedIT. The base model changes by sum_k n_k / N s_k B_k A_k - B A, so that base model and adapter
together move by the exact mean of the products.

- Download, per client and layer: (m + n) r_k plus the residual, which is (m + n) (R + r) in factor form with R the sum
  of the round's ranks (or m n dense). Upload: (m + n) r_k. Server: O(K (m + n) r); no dense product is formed.
- Known weakness: the base model changes in every round, and all clients must follow, including those not in the cohort.
  The simulation can run this method, but a coordinator cannot.
- The paper assumes equal ranks. With heterogeneous ranks the means are zero-padded, and the residual restores what the
  padding loses. The paper's code adds the transposed residual, which is correct for GPT-2's Conv1D but wrong for
  nn.Linear, and silently so for square layers.
"""

from collections.abc import Sequence

import numpy as np

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_inputs, to_single
from raflora.coordinator.aggregation.factor_means import mean_factors, without_decomposition
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory
from raflora.coordinator.aggregation.stacking import owned, shares_of, stacked_average

_REFUSAL = (
    "every client, even outside the cohort, would have to download a residual of the sum of all ranks in each round, "
    "and the base model would no longer be the released one"
)


def merge(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    """Aggregate one module with FedEx-LoRA. The residual's rank is the sum of the ranks plus the global rank."""
    check_inputs(previous, updates, num_examples)
    weights = owned([update.rank for update in updates], shares_of(num_examples), previous.rank)
    lora_B, lora_A = mean_factors(previous, updates, weights)
    left, right = stacked_average(updates, num_examples)
    residual = Factors(to_single(np.vstack([right, lora_A])), to_single(np.hstack([left, -lora_B])))
    return without_decomposition(lora_B, lora_A, base_change=residual)


FEDEX_LORA = MethodFactory.of(Method("fedex-lora", merge, service_refusal=_REFUSAL))
