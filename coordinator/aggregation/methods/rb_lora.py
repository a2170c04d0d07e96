"""RB-LoRA (EACL Findings 2026): factor means over the owners of each rank index, followed by a truncated SVD.

B[:, i] = sum_k n_k / N_i s_k B_k[:, i] and A[i] = sum_k n_k / N_i A_k[i] over the clients of rank > i. This is the
zero-padded mean with index i rescaled by N / N_i. FediLoRA, RBLA (arXiv 2408.08699) and PreLort (arXiv 2606.15963)
average the same way.

- Download and upload, per client and layer: (m + n) r_k. Server: O(K (m + n) r), a QR and one small SVD.
- Known weakness: cross terms within every index, which raFLoRA's mean of products avoids. An index with no owner in the
  round becomes zero, because nothing is carried over.
- The authors' code mistakes torch.svd's V for its transpose, never applies the paper's weights, and divides downloads
  by a scaling that it never multiplied by. We follow the paper's intent. Their code decomposes B A once for each
  client's rank; the first r_k directions of a single decomposition are the same.
"""

from collections.abc import Sequence

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_inputs
from raflora.coordinator.aggregation.factor_means import mean_factors
from raflora.coordinator.aggregation.low_rank import truncate_product
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory
from raflora.coordinator.aggregation.methods.raflora import raflora_weights
from raflora.coordinator.aggregation.stacking import canonical


def merge(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    """Aggregate one module with RB-LoRA."""
    check_inputs(previous, updates, num_examples)
    weights = raflora_weights([update.rank for update in updates], num_examples, previous.rank).updates
    lora_B, lora_A = mean_factors(previous, updates, weights)
    return canonical(truncate_product(lora_B, lora_A, reserve=previous.lora_A.astype(float)))


RB_LORA = MethodFactory.of(Method("rb-lora", merge))
