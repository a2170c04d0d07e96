"""An unmasked sum whose factors stay quantized until a module's job reads them."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Any

import numpy as np

from raflora.common.lora.codec import name_of_lora_A, name_of_lora_B
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.secure_aggregation.narrow_words import from_narrow_words, narrow_square
from raflora.common.secure_aggregation.quantization import Words, from_words
from raflora.common.secure_aggregation.roster import Roster
from raflora.common.secure_aggregation.vectors import Piece
from raflora.coordinator.aggregation.low_rank import Matrix


@dataclass(frozen=True)
class SummedPiece:
    """The directions of one factor in one segment."""

    piece: Piece
    words: Words
    roster: Roster
    segment: int
    weight: float  # of the members whose vectors have arrived

    def read_mean(self, target: Matrix) -> None:
        """Fill an array of the piece's shape with the mean change."""
        piece = self.piece
        if self.roster.change_bounds:
            rows: Any = target.T if piece.is_scaled else target
            from_narrow_words(self.words, piece.width, self._bound, out=rows)
        else:
            target[:] = self._wide_mean().reshape(piece.shape)

    def length(self) -> float:
        """Return the root mean square of the directions' lengths in the mean change."""
        piece = self.piece
        is_narrow = bool(self.roster.change_bounds)
        square = narrow_square(self.words, piece.width, self._bound) if is_narrow else np.sum(self._wide_mean() ** 2)
        return sqrt(square * piece.width / piece.count)

    def _wide_mean(self) -> Matrix:
        limit = self.roster.scaled_limit if self.piece.is_scaled else self.roster.limit
        return from_words(self.words, limit=limit, members=len(self.roster.members)) / self.weight

    @property
    def _bound(self) -> float:
        return self.roster.change_bounds[self.piece.is_scaled] / self.weight


@dataclass(frozen=True, eq=False)
class SummedChanges(Mapping[str, Matrix]):
    """Mean changes by wire name. A factor is decoded at every access, and is zero where its segment stays masked."""

    tensors: Mapping[str, Matrix]
    factors: Mapping[str, Sequence[SummedPiece]]
    rank: int

    @classmethod
    def of(cls, tensors: Mapping[str, Matrix], pieces: Iterable[SummedPiece], rank: int) -> SummedChanges:
        """Group the pieces by factor."""
        factors: dict[str, list[SummedPiece]] = {}
        for each in pieces:
            factors.setdefault(each.piece.name, []).append(each)
        return cls(tensors, factors, rank)

    def only(self, module: str) -> SummedChanges:
        """Return the changes of one module."""
        tensors = {name: self.tensors[name] for name in self.tensors.keys() & {name_of_core(module)}}
        factors = {name: self.factors[name] for name in (name_of_lora_A(module), name_of_lora_B(module))}
        return SummedChanges(tensors, factors, self.rank)

    def __getitem__(self, name: str) -> Matrix:
        if name in self.tensors:
            return self.tensors[name]
        first = self.factors[name][0].piece
        dtype = np.float32 if self.factors[name][0].roster.change_bounds else np.float64
        change = np.zeros((first.width, self.rank) if first.is_scaled else (self.rank, first.width), dtype)
        for each in self.factors[name]:
            each.read_mean(change[slice(*each.piece.rows), slice(*each.piece.columns)])
        return change

    def __contains__(self, name: object) -> bool:
        return name in self.tensors or name in self.factors

    def __iter__(self) -> Iterator[str]:
        return iter((*self.tensors, *self.factors))

    def __len__(self) -> int:
        return len(self.tensors) + len(self.factors)
