"""Shared algebra of the methods that average products: stack the factors, then take one truncated SVD.

The product of the stacks [P | B_k] and [diag(v) V^T ; diag(v_k) A_k] is the weighted average of all clients'
lora_B @ lora_A, but it is never formed. A method only defines the weights: v_k for a client's directions and v for
those of P, the previous global adapter. Factors of different clients are never mixed.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import numpy as np

from raflora.common.lora.adapter import Array, Factors
from raflora.coordinator.aggregation.checks import check_finite, check_shapes, to_single
from raflora.coordinator.aggregation.low_rank import LowRank, Matrix, truncate_by_squares, truncate_product
from raflora.coordinator.aggregation.method import MergedModule
from raflora.coordinator.aggregation.small_stack import changes_of, factors_of
from raflora.coordinator.aggregation.svd.iterated import is_large, truncate_stack
from raflora.coordinator.aggregation.svd.stack import KEPT_BYTES, WeightedPart
from raflora.coordinator.aggregation.updates import InMemoryPart, Updates, parts_of

_HELD_TWICE_BYTES = 256 << 20  # the budget for a stacked copy of one module's factors that are already in memory


@dataclass(frozen=True)
class Weights:
    """The weights of the previous global adapter and of each client, per rank index."""

    previous: Matrix  # [global_rank]
    updates: Matrix  # [clients, global_rank], zero where a client does not own the index


# Arguments: the clients' ranks, their num_examples and the global rank.
WeightRule: TypeAlias = Callable[[Sequence[int], Sequence[int], int], Weights]


def shares_of(num_examples: Sequence[int]) -> Matrix:
    """Return each client's share of all examples, [clients]."""
    examples = np.asarray(num_examples, dtype=np.float64)
    shares: Matrix = examples / examples.sum()
    return shares


def owned(ranks: Sequence[int], values: Sequence[float] | Matrix, global_rank: int) -> Matrix:
    """Return a [clients, global_rank] matrix with each client's value at the indices below its rank, else zero."""
    owns = np.asarray(ranks)[:, None] > np.arange(global_rank)
    return np.where(owns, np.asarray(values, dtype=np.float64)[:, None], 0.0)


def combine(
    rule: WeightRule,
    previous: Factors,
    updates: Sequence[Factors],
    num_examples: Sequence[int],
    core_change: Array | None = None,
) -> MergedModule:
    """Combine one module's factors into the next global factors of the same rank.

    `core_change` [out_features, rank] is what the clients' mean core matrix adds to the previous lora_B (see
    raflora.common.lora.core_matrix). The rows of the previous lora_A must be orthonormal, as they are in every global
    adapter of these methods.

    Raises InvalidRequest, WrongRank or AdapterMismatch if the factors are incompatible, or NotFinite if the result
    overflows float32.
    """
    return canonical(truncated_stack(rule, previous, updates, num_examples, core_change))


def truncated_stack(
    rule: WeightRule,
    previous: Factors,
    updates: Sequence[Factors],
    num_examples: Sequence[int],
    core_change: Array | None = None,
) -> LowRank:
    """Return the truncated SVD of the weighted average in float64. Raises the same errors as `combine`.

    A small stack is decomposed directly, and a large one iteratively (svd/iterated.py).
    """
    check_shapes(previous, updates, num_examples)
    parts = parts_of(updates)
    weights = rule([part.rank for part in parts], num_examples, previous.rank)
    entries = [WeightedPart(part, share[: part.rank]) for part, share in zip(parts, weights.updates, strict=True)]
    reserve = previous.lora_A.astype(np.float64)
    check = partial(check_finite, updates)
    iterates = is_large(sum(part.rank for part in parts), parts[0].shape, previous.rank)
    keeps_previous = bool(weights.previous.any())
    if core_change is not None or (iterates and keeps_previous):
        entries.insert(0, _kept(previous, weights.previous, core_change))
    if iterates:
        kept_bytes = KEPT_BYTES if isinstance(updates, Updates) else _HELD_TWICE_BYTES
        return truncate_stack(entries, reserve, kept_bytes=kept_bytes, check=check)
    as_changes = keeps_previous and core_change is None
    product = changes_of(entries, previous, weights.previous) if as_changes else factors_of(entries)
    if not (np.isfinite(np.vdot(product.left, product.left)) and np.isfinite(np.vdot(product.right, product.right))):
        check()
    if core_change is not None and (found := truncate_by_squares(product.left, product.right, reserve)):
        return found
    return truncate_product(product.left, product.right, reserve, product.middle)


def _kept(previous: Factors, weights: Matrix, core_change: Array | None) -> WeightedPart:
    """Return the previous global adapter's stack entry. Adding `core_change` to it saves stacked directions."""
    if core_change is None:
        return WeightedPart(InMemoryPart(previous), weights)
    moved = Factors(previous.lora_A, to_single(previous.lora_B * weights + core_change))
    return WeightedPart(InMemoryPart(moved), np.ones(previous.rank))


def canonical(result: LowRank) -> MergedModule:
    """Convert to the stored form: lora_B = U S and lora_A = V^T, orthonormal even for zero singular values."""
    factors = Factors(to_single(result.right), to_single(result.left))
    singular_values = np.sqrt(np.einsum("ij,ij->j", factors.lora_B, factors.lora_B, dtype=np.float64))
    return MergedModule(factors, singular_values, result.energy_lost, certificate=result.certificate)


def stacked_average(updates: Sequence[Factors], num_examples: Sequence[int]) -> tuple[Matrix, Matrix]:
    """Return the untruncated average of the products as (left [m, R], right [R, n]), with R the sum of the ranks."""
    shares = shares_of(num_examples)
    left = [update.lora_B * share for update, share in zip(updates, shares, strict=True)]
    return np.hstack(left), np.vstack([update.lora_A.astype(np.float64) for update in updates])
