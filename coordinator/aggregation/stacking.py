"""Shared algebra of the methods that average products: stack the factors, then take one truncated SVD.

The product of the stacks [P | B_k] and [diag(v) V^T ; diag(v_k) A_k] is the weighted average of all clients'
lora_B @ lora_A, but it is never formed. A method only defines the weights: v_k for a client's directions and v for
those of P, the previous global adapter. Factors of different clients are never mixed.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_finite, check_shapes, to_single
from raflora.coordinator.aggregation.low_rank import LowRank, Matrix, truncate_by_squares, truncate_product
from raflora.coordinator.aggregation.method import MergedModule, Method
from raflora.coordinator.aggregation.small_stack import changes_of, factors_of
from raflora.coordinator.aggregation.stored import StoredPart, parts_of
from raflora.coordinator.aggregation.svd.gram import truncate_in_float32
from raflora.coordinator.aggregation.svd.iterated import is_large, truncate_stack
from raflora.coordinator.aggregation.svd.stack import KEPT_BYTES, WeightedPart
from raflora.coordinator.aggregation.terms import ModuleRound, Rule, Terms
from raflora.coordinator.aggregation.updates import InMemoryPart

_HELD_TWICE_BYTES = 256 << 20  # for a stacked copy of one module's factors that are in memory or slow to decode


@dataclass(frozen=True)
class Weights:
    """The weights of the previous global adapter and of each client, per rank index."""

    previous: Matrix  # [global_rank]
    updates: Matrix  # [clients, global_rank], zero where a client does not own the index


# Arguments: the clients' ranks, their num_examples and the global rank.
type WeightRule = Callable[[Sequence[int], Sequence[int], int], Weights]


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
    rule: WeightRule, previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]
) -> MergedModule:
    """Combine one module's factors into the next global factors of the same rank.

    The rows of the previous lora_A must be orthonormal, as they are in every global adapter of these methods.

    Raises InvalidRequest, WrongRank or AdapterMismatch if the factors are incompatible, or NotFinite if the result
    overflows float32.
    """
    return canonical(truncated_stack(rule, previous, updates, num_examples))


def truncated_stack(
    rule: WeightRule, previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]
) -> LowRank:
    """Return the truncated SVD of the weighted average. Raises the same errors as `combine`."""
    return _decompose_by(partial(weighted_products, rule), previous, updates, num_examples)


def weighted_products(rule: WeightRule, module: ModuleRound) -> Terms:
    """Return the weighted average of the clients' products and the previous global adapter."""
    weights = rule(module.ranks, module.num_examples, module.started.rank)
    pairs = zip(parts_of(module.updates), weights.updates, strict=True)
    return Terms(weights.previous, [WeightedPart(part, share[: part.rank]) for part, share in pairs])


def method_of(name: str, rule: Rule, *, reads_only_sums: bool = False) -> Method:
    """Return the method of a rule that preserves what no site has changed. It supports cores and server momentum."""
    merge = partial(_merge_by, rule)
    return Method(name, merge, averages_changes=True, rule=rule, reads_only_sums=reads_only_sums)


def decompose(previous: Factors, terms: Terms, updates: Sequence[Factors] = ()) -> LowRank:
    """Return the truncated SVD of a sum. Raises NotFinite if one of the `updates` behind it is not finite.

    A small stack is decomposed directly, and a large one iteratively (svd/iterated.py).
    """
    entries = list(terms.parts)
    first = entries[0].part
    check = partial(check_finite, updates)
    has_core = terms.core_change is not None
    of_sites = sum(len(entry) for entry in entries[: len(updates)])  # without the term of the momentum
    iterates = is_large(of_sites, first.shape, previous.rank)
    keeps_previous = bool(terms.previous.any())
    if has_core or (iterates and keeps_previous):
        entries.insert(0, _kept(previous, terms.previous, terms.core_change))
    if has_core and not iterates and sum(map(len, entries)) <= min(first.shape):
        single = factors_of(entries, np.float32)
        if found := truncate_in_float32(single.left, single.right, previous.lora_A):
            return found
    reserve = previous.lora_A.astype(np.float64)
    if iterates:
        kept_bytes = KEPT_BYTES if isinstance(first, StoredPart) else _HELD_TWICE_BYTES
        return truncate_stack(entries, reserve, kept_bytes=kept_bytes, check=check)
    product = changes_of(entries, previous, terms.previous) if keeps_previous and not has_core else factors_of(entries)
    if not (np.isfinite(np.vdot(product.left, product.left)) and np.isfinite(np.vdot(product.right, product.right))):
        check()
    if has_core and (found := truncate_by_squares(product.left, product.right, reserve)):
        return found
    return truncate_product(product.left, product.right, reserve, product.middle)


def _merge_by(rule: Rule, previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> MergedModule:
    return canonical(_decompose_by(rule, previous, updates, num_examples))


def _decompose_by(rule: Rule, previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> LowRank:
    check_shapes(previous, updates, num_examples)
    return decompose(previous, rule(ModuleRound.of(previous, updates, num_examples)), updates)


def _kept(previous: Factors, weights: Matrix, core_change: Factors | None) -> WeightedPart:
    """Return the previous global adapter's stack entry. Adding `core_change` to it saves stacked directions."""
    if core_change is None:
        return WeightedPart(InMemoryPart(previous), weights)
    weights = weights.astype(np.float32)
    if core_change.lora_B is previous.lora_B:
        lora_B = previous.lora_B @ (np.diag(weights) + core_change.lora_A)
    else:
        lora_B = previous.lora_B * weights + core_change.lora_B @ core_change.lora_A
    return WeightedPart(InMemoryPart(Factors(previous.lora_A, to_single(lora_B))), np.ones(previous.rank))


def canonical(result: LowRank) -> MergedModule:
    """Convert to the stored form: lora_B = U S and lora_A = V^T, orthonormal even for zero singular values."""
    factors = Factors(to_single(result.right), to_single(result.left))
    squares = np.einsum("ij,ij->j", factors.lora_B, factors.lora_B, dtype=result.left.dtype)
    singular_values = np.sqrt(squares, dtype=np.float64)
    return MergedModule(factors, singular_values, result.energy_lost, certificate=result.certificate)


def stacked_average(updates: Sequence[Factors], num_examples: Sequence[int]) -> tuple[Matrix, Matrix]:
    """Return the untruncated average of the products as (left [m, R], right [R, n]), with R the sum of the ranks."""
    shares = shares_of(num_examples)
    left = [update.lora_B * share for update, share in zip(updates, shares, strict=True)]
    return np.hstack(left), np.vstack([update.lora_A.astype(np.float64) for update in updates])
