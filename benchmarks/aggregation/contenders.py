"""The compared implementations: raFLoRA's entry point, the published baselines, and a hardware lower bound."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.common.cohorts import GLOBAL_RANK, Cohort
from benchmarks.common.turns import Turn
from raflora.common.lora.adapter import Adapter, Array, Factors
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters

_SGEMM_SIDE = 2048
_READ_NUMBERS = 1 << 24
_MODULE = "layer"


def raflora(cohort: Cohort, method: str = "raflora") -> Factors:
    """Aggregate as the simulation and the coordinator do, including validation and the report."""
    updates = [
        EffectiveUpdate(f"client-{k:05}", Adapter({_MODULE: update}, {}), num_examples)
        for k, (update, num_examples) in enumerate(zip(cohort.updates, cohort.num_examples, strict=True))
    ]
    previous = Adapter({_MODULE: cohort.previous}, {})
    return aggregate_adapters(previous, updates, MethodOptions(method)).adapter.modules[_MODULE]


def dense_product(cohort: Cohort, dtype: type[np.floating[Any]] = np.float32) -> NDArray[Any]:
    """Compute the first half of FlexLoRA as its authors do: the dense m x n sum of all clients' products."""
    total = sum(cohort.num_examples)
    W = np.zeros((cohort.previous.lora_B.shape[0], cohort.previous.lora_A.shape[1]), dtype)
    for update, n in zip(cohort.updates, cohort.num_examples, strict=True):
        W += dtype(n / total) * (update.lora_B.astype(dtype) @ update.lora_A.astype(dtype))
    return W


def full_svd(W: NDArray[Any]) -> Factors:
    """Compute the second half of FlexLoRA: a full SVD, truncated afterward."""
    U, S, Vt = np.linalg.svd(W, full_matrices=False)
    return Factors(Vt[:GLOBAL_RANK], U[:, :GLOBAL_RANK] * S[:GLOBAL_RANK])


def stacked_qr(cohort: Cohort) -> Factors:
    """Aggregate like NVIDIA FLARE's HLoRA example: QR of both stacks and an SVD of the small product, in float32."""
    total = sum(cohort.num_examples)
    weighted = [np.float32(n / total) * u.lora_B for u, n in zip(cohort.updates, cohort.num_examples, strict=True)]
    left, left_core = np.linalg.qr(np.hstack(weighted))
    right, right_core = np.linalg.qr(np.vstack([update.lora_A for update in cohort.updates]).T)
    U, S, Vt = np.linalg.svd(left_core @ right_core.T, full_matrices=False)
    return Factors(Vt[:GLOBAL_RANK] @ right.T, left @ (U[:, :GLOBAL_RANK] * S[:GLOBAL_RANK]))


def padded_mean(cohort: Cohort) -> Factors:
    """Aggregate like FedIT: average each zero-padded factor separately, which is not the average of the products."""
    total = sum(cohort.num_examples)
    lora_A = np.zeros_like(cohort.previous.lora_A)
    lora_B = np.zeros_like(cohort.previous.lora_B)
    for update, n in zip(cohort.updates, cohort.num_examples, strict=True):
        lora_A[: update.rank] += np.float32(n / total) * update.lora_A
        lora_B[:, : update.rank] += np.float32(n / total) * update.lora_B
    return Factors(lora_A, lora_B)


class MachineSpeed:
    """Probes for this machine's peak multiplication and memory speed, with preallocated arrays."""

    def __init__(self) -> None:
        rng = np.random.default_rng(0)
        self._square = rng.standard_normal((_SGEMM_SIDE, _SGEMM_SIDE), dtype=np.float32)
        self._numbers = rng.standard_normal(_READ_NUMBERS, dtype=np.float32)

    def multiply(self) -> Array:
        """Run one large sgemm."""
        return self._square @ self._square

    def read(self) -> float:
        """Read 64 MB once."""
        return float(np.dot(self._numbers, self._numbers))

    def floor_seconds(self, cohort: Cohort, multiply: Turn, read: Turn) -> float:
        """Return a lower bound on the CPU time for one module, from this repetition's probes.

        The bound is one read of every value and two multiplications by a block of the rank, or one Gram matrix
        if there are few directions.
        """
        numbers = sum(cohort.previous.lora_B.shape[:1] + cohort.previous.lora_A.shape[1:]) * cohort.directions
        rate = 2.0 * _SGEMM_SIDE**3 / multiply.cpu_seconds
        products = numbers * min(cohort.directions, 4 * GLOBAL_RANK) / rate
        return max(numbers * read.cpu_seconds / _READ_NUMBERS, products)
