"""FFA-LoRA (arXiv 2403.12313): lora_A is frozen at its seeded initial value, and only lora_B is trained and averaged.

B = sum_k n_k / N s_k B_k, zero-padded to the global rank; A is unchanged. With a shared A, averaging the factors equals
averaging the products, so there are no cross terms.

- Download and upload, per client and layer: m r_k. Here it is (m + n) r_k, because the frozen lora_A is sent too so
  that workers need no state. Server: O(K m r).
- Known weakness: half as many trainable parameters. With heterogeneous ranks, a direction shrinks by its owners' share
  q_i per round.
- The paper assumes equal ranks. For heterogeneous ranks we use slices of one lora_A with orthonormal rows.
"""

from collections.abc import Sequence

import numpy as np

from raflora.common.errors import AdapterMismatch
from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_inputs
from raflora.coordinator.aggregation.factor_means import mean_factors, without_decomposition
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory
from raflora.coordinator.aggregation.stacking import owned, shares_of

# The relative error allowed for a bfloat16 wire dtype: its unit roundoff is 2^-9, doubled for download and upload.
_WIRE_ROUNDING = 2.0**-8
_WIRE_SMALLEST = 2.0**-24  # the absolute error allowed for float16, which represents small values coarsely


def merge(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    """Aggregate one module with FFA-LoRA. Raises AdapterMismatch if an update has changed its slice of lora_A."""
    check_inputs(previous, updates, num_examples)
    for update in updates:
        _check_frozen(previous, update)
    weights = owned([update.rank for update in updates], shares_of(num_examples), previous.rank)
    lora_B, _ = mean_factors(previous, updates, weights)
    return without_decomposition(lora_B, previous.lora_A.astype(np.float64))


def _check_frozen(previous: Factors, update: Factors) -> None:
    # A changed lora_A would mean that the update's lora_B does not match the shared lora_A.
    sent = previous.lora_A[: update.rank].astype(np.float64)
    moved = np.abs(update.lora_A - sent) > _WIRE_ROUNDING * np.abs(sent) + _WIRE_SMALLEST
    if moved.any():
        raise AdapterMismatch(f"an update of rank {update.rank} has trained lora_A, which ffa-lora freezes")


FFA_LORA = MethodFactory.of(Method("ffa-lora", merge, freezes_lora_A=True))
