"""What a merge rule gets and returns for one module. A rule is a pure function from `ModuleRound` to `Terms`.

A rule decomposes nothing: merge.py adds the core matrix and the momentum to its terms, and takes one SVD of them all.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np

from raflora.common.lora.adapter import Array, Factors
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.stored import parts_of
from raflora.coordinator.aggregation.svd.stack import WeightedPart
from raflora.coordinator.aggregation.updates import InMemoryPart


@dataclass(frozen=True)
class ModuleRound:
    """One module in one round."""

    started: Factors  # the global factors, as the sites received them
    ranks: Sequence[int]
    num_examples: Sequence[int]
    updates: Sequence[Factors] = ()  # clipped, and read on demand; empty under secure aggregation
    read_mean: Callable[[], Factors] | None = None  # `mean_change` from sums, without the single updates
    core: Array | None = None  # the sites' merged core matrix, if they trained one with their slices

    def mean_change(self) -> Factors:
        """Return each rank index's change, averaged over its owners by their examples. Zero if it has none."""
        if self.read_mean is not None:
            return self.read_mean()
        started = self.started
        lora_A = np.zeros(started.lora_A.shape)
        lora_B = np.zeros(started.lora_B.shape)
        totals = np.zeros(started.rank)
        for update, weight in zip(self.updates, self.num_examples, strict=True):
            rank = update.rank
            lora_A[:rank] += weight * (update.lora_A.astype(np.float64) - started.lora_A[:rank])
            lora_B[:, :rank] += weight * (update.lora_B.astype(np.float64) - started.lora_B[:, :rank])
            totals[:rank] += weight
        totals = np.maximum(totals, 1)
        return Factors((lora_A / totals[:, None]).astype(np.float32), (lora_B / totals).astype(np.float32))

    @classmethod
    def of(cls, started: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> ModuleRound:
        """Describe a round whose updates can be read."""
        return cls(started, [part.rank for part in parts_of(updates)], num_examples, updates)


@dataclass(frozen=True)
class Terms:
    """A module's aggregate as a sum of low-rank products.

    With the previous global factors B and A, the sum is (B diag(previous) + core_change) A + sum_k B_k diag(v_k) A_k.
    """

    previous: Matrix  # [global_rank]
    parts: Sequence[WeightedPart]
    core_change: Factors | None = None  # their product is [out_features, global_rank]

    @classmethod
    def of(cls, factors: Factors) -> Terms:
        """Return the product of these factors, which have the global rank, as the whole aggregate."""
        return cls(np.zeros(factors.rank), [WeightedPart(InMemoryPart(factors), np.ones(factors.rank))])

    def times(self, factor: float) -> Terms:
        """Return a multiple of the sum."""
        parts = [replace(each, weights=factor * each.weights) for each in self.parts]
        core = self.core_change
        core_change = core and Factors(np.float32(factor) * core.lora_A, core.lora_B)
        return Terms(factor * self.previous, parts, core_change)


type Rule = Callable[[ModuleRound], Terms]
