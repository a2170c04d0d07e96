"""FLoRIST (arXiv 2506.09199): FlexLoRA's average, truncated to the few directions that hold most of its energy.

W = sum_k n_k / N s_k B_k A_k, by the SVD of the stack. The shared rank p is the smallest with
sum_{i < p} S_i^2 >= energy_threshold * sum of all S_i^2, and at most the global rank. Directions beyond p are zero but
keep trainable lora_A rows. With energy_threshold 1 this is FlexLoRA.

- Download, per client and layer: (m + n) p (here (m + n) r_k, with p nonzero directions). Upload: (m + n) r_k. Server:
  as for FlexLoRA. For a large stack, the energy beyond the global rank is estimated to within a few percent, so p can
  be off by one or a few.
- Known weakness: FlexLoRA's rank collapse, which the threshold accelerates. No single threshold suits every model.
- Only the paper's abstract was available. There, all clients train at the shared rank p, which may be too large for a
  small client. Here a client keeps its rank and receives the first r_k directions, as with every method.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.low_rank import LowRank
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory, MethodOptions
from raflora.coordinator.aggregation.methods.flexlora import flexlora_weights
from raflora.coordinator.aggregation.stacking import canonical, truncated_stack


def merge(
    previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int], *, energy_threshold: float
) -> MergedModule:
    """Aggregate one module with FLoRIST."""
    return canonical(_cut(truncated_stack(flexlora_weights, previous, updates, num_examples), energy_threshold))


def _cut(result: LowRank, energy_threshold: float) -> LowRank:
    energies = np.sum(result.left**2, axis=0)
    # beyond[p] is the energy lost at rank p. Summing from the end keeps tiny values, which count at threshold 1.
    beyond = result.energy_lost + np.append(np.cumsum(energies[::-1])[::-1], 0.0)
    enough = beyond <= (1.0 - energy_threshold) * beyond[0]
    rank = int(np.argmax(enough)) if enough.any() else len(energies)
    left = result.left.copy()
    left[:, rank:] = 0.0
    return replace(result, left=left, energy_lost=float(beyond[rank]))


def _make(options: MethodOptions) -> Method:
    return Method(options.name, partial(merge, energy_threshold=options.energy_threshold))


FLORIST = MethodFactory("florist", _make, ("energy_threshold",))
