"""FLoRA (arXiv 2409.05976): updates are stacked and merged into the base model, and each round starts a new adapter.

The base model changes by sum_k n_k / N s_k B_k A_k, as the product of [p_k B_k] and [A_k]. This is exact and needs no
decomposition. All clients then restart from lora_B = 0 and a new random lora_A.

- Download, per client and layer: (m + n) R, with R the sum of the round's ranks. Upload: (m + n) r_k. The server only
  copies; every client merges in O(m n R).
- Known weakness: the download grows with the number of clients. Each round starts from lora_B = 0, which hurts short
  rounds. The base model drifts from the released one. The simulation can run this method, but a coordinator cannot.
- The authors' code uses the scaling alpha max(r) on the server but 2 r_k on the clients; we fold in each client's own
  scaling. The new lora_A has orthonormal rows like the initial one, and is seeded with the digest of the previous one.
  A round is thus a function of its inputs, and no two rounds start from the same lora_A.
"""

import hashlib
from collections.abc import Sequence

import numpy as np

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_inputs, to_single
from raflora.coordinator.aggregation.factor_means import without_decomposition
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory
from raflora.coordinator.aggregation.stacking import stacked_average

_REFUSAL = (
    "every client, even outside the cohort, would have to download the sum of all ranks in each round, "
    "and the base model would no longer be the released one"
)


def merge(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    """Aggregate one module with FLoRA. The rank of the base model change is the sum of the clients' ranks."""
    check_inputs(previous, updates, num_examples)
    left, right = stacked_average(updates, num_examples)
    into_base = Factors(to_single(right), to_single(left))
    return without_decomposition(np.zeros(previous.lora_B.shape), _fresh_rows(previous), base_change=into_base)


def _fresh_rows(previous: Factors) -> Matrix:
    digest = hashlib.sha256(previous.lora_A.tobytes()).digest()
    generator = np.random.Generator(np.random.PCG64(int.from_bytes(digest[:16], "big")))
    orthonormal, triangle = np.linalg.qr(generator.standard_normal(previous.lora_A.shape[::-1]))
    rows: Matrix = (orthonormal * np.sign(np.diag(triangle))).T
    return rows


FLORA = MethodFactory.of(Method("flora", merge, service_refusal=_REFUSAL))
