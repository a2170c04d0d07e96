"""The remainder beside the live adapter: frozen factors that every adapted layer adds to what its base layer gives.

They are no part of the model's parameters: nothing trains them, saves them, or merges them into weights, which may be
quantised or divided among processes.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.hooks import RemovableHandle

from raflora.common.lora.adapter import Array
from raflora.common.lora.remainder import Remainder


def add_remainder(
    layers: Mapping[str, Any], remainder: Remainder, adapter_name: str, *, device: torch.device, dtype: torch.dtype
) -> list[RemovableHandle]:
    """Makes PEFT's layers compute with these effective factors besides, until the handles are removed.

    Only while this adapter is the active one.
    """

    def held(matrix: Array) -> torch.Tensor:
        return torch.from_numpy(np.array(matrix, order="C")).to(device, dtype)  # a copy: torch wants to own it

    return [
        layers[name]
        .get_base_layer()
        .register_forward_hook(_Addition(layers[name], adapter_name, held(factors.lora_A), held(factors.lora_B)))
        for name, factors in remainder.items()
    ]


class _Addition:
    """One layer's frozen directions."""

    def __init__(self, layer: Any, adapter_name: str, lora_A: torch.Tensor, lora_B: torch.Tensor) -> None:
        self._layer = layer
        self._adapter_name = adapter_name
        self._lora_A = lora_A
        self._lora_B = lora_B

    def __call__(self, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
        # Who asks for the base model alone, or for another adapter, gets that: preference tuning does.
        if self._layer.disable_adapters or self._adapter_name not in self._layer.active_adapters:
            return output
        if self._lora_A.device != inputs[0].device:  # a site's own code has moved its model since
            self._lora_A, self._lora_B = self._lora_A.to(inputs[0].device), self._lora_B.to(inputs[0].device)
        hidden = functional.linear(inputs[0].to(self._lora_A.dtype), self._lora_A)
        if output.dtype != hidden.dtype:
            return output + functional.linear(hidden, self._lora_B).to(output.dtype)
        # In one step: the product is added as it is made, and not a second time written and read.
        added = torch.addmm(output.flatten(0, -2), hidden.flatten(0, -2), self._lora_B.T)
        return added.view(output.shape)
