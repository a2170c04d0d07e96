"""Core matrices on the live model: PEFT's layers compute U K V x and train only K (raflora.common.lora.core_matrix)."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from raflora.common.lora.adapter import Array, ModuleShape
from raflora.common.lora.core_matrix import directions, name_of_core


class FrozenLinear(nn.Module):
    """Frozen directions that stand in for a Linear layer in PEFT."""

    weight: torch.Tensor  # [out, in]

    def __init__(self, weight: Array, where: torch.Tensor) -> None:
        """Store `weight` with the device and dtype of `where`."""
        super().__init__()
        self.register_buffer("weight", torch.from_numpy(np.array(weight)).to(where))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Apply the linear map, like nn.Linear."""
        return functional.linear(inputs.to(self.weight.dtype), self.weight)


class Core(nn.Module):
    """The product U K, which replaces lora_B and is saved as lora_B."""

    def __init__(self, out: Array, where: torch.Tensor) -> None:
        super().__init__()
        self.out = FrozenLinear(out, where)
        self.core = nn.Linear(out.shape[1], out.shape[1], bias=False, device=where.device)
        nn.init.zeros_(self.core.weight)
        self.register_state_dict_post_hook(_as_lora_B)  # type: ignore[no-untyped-call]

    @property
    def weight(self) -> torch.Tensor:
        """The weight that PEFT merges into the base weight."""
        return self.out.weight.to(self.core.weight.dtype) @ self.core.weight

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Apply K and U separately. The product U K, and its gradient, would be as large as lora_B."""
        if not torch.is_autocast_enabled(hidden.device.type):
            hidden = hidden.to(self.core.weight.dtype)
        outputs: torch.Tensor = self.out(self.core(hidden))
        return outputs


def put_core(layer: Any, module: ModuleShape, rank: int, *, adapter_name: str, where: torch.Tensor) -> None:
    """Make a PEFT layer train a zero-initialized core matrix of this rank.

    The directions get the device and dtype of `where`, which is also the compute dtype of the frozen weights.
    """
    fixed = directions(module, rank)
    layer.lora_A[adapter_name] = FrozenLinear(fixed.lora_A, where)
    layer.lora_B[adapter_name] = Core(fixed.lora_B, where)


def live_cores(layers: Mapping[str, Any], adapter_name: str) -> dict[str, torch.Tensor]:
    """Return the core matrix parameters (not copies) by wire name. The result is empty if the layers train factors."""
    found = {name: layer.lora_B[adapter_name] for name, layer in layers.items()}
    return {name_of_core(name): part.core.weight for name, part in found.items() if isinstance(part, Core)}


def _as_lora_B(part: Core, state: dict[str, Any], prefix: str, _: Any) -> None:
    """Store U K as lora_B in the state dict, so that a model saved between rounds loads in stock PEFT."""
    for name in ("out.weight", "core.weight"):
        del state[prefix + name]
    state[f"{prefix}weight"] = part.weight.detach()
