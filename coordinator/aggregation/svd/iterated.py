"""The truncated SVD of a large stack, by iteration on the raw factors with a fallback to the dense product."""

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from raflora.coordinator.aggregation.certificate import MergeCertificate
from raflora.coordinator.aggregation.low_rank import LowRank, Matrix, captured_share, completed, truncate_product
from raflora.coordinator.aggregation.svd.stack import Stack, WeightedPart
from raflora.coordinator.aggregation.svd.subspace import PROBES, leading_triplets

_MIN_RATIO = 4.0  # stacked directions over the rank; below this, decomposing the full stack is faster
_MIN_DIRECTIONS = 150  # below this many directions, decomposing the full stack is faster at any rank
_MIN_SIDE_RANKS = 5  # the layer's smaller dimension in multiples of the rank, excluding probes; the bases need room


def is_large(directions: int, shape: tuple[int, int], rank: int) -> bool:
    """Return whether iteration is worthwhile for this many stacked directions in a layer of this shape."""
    return directions > max(_MIN_RATIO * rank, _MIN_DIRECTIONS) and min(shape) >= _MIN_SIDE_RANKS * rank + PROBES


def truncate_stack(
    entries: Sequence[WeightedPart], reserve: Matrix, *, kept_bytes: int, check: Callable[[], None]
) -> LowRank:
    """Return the best rank-len(reserve) approximation of the weighted sum of the entries' products.

    `reserve` is as in `truncate_product`. `check` scans all values and raises NotFinite if one is not finite. It is
    called only if the iteration cannot produce a finite, converged result.
    """
    rank = len(reserve)
    stack = Stack(entries, rank, kept_bytes=kept_bytes)
    if np.isfinite(stack.noise):
        found = leading_triplets(stack, stack.mean_rows.T, rank, noise=stack.noise, rng=_generator(entries))
        if found.is_converged and np.isfinite(found.left).all():
            captured = captured_share(float(np.sum(found.values**2)), found.energy_lost)
            certificate = MergeCertificate("iteration", found.half_passes, found.residual, captured)
            return completed(found.left * found.values, found.right.T, reserve, found.energy_lost, certificate)
    check()
    return _by_product(stack, reserve)


def _by_product(stack: Stack, reserve: Matrix) -> LowRank:
    """Decompose the dense product if float32 overflows or the iteration does not converge. Slow, but bounded memory."""
    result = truncate_product(stack.dense(), np.eye(stack.shape[1]), reserve)
    return replace(result, certificate=MergeCertificate("dense", captured=result.certificate.captured))


def _generator(entries: Sequence[WeightedPart]) -> np.random.Generator:
    # The seed depends only on the input, so the probes are the same in every process and after every restart.
    shapes = [(*entry.part.shape, entry.part.rank) for entry in entries]
    digest = hashlib.sha256(repr(shapes).encode()).digest()
    return np.random.Generator(np.random.PCG64(int.from_bytes(digest[:16], "big")))
