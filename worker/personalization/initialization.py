"""Where the steps at home begin: between what a site has learnt alone and what the federation taught it. Pure."""

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Adapter, Factors

# Of each of the two: added whole they overshoot, for both have learnt the same things.
_SHARE = 0.7


def from_both(alone: Adapter, together: Adapter) -> Adapter:
    """An adapter of the same rank, nearest to the sum of both updates; both have the same rank and scaling.

    It costs no step, and a site whose data are unlike the others' need not learn again what it knows.
    """
    modules = {name: _nearest(alone.modules[name], factors) for name, factors in together.modules.items()}
    # Heads and cores: of such whole tensors the mean.
    tensors = {name: (alone.tensors[name] + tensor) / np.float32(2) for name, tensor in together.tensors.items()}
    return Adapter(modules, tensors)


def _nearest(one: Factors, other: Factors) -> Factors:
    """The first directions of the sum of two products, without ever making the sum."""
    left, left_part = np.linalg.qr(np.concatenate([one.lora_B, other.lora_B], axis=1).astype(np.float64))
    right, right_part = np.linalg.qr(np.concatenate([one.lora_A, other.lora_A]).T.astype(np.float64))
    toward, sizes, along = np.linalg.svd(_SHARE * left_part @ right_part.T)
    rank = one.lora_A.shape[0]
    roots = np.sqrt(sizes[:rank])
    lora_A, lora_B = roots[:, None] * (along[:rank] @ right.T), left @ toward[:, :rank] * roots
    return Factors(_single(lora_A), _single(lora_B))


def _single(array: NDArray[np.float64]) -> NDArray[np.float32]:
    return np.ascontiguousarray(array, dtype=np.float32)
