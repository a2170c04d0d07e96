"""How a client's changes lie in its vector: segment after segment, and within one the adapter's tensors in their order.

A segment holds the rows of lora_A and the columns of lora_B of its rank indices. The first one has the tensors that are
trained whole too, and ends with the meters. So the length follows from layers and rank alone, and a segment lies at the
same place in every vector.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod

from raflora.common.lora.adapter import AdapterSpec, numbers_of
from raflora.common.lora.codec import name_of_lora_A, name_of_lora_B
from raflora.common.secure_aggregation.quantization import WORD_BYTES

# Numbers that everybody sends besides, with the largest that each can be: the share of changes that were cut to the
# limit (1 from who clipped its update), the training loss, and 1 from who tells it.
METERS = (1.0, 16.0, 1.0)


@dataclass(frozen=True)
class Piece:
    """A part of a tensor of the adapter, row by row."""

    name: str  # as codec.py calls it
    rows: tuple[int, int]
    columns: tuple[int, int]
    is_scaled: bool = False  # a client's scaling stands before it

    @property
    def shape(self) -> tuple[int, int]:
        """Rows and columns."""
        return self.rows[1] - self.rows[0], self.columns[1] - self.columns[0]

    @property
    def count(self) -> int:
        """Its numbers."""
        return self.shape[0] * self.shape[1]


def vector_bytes(spec: AdapterSpec, rank: int) -> int:
    """The length of a vector of this rank."""
    return WORD_BYTES * (len(METERS) + numbers_of(spec, rank))


def segment_words(spec: AdapterSpec, segment: tuple[int, int]) -> int:
    """How many words a segment has."""
    return (len(METERS) if segment[0] == 0 else 0) + sum(piece.count for piece in pieces_of(spec, segment))


def pieces_of(spec: AdapterSpec, segment: tuple[int, int]) -> Iterator[Piece]:
    """What a segment consists of, but for the meters."""
    low, high = segment
    for tensor in spec.tensors if low == 0 else ():
        yield Piece(tensor.name, (0, 1), (0, prod(tensor.shape)))
    for module in spec.modules:
        yield Piece(name_of_lora_A(module.name), (low, high), (0, module.in_features))
        yield Piece(name_of_lora_B(module.name), (0, module.out_features), (low, high), is_scaled=True)
