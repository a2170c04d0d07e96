"""The layout of a client's vector: consecutive segments, each with the adapter's tensors in order.

A segment holds the rows of lora_A and the columns of lora_B for its rank indices. The first segment also holds the
fully trained tensors and ends with the metrics. A vector's length thus depends only on the layers and the rank, and a
segment has the same offset in every vector.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import name_of_lora_A, name_of_lora_B
from raflora.common.secure_aggregation.narrow_words import narrow_words_of
from raflora.common.secure_aggregation.quantization import WORD_BYTES

# The upper bounds of the metrics that every client appends: the fraction of changes clipped to the limit (1 if the
# client clipped its update), the training loss, and a flag that is 1 if the client reports its loss.
METERS = (1.0, 16.0, 1.0)


@dataclass(frozen=True)
class Piece:
    """A submatrix of an adapter tensor, stored in row-major order."""

    name: str  # the wire name, as in common/lora/codec.py
    rows: tuple[int, int]
    columns: tuple[int, int]
    is_scaled: bool = False  # whether the client's scaling is folded in
    is_factor: bool = False

    @property
    def shape(self) -> tuple[int, int]:
        """The numbers of rows and columns."""
        return self.rows[1] - self.rows[0], self.columns[1] - self.columns[0]

    @property
    def count(self) -> int:
        """The number of values."""
        return self.shape[0] * self.shape[1]

    @property
    def width(self) -> int:
        """The number of values in one direction of a factor."""
        return self.shape[0 if self.is_scaled else 1]

    def num_words(self, *, is_narrow: bool) -> int:
        """Return the number of words. `is_narrow` says whether the sum has narrow words for the factors."""
        return self.count // self.width * narrow_words_of(self.width) if is_narrow and self.is_factor else self.count


def vector_bytes(spec: AdapterSpec, rank: int, *, is_narrow: bool = False) -> int:
    """Return the size in bytes of a vector of this rank."""
    return WORD_BYTES * segment_words(spec, (0, rank), is_narrow=is_narrow)


def segment_words(spec: AdapterSpec, segment: tuple[int, int], *, is_narrow: bool = False) -> int:
    """Return the number of words in a segment."""
    of_pieces = sum(piece.num_words(is_narrow=is_narrow) for piece in pieces_of(spec, segment))
    return of_pieces + (len(METERS) if segment[0] == 0 else 0)


def pieces_of(spec: AdapterSpec, segment: tuple[int, int]) -> Iterator[Piece]:
    """Yield the pieces of a segment, excluding the metrics."""
    low, high = segment
    for tensor in spec.tensors if low == 0 else ():
        yield Piece(tensor.name, (0, 1), (0, prod(tensor.shape)))
    for module in spec.modules:
        yield Piece(name_of_lora_A(module.name), (low, high), (0, module.in_features), is_factor=True)
        yield Piece(name_of_lora_B(module.name), (0, module.out_features), (low, high), is_scaled=True, is_factor=True)
