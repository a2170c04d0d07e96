"""The remainder on the live model: frozen factors whose output each adapted layer adds to that of its base layer.

The factors are not model parameters. They are never trained, saved or merged into the weights, which may be quantized
or sharded across processes.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.hooks import RemovableHandle

from raflora.common.lora.adapter import Array, Factors

type DeviceAndDtype = tuple[torch.device, torch.dtype]


def add_remainder(
    layer: Any, factors: Factors, adapter_name: str, to: DeviceAndDtype, *, is_reference: bool = False
) -> RemovableHandle:
    """Add these effective factors to a PEFT layer until the returned handle is removed.

    The factors apply only while the adapter `adapter_name` is active, and those of DPO's reference only while it is
    switched off.
    """
    hook = _Addition(layer, adapter_name, to_tensor(factors.lora_A, to), to_tensor(factors.lora_B, to), is_reference)
    base_layer: nn.Module = layer.get_base_layer()
    return base_layer.register_forward_hook(hook)


def to_tensor(matrix: Array, to: DeviceAndDtype) -> torch.Tensor:
    """Return a copy of the matrix, because torch needs a writable array."""
    return torch.from_numpy(np.array(matrix, order="C")).to(*to)


def add_product(output: torch.Tensor, hidden: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    """Return output + hidden @ weight^T, in the output's dtype."""
    if output.dtype != hidden.dtype:
        return output + functional.linear(hidden, weight).to(output.dtype)
    # addmm fuses the product and the addition, which avoids writing and reading an intermediate tensor.
    return torch.addmm(output.flatten(0, -2), hidden.flatten(0, -2), weight.T).view(output.shape)


@dataclass(eq=False)
class _Addition:
    """A forward hook that adds the frozen directions of one layer."""

    layer: Any
    adapter_name: str
    lora_A: torch.Tensor
    lora_B: torch.Tensor
    is_reference: bool

    def __call__(self, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
        # Skip the remainder if adapters are disabled or another adapter is active, as in preference tuning.
        if self.layer.disable_adapters != self.is_reference or self.adapter_name not in self.layer.active_adapters:
            return output
        if self.lora_A.device != inputs[0].device:  # a custom training script has moved the model
            self.lora_A = self.lora_A.to(inputs[0].device)
            self.lora_B = self.lora_B.to(inputs[0].device)
        return add_product(output, functional.linear(inputs[0].to(self.lora_A.dtype), self.lora_A), self.lora_B)
