"""Input moments, with which each input direction of a core matrix is averaged over the sites that have data in it.

With z the unit vector along a token's input to a core, a site's moments M are the sum of z z^T over the tokens of a
round, scaled to a mean eigenvalue of 1. With the sites' weights w, the core

    K = (sum w K_k M_k) (sum w M_k)^-1

is the one that best reproduces every site's outputs on that site's inputs (RegMean, arXiv 2212.09849). Both terms are
sums over sites, so they fit secure aggregation. A site without moments counts with the identity.

An update holds the lower triangle of a Cholesky factor of M, so that any values stand for a valid M.

The difference of two rounds' moments must not describe only a few records. The parts of an epoch, the cursor's blocks
and partial updates (common/recipe/) all keep that rule. Token layers have no moments, which would list their tokens.
"""

from collections.abc import Iterable
from functools import cache
from math import isqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Adapter, AdapterSpec, Array, TensorShape

type Matrix = NDArray[np.float64]

MOMENTS = ".moments"  # the name suffix of a module's moments
# These two define a secure sum's words, so no recipe can change them.
FLOOR = 0.1  # is added to every eigenvalue, so that a direction without data gets the plain mean
LARGEST = 16.0  # larger eigenvalues are cut, which leaves 16-bit words enough precision for the small ones
_JITTER = 1e-6  # a Cholesky factor needs positive eigenvalues


def name_of_moments(module: str) -> str:
    """Return the wire name of a module's moments."""
    return f"{module}{MOMENTS}"


def with_moments(spec: AdapterSpec, rank: int) -> AdapterSpec:
    """Return the spec of an update that also holds the moments of its cores, which have this rank."""
    shape = (rank * (rank + 1) // 2,)
    moments = (TensorShape(name_of_moments(module.name), shape) for module in spec.modules)
    return AdapterSpec(spec.modules, (*spec.tensors, *moments))


def split_moments(update: Adapter) -> tuple[Adapter, dict[str, Array]]:
    """Return an update without its moments, and these by wire name."""
    names = {name_of_moments(module) for module in update.modules} & update.tensors.keys()
    others = {name: tensor for name, tensor in update.tensors.items() if name not in names}
    return Adapter(update.modules, others), {name: update.tensors[name] for name in names}


def factor_of(products: Matrix) -> Array:
    """Return what an update holds for this sum of z z^T. Without a usable sum, that is the identity."""
    rank = len(products)
    trace = float(np.trace(products))
    if not (trace > 0 and np.isfinite(products).all()):
        return triangle_of(np.eye(rank)).astype(np.float32)
    values, vectors = np.linalg.eigh(products * (rank / trace))
    bounded = (vectors * np.clip(values, _JITTER, LARGEST - FLOOR)) @ vectors.T
    return triangle_of(np.linalg.cholesky(bounded)).astype(np.float32)


def has_data(factor: Array) -> bool:
    """Return whether an update's factor says anything about the inputs, which the identity does not."""
    return not np.array_equal(factor.reshape(-1), triangle_of(np.eye(isqrt(2 * factor.size))))


def weighting_of(factor: Array | None, rank: int) -> Matrix:
    """Return the matrix M by which a site's core is weighted, for the factor in its update or for none.

    Its trace is bounded, so a site that inflates its moments gains no more weight in total than it has without any.
    """
    if factor is None:
        return (1 + FLOOR) * np.eye(rank)
    lower = _lower_of(factor)
    moments = lower @ lower.T
    bounded: Matrix = moments * (rank / max(rank, float(np.trace(moments))))
    return bounded + FLOOR * np.eye(rank)


def merged_core(weighted_cores: Iterable[tuple[float, Array, Array | None]]) -> Array:
    """Merge the cores, given with their weight and their factor. One of them is in memory at a time."""
    products: Any = 0.0
    weightings: Any = 0.0
    for weight, core, factor in weighted_cores:
        weighting = weight * weighting_of(factor, len(core))
        products = products + core.astype(np.float64) @ weighting
        weightings = weightings + weighting
    return np.asarray(np.linalg.solve(weightings, products.T).T, np.float32)


def core_from_means(products: Matrix, triangle: Matrix) -> Matrix:
    """Return the merged core for the means of K M and of M's triangle, which come from a secure sum.

    Rounding or a broken site may have pushed an eigenvalue below the floor, where it would inflate the core.
    """
    values, vectors = np.linalg.eigh(_lower_of(triangle))
    core: Matrix = (products @ vectors / np.maximum(values, FLOOR)) @ vectors.T
    return core


def triangle_of(matrix: Matrix) -> Matrix:
    """Return the lower triangle of a square matrix, row by row."""
    return matrix[_is_lower(len(matrix))]


def _lower_of(triangle: NDArray[Any]) -> Matrix:
    rank = isqrt(2 * triangle.size)
    lower = np.zeros((rank, rank))
    lower[_is_lower(rank)] = triangle.reshape(-1)
    return lower


@cache
def _is_lower(rank: int) -> NDArray[np.bool_]:
    return np.tri(rank, dtype=np.bool_)
