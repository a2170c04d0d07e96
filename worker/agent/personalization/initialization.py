"""The directions of an export and their order. No I/O."""

import numpy as np

from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.remainder import Remainder
from raflora.common.system.threads import single_threaded_blas


def strongest_first(adapter: Adapter) -> Adapter:
    """Return the same function with orthogonal directions in falling strength, so that it can be truncated."""
    modules = {}
    for name, factors in adapter.modules.items():
        found = _by_strength(factors)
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
def _by_strength(factors: Factors) -> Factors:
    """Return the SVD of the product, without materializing it."""
    left, left_part = np.linalg.qr(factors.lora_B.astype(np.float64))
    right, right_part = np.linalg.qr(factors.lora_A.T.astype(np.float64))
    u, singular_values, vh = np.linalg.svd(left_part @ right_part.T, full_matrices=False)
    roots = np.sqrt(singular_values)
    lora_A = roots[:, None] * (vh @ right.T)
    lora_B = left @ u * roots
    return Factors(np.ascontiguousarray(lora_A, np.float32), np.ascontiguousarray(lora_B, np.float32))
