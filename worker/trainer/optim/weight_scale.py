"""The scale of a base model's weights, to which the steps of adapter_muon.py are proportional.

A layer is measured by its outputs for fixed random inputs, during its first forward pass. That also works if its
weights are quantized, or sharded at all other times, and it reads no record.
"""

from collections.abc import Iterable, Sequence
from functools import cache, partial
from math import exp, inf, log
from typing import Any

import torch

from raflora.worker.trainer.distributed.group import Group

_INPUTS = 8


class WeightScale:
    """The geometric mean, over the PEFT layers that run, of the length to which their weights map a unit vector."""

    def __init__(self, layers: Sequence[Any], group: Group) -> None:
        self._group = group
        self._norms: dict[torch.nn.Module, torch.Tensor] = {}
        self._hooks = [
            # DeepSpeed's own hook releases the weights.
            layer.get_base_layer().register_forward_hook(partial(self._measure, layer.in_features), prepend=True)
            for layer in layers
        ]

    def result(self) -> float:
        """Return the scale after a forward pass. All processes of the group call this, and get the same value."""
        self.remove_hooks()
        logarithms = _logarithms(self._norms.values())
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
        if layer not in self._norms:
            self._norms[layer] = _norms_of(layer, width, like=inputs[0])


def scale_without_records(layers: Sequence[Any], like: torch.Tensor) -> float:
    """Return the scale over all of these PEFT layers, which must not be sharded. `like` has the inputs' type."""
    logarithms = _logarithms(_norms_of(layer.get_base_layer(), layer.in_features, like=like) for layer in layers)
    return exp(sum(logarithms) / max(1, len(logarithms)))


@torch.no_grad()
def _norms_of(layer: torch.nn.Module, width: int, *, like: torch.Tensor) -> torch.Tensor:
    vectors, length = _random_inputs(width, like.device, like.dtype)
    outputs = layer.forward(vectors).float()
    without_bias = (outputs[:_INPUTS] - outputs[_INPUTS:]) / 2
    return torch.stack([without_bias.norm(), length])


@cache
def _random_inputs(width: int, device: torch.device, dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor]:
    """Return vectors followed by their negatives, and the former's norm."""
    vectors = torch.randn(_INPUTS, width, generator=torch.Generator().manual_seed(0), device="cpu")
    return torch.cat([vectors, -vectors]).to(device, dtype), vectors.norm().to(device)


def _logarithms(norms: Iterable[torch.Tensor]) -> list[float]:
    """The norms of all layers' outputs and inputs are read together, so that a GPU is waited for only once."""
    pairs = list(norms)
    lengths = [of_outputs / of_inputs for of_outputs, of_inputs in torch.stack(pairs).tolist()] if pairs else []
    return [log(length) for length in lengths if 0 < length < inf]
