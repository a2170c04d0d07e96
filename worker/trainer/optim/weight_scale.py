"""The scale of a base model's weights, to which the steps of adapter_muon.py are proportional.

A layer is measured by its outputs for fixed random inputs, during its first forward pass. That also works if its
weights are quantized, or sharded at all other times, and it reads no record.
"""

from collections.abc import Sequence
from functools import partial
from math import exp, inf, log
from typing import Any

import torch

from raflora.worker.trainer.distributed.group import Group

_INPUTS = 8


class WeightScale:
    """The geometric mean, over the PEFT layers that run, of the length to which their weights map a unit vector."""

    def __init__(self, layers: Sequence[Any], group: Group) -> None:
        self._group = group
        self._lengths: dict[torch.nn.Module, float] = {}
        self._hooks = [
            # DeepSpeed's own hook releases the weights.
            layer.get_base_layer().register_forward_hook(partial(self._measure, layer.in_features), prepend=True)
            for layer in layers
        ]

    def result(self) -> float:
        """Return the scale after a forward pass. All processes of the group call this, and get the same value."""
        self.remove_hooks()
        logarithms = [log(length) for length in self._lengths.values() if 0 < length < inf]
        sums = torch.tensor([sum(logarithms), len(logarithms)], dtype=torch.float64)
        self._group.agree()
        self._group.add_up(sums)
        total, count = sums.tolist()
        return exp(total / max(1.0, count))

    def remove_hooks(self) -> None:
        """Stop measuring."""
        for hook in self._hooks:
            hook.remove()

    @torch.no_grad()
    def _measure(self, width: int, layer: torch.nn.Module, inputs: Sequence[torch.Tensor], _: object) -> None:
        if layer in self._lengths:
            return
        vectors = torch.randn(_INPUTS, width, generator=torch.Generator().manual_seed(0), device="cpu")
        outputs = layer.forward(torch.cat([vectors, -vectors]).to(inputs[0])).float()
        without_bias = (outputs[:_INPUTS] - outputs[_INPUTS:]) / 2
        self._lengths[layer] = float(without_bias.norm()) / float(vectors.norm())
