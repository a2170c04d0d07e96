"""The updates of one module as an aggregation method sees them: factors in memory, or read lazily from files.

A method can treat them as a plain sequence of Factors. The stack (svd/stack.py) reads them one at a time into its own
blocks, so that a round's memory use does not grow with the number of clients.
"""

from dataclasses import dataclass
from typing import Protocol

from raflora.common.lora.adapter import Array, Factors


class Part(Protocol):
    """One client's effective factors, which can be read again in every pass."""

    @property
    def rank(self) -> int:
        """The LoRA rank."""

    @property
    def shape(self) -> tuple[int, int]:
        """The layer's (out_features, in_features)."""

    def read_lora_A(self, target: Array) -> None:
        """Fill `target`, a contiguous [rank, in_features] array, with lora_A."""

    def read_lora_B(self, scratch: Array) -> Array:
        """Return a contiguous [out_features, rank] lora_B with scaling folded in, possibly in the flat `scratch`."""


@dataclass(frozen=True)
class InMemoryPart:
    """A Part whose factors are in memory."""

    factors: Factors

    @property
    def rank(self) -> int:
        """The LoRA rank."""
        return self.factors.rank

    @property
    def shape(self) -> tuple[int, int]:
        """The layer's (out_features, in_features)."""
        return self.factors.lora_B.shape[0], self.factors.lora_A.shape[1]

    def read_lora_A(self, target: Array) -> None:
        """Copy lora_A into `target`."""
        target[:] = self.factors.lora_A

    def read_lora_B(self, scratch: Array) -> Array:  # noqa: ARG002 (factors in memory need no scratch buffer)
        """Return lora_B without copying it."""
        return self.factors.lora_B
