"""The scale of a base model's weights, to which the steps of adapter_muon.py are proportional.

A layer is measured by its outputs for fixed random inputs, during its first forward pass. That also works if its
weights are quantized, or sharded at all other times, and it reads no record.
"""

from collections.abc import Iterable, Sequence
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
        logarithms = _logarithms(self._lengths.values())
        sums = torch.tensor([sum(logarithms), len(logarithms)], dtype=torch.float64)
        self._group.agree()
        self._group.add_up(sums)
        total, count = sums.tolist()
        return exp(total / max(1.0, count))

    def remove_hooks(self) -> None:
        """Stop measuring."""
        for hook in self._hooks:
            hook.remove()

    def _measure(self, width: int, layer: torch.nn.Module, inputs: Sequence[torch.Tensor], _: object) -> None:
        if layer not in self._lengths:
            self._lengths[layer] = _length_of(layer, width, like=inputs[0])


def scale_without_records(layers: Sequence[Any], like: torch.Tensor) -> float:
    """Return the scale over all of these PEFT layers, which must not be sharded. `like` has the inputs' type."""
    logarithms = _logarithms(_length_of(layer.get_base_layer(), layer.in_features, like=like) for layer in layers)
    return exp(sum(logarithms) / max(1, len(logarithms)))


@torch.no_grad()
def _length_of(layer: torch.nn.Module, width: int, *, like: torch.Tensor) -> float:
    vectors = torch.randn(_INPUTS, width, generator=torch.Generator().manual_seed(0), device="cpu")
    outputs = layer.forward(torch.cat([vectors, -vectors]).to(like)).float()
    without_bias = (outputs[:_INPUTS] - outputs[_INPUTS:]) / 2
    return float(without_bias.norm()) / float(vectors.norm())


def _logarithms(lengths: Iterable[float]) -> list[float]:
    return [log(length) for length in lengths if 0 < length < inf]
