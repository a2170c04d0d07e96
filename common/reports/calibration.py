"""Temperature scaling (Guo et al., arXiv 1706.04599) from losses that can be added up over sites.

A classifier grows overconfident while it trains. Each site computes its held-out loss with the logits divided by every
candidate temperature, and the candidate with the lowest total wins. A temperature changes no predicted class.
"""

from collections.abc import Sequence
from math import log

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.head_statistics import output_layer_of

TEMPERATURES = tuple(float(2 ** (step / 4)) for step in range(-12, 13))  # a finer grid gains under 1 % of the loss
MIN_LABELS = 30  # with fewer held-out labels, chance would decide the temperature
_FLAT = 1e-3  # summed losses that differ by less are equal; a secure sum rounds each site's to 1e-6


def tempered_losses(logits: NDArray[np.floating], labels: NDArray[np.integer]) -> NDArray[np.float64]:
    """Return the summed cross-entropy at each of TEMPERATURES, for logits [records, classes] and their labels."""
    shifted = (logits - logits.max(axis=1, keepdims=True)).astype(np.float64)
    true = shifted[np.arange(len(labels)), labels].sum()
    return np.array([np.log(np.exp(shifted / each).sum(axis=1)).sum() - true / each for each in TEMPERATURES])


def best_temperature(losses: Sequence[float]) -> float:
    """Return the temperature with the lowest of these `tempered_losses`. Among equals, the one nearest to 1."""
    return TEMPERATURES[min(range(len(losses)), key=lambda place: (losses[place], abs(log(TEMPERATURES[place]))))]


def fitted_temperature(sums: Sequence[float]) -> float | None:
    """Return the temperature for a number of labels followed by their `tempered_losses`, or None if they give none.

    On perfectly separated labels the loss falls all the way to the lowest temperature, which new records would punish.
    """
    if not sums or sums[0] < MIN_LABELS or sums[1] <= min(sums[1:]) + _FLAT:
        return None
    return best_temperature(sums[1:])


def with_temperature(adapter: Adapter, num_classes: int, temperature: float | None) -> Adapter:
    """Return a classifier's adapter with its logits divided by the temperature. Without one, nothing changes."""
    if not temperature or (layer := output_layer_of(adapter.spec, num_classes)) is None:
        return adapter
    names = adapter.tensors.keys() & {f"{layer.name}.weight", f"{layer.name}.bias"}
    return Adapter(
        adapter.modules, {**adapter.tensors, **{n: adapter.tensors[n] / np.float32(temperature) for n in names}}
    )
