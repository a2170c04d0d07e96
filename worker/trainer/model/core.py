"""Cores on the live model: PEFT's layers compute U K V x, and K alone is trained (raflora.common.lora.core_matrix)."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from raflora.common.lora.adapter import Array, ModuleShape
from raflora.common.lora.core_matrix import directions, name_of_core


class Fixed(nn.Module):
    """Directions that nobody trains, where PEFT looks for a Linear layer."""

    weight: torch.Tensor  # [out, in]

    def __init__(self, weight: Array, where: torch.Tensor) -> None:
        """On the device of `where`, in its dtype."""
        super().__init__()
        self.register_buffer("weight", torch.from_numpy(np.array(weight)).to(where))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """As nn.Linear."""
        return functional.linear(inputs.to(self.weight.dtype), self.weight)


class Core(nn.Module):
    """U K, in the place of lora_B; saved, it is a lora_B."""

    def __init__(self, out: Array, where: torch.Tensor) -> None:
        super().__init__()
        self.out = Fixed(out, where)
        self.core = nn.Linear(out.shape[1], out.shape[1], bias=False, device=where.device)
        nn.init.zeros_(self.core.weight)
        self.register_state_dict_post_hook(_as_lora_B)  # type: ignore[no-untyped-call]

    @property
    def weight(self) -> torch.Tensor:
        """What PEFT merges into a base weight."""
        return self.out.weight.to(self.core.weight.dtype) @ self.core.weight

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """The two products stay apart: U K would be as large as lora_B, and keep gradients of that size."""
        if not torch.is_autocast_enabled(hidden.device.type):
            hidden = hidden.to(self.core.weight.dtype)
        outputs: torch.Tensor = self.out(self.core(hidden))
        return outputs


def put_core(layer: Any, module: ModuleShape, rank: int, *, adapter_name: str, where: torch.Tensor) -> None:
    """Makes a layer of PEFT's train a core of this rank, which is zero at first.

    Its directions lie on the device of `where` in that dtype, in which the frozen weights compute too.
    """
    fixed = directions(module, rank)
    layer.lora_A[adapter_name] = Fixed(fixed.lora_A, where)
    layer.lora_B[adapter_name] = Core(fixed.lora_B, where)


def live_cores(layers: Mapping[str, Any], adapter_name: str) -> dict[str, torch.Tensor]:
    """The very parameters by their wire names; nothing where these layers train LoRA factors."""
    found = {name: layer.lora_B[adapter_name] for name, layer in layers.items()}
    return {name_of_core(name): part.core.weight for name, part in found.items() if isinstance(part, Core)}


def _as_lora_B(part: Core, state: dict[str, Any], prefix: str, _: Any) -> None:
    """So that whoever saves the model between two rounds has an adapter that stock PEFT loads."""
    for name in ("out.weight", "core.weight"):
        del state[prefix + name]
    state[f"{prefix}weight"] = part.weight.detach()
