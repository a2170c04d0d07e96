"""Basis sketches, from which a federation estimates the directions of its initial adapter.

A core matrix learns only between its bases. Good bases are the leading eigenvectors of the second moments of a layer's
inputs and of its output gradients, but each of these is a width x width matrix. A site therefore sends only their
products with some fixed directions, as in a randomized range finder (Halko et al., arXiv 0909.4061).

A sketch has the form of LoRA factors: lora_A holds the products for the inputs, and lora_B those for the gradients.
Its rank grows with the site's, and each rank index is averaged over the sites that send it, as in raFLoRA.
It is zero for token layers, whose tokens it would list.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import AdapterSpec, Array, Factors, ModuleShape
from raflora.common.lora.codec import Layout, WireDtype
from raflora.common.lora.core_matrix import MIN_STRENGTH, directions
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster

SKETCH_LIMIT = 1.0  # the largest magnitude in each direction of a sketch
_RANK_FACTOR = 8  # a sketch costs a site as much as the slices of this many rounds,
_SMALL_RANK = 4  # and half as much up to this rank, whose upload the cores and their moments already enlarge the most
_HOST_BYTES = 8  # per value: the sum and the fixed directions in float32, and later the result and its encoding
_NEGLIGIBLE = 1e-6  # a singular value below this share of the largest has no reliable direction


def sketch_rank(rank: int, global_rank: int) -> int:
    """Return the number of directions in the sketch of a site with this LoRA rank."""
    factor = _RANK_FACTOR if rank > _SMALL_RANK else _RANK_FACTOR // 2
    return min(factor * rank, global_rank)


def sketch_layout(spec: AdapterSpec, rank: int, global_rank: int, dtype: WireDtype) -> Layout:
    """Return the file layout of the sketch of a site with this LoRA rank."""
    return Layout(AdapterSpec(spec.modules), sketch_rank(rank, global_rank), dtype)


def sketch_host_bytes(per_rank: int, rank: int, global_rank: int) -> int:
    """Estimate the host memory in which a process computes a sketch, for so many LoRA parameters per rank."""
    return _HOST_BYTES * per_rank * sketch_rank(rank, global_rank)


def bounded(sketch: Factors) -> Factors:
    """Scale each direction to a largest magnitude of `SKETCH_LIMIT`, so that no site outweighs the others."""

    def scaled(matrix: Array, axis: int) -> Array:
        largest = np.abs(matrix).max(axis=axis, keepdims=True)
        return np.asarray(SKETCH_LIMIT * matrix / np.where(largest > 0, largest, 1), np.float32)

    return Factors(scaled(sketch.lora_A, axis=1), scaled(sketch.lora_B, axis=0))


def initial_factors(module: ModuleShape, mean: Factors) -> Factors:
    """Return a module's initial factors for the mean sketch. Directions that nobody sent are zero in it.

    Their product is too small to change the model, and the directions with the most variance come first.
    """
    fixed = directions(module, mean.rank)
    lora_A = _completed_basis(mean.lora_A.T, fixed.lora_A.T).T
    lora_B = MIN_STRENGTH * _completed_basis(mean.lora_B, fixed.lora_B)
    return Factors(lora_A.astype(np.float32), lora_B.astype(np.float32))


def sketch_roster(attempt: Attempt, members: Sequence[Member], global_rank: int, min_organisations: int) -> Roster:
    """Return the roster of an exchange of basis sketches, which are summed like the changes of LoRA factors."""
    sketching = (replace(member, rank=sketch_rank(member.rank, global_rank), scaling=1.0) for member in members)
    return Roster(attempt, tuple(sketching), SKETCH_LIMIT, min_organisations)


def _completed_basis(columns: Array, fallback: Array) -> NDArray[np.float64]:
    """Return orthonormal columns that span these, followed by as many of `fallback` as are missing."""
    vectors, values, _ = np.linalg.svd(columns.astype(np.float64), full_matrices=False)
    found = int(np.count_nonzero(values > _NEGLIGIBLE * values[0]))
    basis: NDArray[np.float64] = np.linalg.qr(np.hstack([vectors[:, :found], fallback[:, found:]]))[0]
    return basis
