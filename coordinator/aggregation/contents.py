"""The three forms in which a merge reads one site's update: in memory, in a file, or as a compressed change."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from raflora.common.changes.row_file import RowFile
from raflora.common.lora.adapter import Array, Factors
from raflora.common.lora.codec import Layout, name_of_lora_A, name_of_lora_B, read_tensor
from raflora.common.lora.remainder import dequantize_rows, squared_lengths
from raflora.coordinator.aggregation.clipping import clipped_factors, square_of, squares_by_factor
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.stored import ChangePart, ClippedPart, StoredPart
from raflora.coordinator.aggregation.updates import InMemoryPart, Part


@dataclass(frozen=True)
class UpdateContent(ABC):
    """The values of one update."""

    scaling: float  # the factor by which the site multiplied lora_B @ lora_A

    @abstractmethod
    def part(self, module: str, started: Factors, kept: Array | None) -> Part:
        """Return a module's effective factors, with the fraction `kept` of each direction's change, or all of it."""

    @abstractmethod
    def tensor(self, name: str) -> Array:
        """Return a tensor other than the factors, such as a fully trained one or a core matrix."""

    def squares(self, module: str, started: Callable[[], Factors]) -> Matrix:
        """Return the site's part of `squares_by_factor`, [2, at least its rank]."""
        return squares_by_factor(started(), [self.part(module, started(), None)], [self.scaling])[:, 0]

    def tensor_square(self, name: str, previous: Array) -> float:
        """Return the squared change of a fully trained tensor or a core matrix."""
        return float(square_of(previous, [self.tensor(name)])[0])

    def only(self, module: str, tensors: Collection[str]) -> UpdateContent:  # noqa: ARG002
        """Return content with at least this module and those of these tensors that the update holds."""
        return self


@dataclass(frozen=True)
class HeldUpdate(UpdateContent):
    """An update in memory, with its scaling folded in."""

    modules: Mapping[str, Factors]
    tensors: Mapping[str, Array]

    def part(self, module: str, started: Factors, kept: Array | None) -> Part:
        """See UpdateContent."""
        factors = self.modules[module]
        return InMemoryPart(factors if kept is None else clipped_factors(factors, started, kept))

    def tensor(self, name: str) -> Array:
        """See UpdateContent."""
        return self.tensors[name]

    def only(self, module: str, tensors: Collection[str]) -> UpdateContent:
        """See UpdateContent."""
        names = self.tensors.keys() & tensors
        return HeldUpdate(self.scaling, {module: self.modules[module]}, {name: self.tensors[name] for name in names})


@dataclass(frozen=True)
class UpdateFile(UpdateContent):
    """An ordinary update that was validated on arrival."""

    client_id: str
    path: Path
    layout: Layout

    def part(self, module: str, started: Factors, kept: Array | None) -> Part:
        """See UpdateContent."""
        stored = self.client_id, self.path, self.layout, module, self.scaling
        return StoredPart(*stored) if kept is None else ClippedPart(*stored, started, kept)

    def tensor(self, name: str) -> Array:
        """See UpdateContent."""
        return read_tensor(self.path, self.layout, name)


@dataclass(frozen=True)
class ChangeFile(UpdateContent):
    """A compressed change (common/changes/upload.py)."""

    file: RowFile

    def part(self, module: str, started: Factors, kept: Array | None) -> Part:
        """See UpdateContent."""
        return ChangePart(self.file, module, self.scaling, started, kept)

    def tensor(self, name: str) -> Array:
        """See UpdateContent."""
        file = self.file
        if core := file.layout.matrices.get(name):
            return dequantize_rows(file.codes(name), core.width, "rotated", file.whose)
        return file.tensor(name).reshape(file.layout.ordinary.shapes[name])

    def squares(self, module: str, started: Callable[[], Factors]) -> Matrix:  # noqa: ARG002
        """See UpdateContent."""
        of_lora_A, of_lora_B = (
            squared_lengths(self.file.codes(name), self.file.layout.matrices[name].width)
            for name in (name_of_lora_A(module), name_of_lora_B(module))
        )
        return np.stack([of_lora_A + of_lora_B, of_lora_A])

    def tensor_square(self, name: str, previous: Array) -> float:
        """See UpdateContent. A core matrix starts at zero, so its codes suffice."""
        if core := self.file.layout.matrices.get(name):
            return float(squared_lengths(self.file.codes(name), core.width).sum())
        return super().tensor_square(name, previous)
