"""The starting point for local fine-tuning: a combination of the local-only and the global adapter. No I/O."""

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Adapter, Factors

# The weight of each update. At full weight their sum overshoots, because both have learned much the same things.
_SHARE = 0.7


def from_both(alone: Adapter, together: Adapter) -> Adapter:
    """Return the best same-rank approximation of the weighted sum of two adapters with equal rank and scaling.

    This needs no training steps, and a site with non-IID data does not have to relearn what its own adapter knows.
    """
    modules = {name: _nearest(alone.modules[name], factors) for name, factors in together.modules.items()}
    # Heads and core matrices are full tensors, so they are averaged.
    tensors = {name: (alone.tensors[name] + tensor) / np.float32(2) for name, tensor in together.tensors.items()}
    return Adapter(modules, tensors)


def _nearest(one: Factors, other: Factors) -> Factors:
    """Return the truncated SVD of the weighted sum of two products, without materializing the sum."""
    left, left_part = np.linalg.qr(np.concatenate([one.lora_B, other.lora_B], axis=1).astype(np.float64))
    right, right_part = np.linalg.qr(np.concatenate([one.lora_A, other.lora_A]).T.astype(np.float64))
    u, singular_values, vh = np.linalg.svd(_SHARE * left_part @ right_part.T)
    rank = one.lora_A.shape[0]
    roots = np.sqrt(singular_values[:rank])
    lora_A = roots[:, None] * (vh[:rank] @ right.T)
    lora_B = left @ u[:, :rank] * roots
    return Factors(_single(lora_A), _single(lora_B))


def _single(array: NDArray[np.float64]) -> NDArray[np.float32]:
    return np.ascontiguousarray(array, dtype=np.float32)
