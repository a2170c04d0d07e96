"""Transposition of a factor in blocks, which stay in the CPU cache."""

import numpy as np

from raflora.common.lora.adapter import Array

_BLOCK = 128  # rows of a tall matrix


def contiguous(matrix: Array) -> Array:
    """Return a matrix in row-major order. For the transpose of a tall one, this is faster than NumPy's copy."""
    if matrix.flags.c_contiguous or len(matrix) >= matrix.shape[1] or matrix.shape[1] % _BLOCK:
        return np.ascontiguousarray(matrix)
    blocks = np.ascontiguousarray(matrix.reshape(len(matrix), -1, _BLOCK).swapaxes(0, 1))
    return np.ascontiguousarray(blocks.swapaxes(0, 1)).reshape(matrix.shape)
