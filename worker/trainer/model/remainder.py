"""The remainder on the live model: frozen factors whose output each adapted layer adds to that of its base layer.

The factors are not model parameters. They are never trained, saved or merged into the weights, which may be quantized
or sharded across processes.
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
    layers: Mapping[str, Any],
    remainder: Remainder,
    adapter_name: str = "",
    *,
    device: torch.device,
    dtype: torch.dtype,
    is_reference: bool = False,
) -> list[RemovableHandle]:
    """Add these effective factors to PEFT's layers until the returned handles are removed.

    The factors apply only while the adapter `adapter_name` is active, by default the one that is active now. Those
    of DPO's reference apply only while it is switched off.
    """

    def to_tensor(matrix: Array) -> torch.Tensor:
        return torch.from_numpy(np.array(matrix, order="C")).to(device, dtype)  # torch needs a writable copy

    return [
        layers[name]
        .get_base_layer()
        .register_forward_hook(
            _Addition(
                layers[name],
                adapter_name or layers[name].active_adapters[0],
                to_tensor(factors.lora_A),
                to_tensor(factors.lora_B),
                is_reference=is_reference,
            )
        )
        for name, factors in remainder.items()
    ]


class _Addition:
    """A forward hook that adds the frozen directions of one layer."""

    def __init__(
        self, layer: Any, adapter_name: str, lora_A: torch.Tensor, lora_B: torch.Tensor, *, is_reference: bool = False
    ) -> None:
        self._is_reference = is_reference
        self._layer = layer
        self._adapter_name = adapter_name
        self._lora_A = lora_A
        self._lora_B = lora_B

    def __call__(self, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
        # Skip the remainder if adapters are disabled or another adapter is active, as in preference tuning.
        if self._layer.disable_adapters != self._is_reference or self._adapter_name not in self._layer.active_adapters:
            return output
        if self._lora_A.device != inputs[0].device:  # a custom training script has moved the model
            self._lora_A = self._lora_A.to(inputs[0].device)
            self._lora_B = self._lora_B.to(inputs[0].device)
        hidden = functional.linear(inputs[0].to(self._lora_A.dtype), self._lora_A)
        if output.dtype != hidden.dtype:
            return output + functional.linear(hidden, self._lora_B).to(output.dtype)
        # addmm fuses the product and the addition, which avoids writing and reading an intermediate tensor.
        added = torch.addmm(output.flatten(0, -2), hidden.flatten(0, -2), self._lora_B.T)
        return added.view(output.shape)
