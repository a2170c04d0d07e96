"""The sum from which fine-tuning starts, and the directions of an export and their order. No I/O."""

import numpy as np

from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.core_matrix import with_remainder
from raflora.common.lora.remainder import Remainder
from raflora.common.system.threads import single_threaded_blas

# The weight of each update. At full weight their sum overshoots, because both have learned much the same things.
_SHARE = 0.7


def from_both(alone: Adapter, together: Adapter) -> Adapter:
    """Return the best same-rank approximation of the weighted sum of two adapters with equal rank and scaling.

    This needs no training steps, and a site with non-IID data does not have to relearn what its own adapter knows.
    """
    modules = {
        name: _truncated(with_remainder(alone.modules[name], factors), factors.rank, _SHARE)
        for name, factors in together.modules.items()
    }
    # Heads and core matrices are full tensors, so they are averaged.
    tensors = {name: (alone.tensors[name] + tensor) / np.float32(2) for name, tensor in together.tensors.items()}
    return Adapter(modules, tensors)


def strongest_first(adapter: Adapter) -> Adapter:
    """Return the same function with orthogonal directions in falling strength, so that it can be truncated."""
    modules = {}
    for name, factors in adapter.modules.items():
        found = _truncated(factors, factors.rank, 1.0)
        missing = factors.rank - found.rank  # a narrow layer has fewer directions
        modules[name] = Factors(
            np.pad(found.lora_A, ((0, missing), (0, 0))), np.pad(found.lora_B, ((0, 0), (0, missing)))
        )
    return Adapter(modules, adapter.tensors)


def with_frozen_directions(adapter: Adapter, remainder: Remainder, *, scaling: float) -> Adapter:
    """Append the frozen remainder to the adapter, dividing it by `scaling` because PEFT scales all directions."""
    if not remainder:
        return adapter
    modules = {
        name: Factors(
            np.concatenate([own.lora_A, remainder[name].lora_A]),
            np.concatenate([own.lora_B, remainder[name].lora_B / np.float32(scaling)], axis=1),
        )
        for name, own in adapter.modules.items()
    }
    return Adapter(modules, adapter.tensors)


@single_threaded_blas()  # on these narrow matrices, further threads mostly spin
def _truncated(factors: Factors, rank: int, weight: float) -> Factors:
    """Return the truncated SVD of the weighted product, without materializing it."""
    left, left_part = np.linalg.qr(factors.lora_B.astype(np.float64))
    right, right_part = np.linalg.qr(factors.lora_A.T.astype(np.float64))
    u, singular_values, vh = np.linalg.svd(weight * left_part @ right_part.T, full_matrices=False)
    roots = np.sqrt(singular_values[:rank])
    lora_A = roots[:, None] * (vh[:rank] @ right.T)
    lora_B = left @ u[:, :rank] * roots
    return Factors(np.ascontiguousarray(lora_A, np.float32), np.ascontiguousarray(lora_B, np.float32))
