"""The stored updates of one module, read on demand and one client at a time."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import overload

import numpy as np

from raflora.common.changes.row_file import RowFile
from raflora.common.errors import NotFinite
from raflora.common.lora.adapter import Adapter, Array, Factors, effective
from raflora.common.lora.codec import Layout, name_of_lora_A, name_of_lora_B, read_into, read_module
from raflora.common.lora.remainder import rotate_back, rotated_values
from raflora.common.recipe.chat import Role
from raflora.coordinator.aggregation.clipping import clipped_factors, scale_change
from raflora.coordinator.aggregation.updates import InMemoryPart, Part


@dataclass(frozen=True)
class StoredPart:
    """One client's factors of one module, in a file that was validated against its layout on arrival."""

    client_id: str
    path: Path
    layout: Layout
    module: str
    scaling: float

    @property
    def rank(self) -> int:
        """The LoRA rank."""
        return self.layout.rank

    @property
    def shape(self) -> tuple[int, int]:
        """The layer's (out_features, in_features)."""
        shapes = self.layout.shapes
        return shapes[name_of_lora_B(self.module)][0], shapes[name_of_lora_A(self.module)][1]

    def read_lora_A(self, target: Array) -> None:
        """Read lora_A from the file directly into `target`."""
        read_into(self.path, self.layout, name_of_lora_A(self.module), target)

    def read_lora_B(self, scratch: Array) -> Array:
        """Read lora_B into `scratch` and fold in the scaling. The result is bit-identical to that of `effective`."""
        lora_B = scratch[: self.shape[0] * self.rank].reshape(self.shape[0], self.rank)
        read_into(self.path, self.layout, name_of_lora_B(self.module), lora_B)
        if self.scaling != 1.0:
            with np.errstate(over="ignore", invalid="ignore"):
                lora_B *= np.float32(self.scaling)
        return lora_B

    def factors(self) -> Factors:
        """Read both effective factors and check their values again. Raises NotFinite."""
        read = read_module(self.path, self.layout, self.module, whose=self.client_id)
        if self.scaling == 1.0:
            return read
        with np.errstate(over="ignore", invalid="ignore"):
            scaled = effective(Adapter({self.module: read}, {}), scaling=self.scaling).modules[self.module]
        if not np.isfinite(scaled.lora_B).all():
            raise NotFinite(
                f"{self.client_id}: {self.module}.lora_B times its scaling {self.scaling} is beyond float32"
            )
        return scaled


@dataclass(frozen=True)
class ClippedPart(StoredPart):
    """The stored factors of a clipped client, of whose change only a fraction is kept."""

    previous: Factors
    kept: Array  # [rank]

    def read_lora_A(self, target: Array) -> None:
        """Read lora_A into `target` and clip it in place."""
        super().read_lora_A(target)
        target[:] = scale_change(target, self.previous.lora_A[: self.rank], self.kept[:, None])

    def read_lora_B(self, scratch: Array) -> Array:
        """Read lora_B into `scratch` and clip it in place."""
        lora_B = super().read_lora_B(scratch)
        lora_B[:] = scale_change(lora_B, self.previous.lora_B[:, : self.rank], self.kept)
        return lora_B

    def factors(self) -> Factors:
        """Read and clip both factors. Raises NotFinite."""
        return clipped_factors(super().factors(), self.previous, self.kept)


@dataclass(frozen=True)
class ChangePart:
    """One client's factors of one module: the exact global ones, plus its decoded change."""

    file: RowFile
    module: str
    scaling: float
    previous: Factors
    kept: Array | None  # as in ClippedPart; None: all

    @property
    def rank(self) -> int:
        """The LoRA rank."""
        return self.file.layout.ordinary.rank

    @property
    def shape(self) -> tuple[int, int]:
        """The layer's (out_features, in_features)."""
        return len(self.previous.lora_B), self.previous.lora_A.shape[1]

    def read_lora_A(self, target: Array) -> None:
        """Decode lora_A into `target`."""
        np.add(self.previous.lora_A[: self.rank], rotate_back(self.rotated(Role.LORA_A)), out=target)

    def read_lora_B(self, scratch: Array) -> Array:
        """Decode lora_B into `scratch`."""
        lora_B = scratch[: self.shape[0] * self.rank].reshape(self.shape[0], self.rank)
        rotate_back(self.rotated(Role.LORA_B), out=lora_B.T)
        lora_B += self.previous.lora_B[:, : self.rank]
        return lora_B

    def rotated(self, role: Role, weights: Array | float = 1.0) -> Array:
        """Return the clipped effective change of a factor times the weights, with one rotated row per direction."""
        name = name_of_lora_B(self.module) if role is Role.LORA_B else name_of_lora_A(self.module)
        kept = np.ones(self.rank, np.float32) if self.kept is None else self.kept
        factors = kept * weights * np.float32(self.scaling if role is Role.LORA_B else 1.0)
        return rotated_values(self.file.codes(name), self.file.layout.matrices[name].width, factors)


def mean_of_changes(parts: Sequence[ChangePart], num_examples: Sequence[int]) -> Factors:
    """Return `ModuleRound.mean_change`. The rotation is linear, so only the sum is rotated back."""
    out_features, in_features = parts[0].shape
    pairs = list(zip(parts, num_examples, strict=True))
    totals = np.zeros(parts[0].previous.rank, np.float32)
    for part, weight in pairs:
        totals[: part.rank] += weight

    def rotated_mean(role: Role, width: int) -> Array:
        rows = np.zeros((len(totals), width), np.float32)
        for part, weight in pairs:
            rows[: part.rank] += part.rotated(role, np.divide(weight, totals[: part.rank], dtype=np.float32))
        return rows

    lora_A = rotated_mean(Role.LORA_A, in_features)
    lora_B = np.empty((out_features, len(totals)), np.float32)
    rotate_back(lora_A, out=lora_A)
    rotate_back(rotated_mean(Role.LORA_B, out_features), out=lora_B.T)
    return Factors(lora_A, lora_B)


class StoredUpdates(Sequence[Factors]):
    """All clients' factors of one module. Each access as a sequence element rereads and validates the factors."""

    def __init__(self, parts: Sequence[Part]) -> None:
        self.parts = tuple(parts)  # one per client, in client order

    def __len__(self) -> int:
        return len(self.parts)

    @overload
    def __getitem__(self, index: int) -> Factors: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[Factors]: ...

    def __getitem__(self, index: int | slice) -> Factors | Sequence[Factors]:
        if isinstance(index, slice):
            return StoredUpdates(self.parts[index])
        part = self.parts[index]
        if isinstance(part, InMemoryPart):
            return part.factors
        if isinstance(part, StoredPart):
            return part.factors()
        lora_A = np.empty((part.rank, part.shape[1]), np.float32)
        part.read_lora_A(lora_A)
        return Factors(lora_A, part.read_lora_B(np.empty(part.shape[0] * part.rank, np.float32)))


def parts_of(updates: Sequence[Factors]) -> Sequence[Part]:
    """Return the updates as parts, whether they are in memory or in files."""
    return updates.parts if isinstance(updates, StoredUpdates) else [InMemoryPart(update) for update in updates]
