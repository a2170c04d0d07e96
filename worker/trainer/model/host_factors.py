"""LoRA factors whose float32 master weights stay in main memory.

Each use copies a factor to the GPU in the compute dtype, and autograd carries its gradient back through that copy. The
gradient and the optimizer's state therefore lie in main memory too, and the products are those of an ordinary run.
"""

import torch
from torch import nn
from torch.nn import functional


class HostFactor(nn.Linear):
    """PEFT's lora_A or lora_B, with its weight in main memory."""

    def __init__(self, factor: nn.Linear) -> None:
        super().__init__(factor.in_features, factor.out_features, bias=False, device="meta")
        self.weight = factor.weight
        self.training = factor.training
        self._kept: tuple[int, torch.Tensor] | None = None  # the weight's version, and its copy

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Multiply on the input's device."""
        kind = input.device.type
        dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else input.dtype
        return functional.linear(input, self._copy_on(input.device, dtype))

    def _copy_on(self, device: torch.device, dtype: torch.dtype) -> torch.Tensor:
        """Return the weight on this device. Outside training the copy is kept, as every generated token needs it."""
        if torch.is_grad_enabled():
            self._kept = None
            return self.weight.to(device, dtype)
        if self._kept is None or (self._kept[0], self._kept[1].dtype) != (self.weight._version, dtype):
            self._kept = self.weight._version, self.weight.to(device, dtype)
        return self._kept[1]
