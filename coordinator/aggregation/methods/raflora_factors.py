"""raFLoRA on factors: each rank index moves by the sum of its owners' changes, separately for lora_B and lora_A.

    F[:, i] = lam_i sum_k n_k / N_i (s_k B_k[:, i] - U[:, i])      G[i] = lam_i sum_k n_k / N_i (A_k[i] - V[i])

The sums run over the clients of rank > i. The result is the truncated SVD of (U + F)(V + G), where U V is the previous
global adapter. An index with no owner in the round keeps its direction. lam is raFLoRA's shrinkage.

- A round needs only two sums of the size of the updates and nothing else from any client, so it works with secure
  aggregation (raflora.common.secure_aggregation). Download and upload: (m + n) r_k. Server: O(K (m + n) r), a QR and
  one small SVD.
- Known weakness: cross terms, as in all factor means. They are second order in a round's changes, because all clients
  start from slices of one adapter, and later rounds correct them. They are visible in a single long round.
- This method is our own: `rb-lora` with raFLoRA's carry-over and shrinkage. With equal ranks and a frozen lora_A it
  equals `ffa-lora`.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_inputs
from raflora.coordinator.aggregation.factor_means import apply_changes
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory, MethodOptions
from raflora.coordinator.aggregation.methods.raflora import RAFLORA, weight_rule
from raflora.coordinator.aggregation.stacking import WeightRule


def merge(rule: WeightRule, previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    """Aggregate one module with raFLoRA on factors."""
    check_inputs(previous, updates, num_examples)
    lora_B = np.zeros(previous.lora_B.shape)
    lora_A = np.zeros(previous.lora_A.shape)
    weights = rule([update.rank for update in updates], num_examples, previous.rank).updates
    for update, weight in zip(updates, weights, strict=True):
        rank = update.rank
        lora_B[:, :rank] += weight[:rank] * (update.lora_B.astype(np.float64) - previous.lora_B[:, :rank])
        lora_A[:rank] += weight[:rank, None] * (update.lora_A.astype(np.float64) - previous.lora_A[:rank])
    return apply_changes(previous, lora_B, lora_A)


def _make(options: MethodOptions) -> Method:
    return Method(options.name, partial(merge, weight_rule(options)), averages_changes=True)


RAFLORA_FACTORS = MethodFactory("raflora-factors", _make, RAFLORA.settings)
