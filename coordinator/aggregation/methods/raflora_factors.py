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

from functools import partial

import numpy as np

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.method import Method, MethodFactory, MethodOptions
from raflora.coordinator.aggregation.methods.raflora import RAFLORA, weight_rule
from raflora.coordinator.aggregation.stacking import WeightRule, method_of
from raflora.coordinator.aggregation.terms import ModuleRound, Terms


def moved_factors(rule: WeightRule, module: ModuleRound) -> Terms:
    """Move each rank index by the fraction lam of its owners' mean change."""
    started = module.started
    change = module.mean_change()
    lam = rule(module.ranks, module.num_examples, started.rank).updates.sum(axis=0).astype(np.float32)
    return Terms.of(Factors(started.lora_A + lam[:, None] * change.lora_A, started.lora_B + lam * change.lora_B))


def _make(options: MethodOptions) -> Method:
    return method_of(options.name, partial(moved_factors, weight_rule(options)), reads_only_sums=True)


RAFLORA_FACTORS = MethodFactory("raflora-factors", _make, RAFLORA.settings)
