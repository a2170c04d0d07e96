"""HetLoRA (arXiv 2401.06432): zero-padded factor means weighted by the updates' norms, with optional self-pruning.

B = sum_k z_k s_k B_k and A = sum_k z_k A_k with z_k = ||s_k B_k A_k||_F / sum of all norms, zero-padded to the global
rank. num_examples is ignored. If all norms are zero, there is nothing to average. With self-pruning (prune_share gamma
above 0), a client trains with the penalty ||B[:, t:]|| ||A[t:]||, t = floor(gamma r), and continues at rank t if that
product shrank during training.

- Download and upload, per client and layer: (m + n) r_k. Server: O(K (m + n) r^2), including the norms.
- Known weakness: those of FedIT (cross terms, and a factor q^2 per round on indices with few owners). Large updates get
  more weight whatever their cause (a high learning rate, poisoning). Ranks can only shrink.
- The paper's code was not available. Here a client has one rank for all layers, so the penalty and the pruning decision
  use the tail products summed over the layers. Another repository pads the changes instead of the factors, which does
  not collapse but is a different method.
"""

from collections.abc import Sequence

import numpy as np

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, Factors, shrunk_rank
from raflora.coordinator.aggregation.checks import check_inputs
from raflora.coordinator.aggregation.factor_means import mean_factors, without_decomposition
from raflora.coordinator.aggregation.low_rank import product_singular_values
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory, MethodOptions
from raflora.coordinator.aggregation.stacking import owned

_REFUSAL = "the protocol does not support clients that prune their own rank in training (prune_share 0 is supported)"


def merge(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    """Aggregate one module with HetLoRA."""
    check_inputs(previous, updates, num_examples)
    norms = np.array([_norm_of_product(update) for update in updates])
    total = norms.sum()
    shares = norms / total if total > 0.0 else norms
    return without_decomposition(
        *mean_factors(previous, updates, owned([u.rank for u in updates], shares, previous.rank))
    )


def pruned_rank(before: Adapter, after: Adapter, prune_share: float) -> int:
    """Return the next rank of a client that received `before` and trained it into `after`.

    The rank becomes floor(prune_share * rank) if that is at least 1 and training shrank the directions beyond it.
    Otherwise it is unchanged.
    """
    rank = shrunk_rank(after.rank, prune_share)
    return rank if rank > 0 and _tail(after, rank) < _tail(before, rank) else after.rank


def _tail(adapter: Adapter, rank: int) -> float:
    products = (np.linalg.norm(f.lora_B[:, rank:]) * np.linalg.norm(f.lora_A[rank:]) for f in adapter.modules.values())
    return float(sum(products))


def _norm_of_product(factors: Factors) -> float:
    # Singular values stay accurate where tr(B^T B A A^T) would suffer cancellation, and need no m x n matrix.
    return float(np.linalg.norm(product_singular_values(factors.lora_B.astype(float), factors.lora_A.astype(float))))


def _make(options: MethodOptions) -> Method:
    if options.prune_penalty > 0.0 and options.prune_share == 0.0:
        raise ConfigError(f"prune_penalty {options.prune_penalty}: without a prune_share there is nothing to penalize")
    return Method(options.name, merge, service_refusal=_REFUSAL if options.prune_share > 0.0 else "")


HETLORA = MethodFactory("hetlora", _make, ("prune_share", "prune_penalty"))
