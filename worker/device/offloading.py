"""The levels of offloading: what a site with a small GPU keeps in main memory. This module never imports torch."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, Self, get_args

Offload = Literal["none", "embedding", "optimizer", "blocks"]
OFFLOADS: tuple[Offload, ...] = get_args(Offload)  # in the order of their cost; each includes the earlier ones
SHARED_MEMORY = "shared_memory"  # the reason for which a trainer does not measure offloading

_COSTS: Mapping[Offload, str] = {
    "embedding": "an untied input embedding, which costs almost no time",
    "optimizer": "an untied input embedding and the adapter's master weights, gradients and optimizer state, "
    "so the adapter crosses the bus in every micro-batch",
    "blocks": "the frozen blocks, an untied input embedding and, without a privacy budget, the adapter's master "
    "weights, gradients and optimizer state, so the model crosses the bus twice per micro-batch and once per "
    "generated token",
}


@dataclass(frozen=True)
class OffloadedParts:
    """What stays in main memory."""

    embedding: bool = False  # the input embedding, unless it is tied or trained
    factors: bool = False  # lora_A and lora_B in float32, and with them their gradients and optimizer state
    blocks: bool = False  # the weights of the frozen linear layers in the model's blocks

    @classmethod
    def of(cls, offload: str, *, is_private: bool) -> Self:
        """Return the parts of a level. DP-SGD clips each example's whole gradient on the GPU, so its factors stay."""
        level = OFFLOADS.index(offload) if offload in OFFLOADS else 0
        return cls(embedding=level >= 1, factors=level >= 2 and not is_private, blocks=level >= 3)


def offloads_for(setting: Offload | Literal["auto"], *, is_private: bool) -> tuple[Offload, ...]:
    """Return the distinct levels that a site's `model.offload` allows."""
    if setting != "auto":
        return (setting,)
    return tuple(each for each in OFFLOADS if not (is_private and each == "optimizer"))


def cost_of(offload: Offload) -> str:
    """Say what a level other than "none" keeps in main memory, and what that costs."""
    return f"main memory holds {_COSTS[offload]}"
