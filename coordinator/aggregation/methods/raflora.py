"""raFLoRA (arXiv 2602.13486): the average of products, taken for each rank index over the clients that own it.

W = sum over the indices i of P_i + lam_i (M_i - P_i), truncated SVD to the global rank. P_i is the previous global
adapter's direction, M_i = sum_k n_k / N_i s_k B_k[:, i] A_k[i] over the owners (the clients of rank > i), and N_i is
their number of examples. An index with no owner in the round keeps P_i. The paper uses lam = 1. Shrinkage (lam < 1) is
our extension:

    weight-floor       min(1, q_i / tau)       tau = 0: 1. No client moves an index by more than n_k / (tau N)
    sqrt-share         sqrt(q_i)
    share              q_i                     FedAvg of the changes; invariant to rotations of the factors
    effective-owners   n_eff / (n_eff + kappa)

with q_i = N_i / N and n_eff = N_i^2 / sum of the owners' n_k^2.

- Download and upload, per client and layer: (m + n) r_k. Server: O((m + n) R r) for R = sum r_k stacked directions, in
  a few passes over the factors. Small stacks are fully orthonormalized and decomposed in O((m + n) R^2 + R^3).
- Known weakness: an index with a single noisy owner takes on all of its noise, and a high constant learning rate
  diverges earlier than with FlexLoRA. Shrinkage addresses both. With equal ranks, raFLoRA equals FlexLoRA.
- The paper's code was not available. A public reimplementation omits the scaling and zeroes indices without an owner.
  docs/reference/aggregation.md explains what we do instead and why.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np

from raflora.common.errors import ConfigError
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.method import Method, MethodFactory, MethodOptions, Shrinkage
from raflora.coordinator.aggregation.stacking import WeightRule, Weights, method_of, owned, weighted_products


def raflora_weights(
    ranks: Sequence[int],
    num_examples: Sequence[int],
    global_rank: int,
    *,
    shrinkage: Shrinkage = "weight-floor",
    weight_floor: float = 0.0,
    kappa: float = 1.0,
) -> Weights:
    """Return weights that average each rank index over its owners. The previous global adapter gets the rest.

    Client k has the weight lam_i n_k / N_i. An index without an owner keeps its previous direction.
    """
    examples = owned(ranks, num_examples, global_rank)
    # Weights are taken per rank index: a client of rank 4 says nothing about index 5, so it must not
    # dilute it (this is what stops rank collapse).
    owners_total = examples.sum(axis=0)
    total = float(sum(num_examples))
    # Apply lam_i by dividing by N_i / lam_i, so that the divisor is exactly N_i when lam_i is 1.
    divisor: Matrix
    match shrinkage:
        case "weight-floor":
            divisor = np.maximum(owners_total, weight_floor * total)
        case "sqrt-share":
            divisor = np.sqrt(owners_total * total)
        case "share":
            divisor = np.full(global_rank, total)
        case "effective-owners":
            # N_i (1 + kappa / n_eff), with n_eff = N_i^2 / sum n_k^2.
            squares = (examples**2).sum(axis=0)
            inverse = np.divide(squares, owners_total, out=np.zeros(global_rank), where=owners_total > 0.0)
            divisor = owners_total + kappa * inverse
    share = np.divide(examples, divisor, out=np.zeros_like(examples), where=examples > 0.0)
    # Where the owners have all the weight, make P's weight exactly zero, so that the stack can omit P.
    decided = (owners_total > 0.0) & (divisor == owners_total)
    return Weights(np.where(decided, 0.0, 1.0 - share.sum(axis=0)), share)


def weight_rule(options: MethodOptions) -> WeightRule:
    """Bind the settings to `raflora_weights`. Raises ConfigError for a setting of a different shrinkage rule."""
    default = MethodOptions(options.name)
    if options.shrinkage != "weight-floor" and options.weight_floor != default.weight_floor:
        raise ConfigError(f"weight_floor {options.weight_floor}: belongs to shrinkage 'weight-floor'; leave it out")
    if options.shrinkage != "effective-owners" and options.kappa != default.kappa:
        raise ConfigError(f"kappa {options.kappa}: belongs to shrinkage 'effective-owners'; leave it out")
    return partial(raflora_weights, shrinkage=options.shrinkage, weight_floor=options.weight_floor, kappa=options.kappa)


def _make(options: MethodOptions) -> Method:
    return method_of(options.name, partial(weighted_products, weight_rule(options)))


RAFLORA = MethodFactory("raflora", _make, ("shrinkage", "weight_floor", "kappa"))
