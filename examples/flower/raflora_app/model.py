"""A small model with LoRA, shared by the server and the clients."""

import torch
from peft import LoraConfig, get_peft_model

GLOBAL_RANK = 8


class Network(torch.nn.Module):
    """The frozen base model, seeded to be identical at every site."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.up, self.down = torch.nn.Linear(16, 32), torch.nn.Linear(32, 16)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Predict the reversed input vector."""
        return self.down(torch.tanh(self.up(x)))


def adapted(rank: int) -> torch.nn.Module:
    """Return the base model with a LoRA adapter of the given rank."""
    return get_peft_model(Network(), LoraConfig(r=rank, lora_alpha=rank, target_modules=["up", "down"]))
