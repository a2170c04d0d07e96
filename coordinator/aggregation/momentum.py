"""Server momentum on the low-rank product (heavy ball, as in FedAvgM, arXiv 1909.06335).

With the round's aggregate P = B V^T and the last two global adapters W and W', the next global adapter is

    P + beta (W - W') V V^T

The previous change is projected onto the aggregate's row space, so the rank does not grow and no second truncation is
needed. Core matrices change nothing outside that space. Fully trained tensors get the same term without the projection.

In the `chat` recipe, the row space moves too, and the next global adapter is the truncated SVD of

    P + beta (P - W) + beta^2 (W - W')

This has the first step and the final speed of Nesterov's momentum, without a stored velocity. P is not truncated
first, so a round takes one SVD.

- It needs nothing from the sites, so it works after secure aggregation and costs no privacy budget.
- The only state is two published adapters. Server: O((m + n) r^2 + r^3) per layer, and no m x n matrix.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from raflora.common.lora.adapter import Adapter, Array, Factors
from raflora.common.lora.codec import StoredAdapter, module_in, only_module, tensor_in
from raflora.common.recipe.shared import server_momentum
from raflora.common.recipe.versions import FOURTH, Recipe
from raflora.coordinator.aggregation.low_rank import completed
from raflora.coordinator.aggregation.method import MergedModule
from raflora.coordinator.aggregation.stacking import canonical, decompose
from raflora.coordinator.aggregation.terms import Terms


@dataclass(frozen=True)
class Momentum:
    """A round's momentum coefficient, and the global adapter before the one that the round started from."""

    beta: float
    earlier: Adapter | StoredAdapter
    is_nesterov: bool = False

    def of_module(self, name: str) -> Momentum:
        """Return the part that one module needs, which is cheaper to send to another process."""
        return replace(self, earlier=only_module(self.earlier, name))

    def on_terms(self, terms: Terms, earlier: Factors) -> Terms:
        """Add Nesterov's momentum to an aggregate that is not yet truncated."""
        beta = self.beta
        moved = terms.times(1 + beta)
        parts = [*moved.parts, *Terms.of(earlier).times(-(beta**2)).parts]
        return replace(moved, previous=moved.previous + beta**2 - beta, parts=parts)

    def on_module(self, name: str, merged: MergedModule, previous: Factors) -> MergedModule:
        """Add the momentum term to a module's aggregate, whose lora_A must have orthonormal rows."""
        earlier = module_in(self.earlier, name)
        if self.is_nesterov:
            moved = canonical(decompose(previous, self.on_terms(Terms.of(merged.factors), earlier)))
            return replace(merged, factors=moved.factors, singular_values=moved.singular_values)
        rows = merged.factors.lora_A
        change = previous.lora_B @ (previous.lora_A @ rows.T) - earlier.lora_B @ (earlier.lora_A @ rows.T)
        columns = merged.factors.lora_B + self.beta * change.astype(np.float64)
        # Slices are prefixes, so the directions must be orthogonal and sorted by strength again.
        rotation = np.linalg.eigh(columns.T @ columns)[1][:, ::-1]
        basis = rotation.T @ rows.astype(np.float64)
        moved = canonical(completed(columns @ rotation, basis, basis, merged.energy_lost, merged.certificate))
        return replace(merged, factors=moved.factors, singular_values=moved.singular_values)

    def on_tensor(self, name: str, mean: Array, previous: Array) -> Array:
        """Add the momentum term to a fully trained tensor's aggregate."""
        earlier = tensor_in(self.earlier, name)
        return np.asarray(mean + np.float32(self.beta) * (previous - earlier), np.float32)


def coefficient_of(
    setting: float | Literal["auto"], num_examples: Sequence[int], recipe: Recipe = FOURTH, num_classes: int = 0
) -> float:
    """Return beta for a round whose updates have these weights."""
    return server_momentum(recipe, num_examples, num_classes) if setting == "auto" else setting
