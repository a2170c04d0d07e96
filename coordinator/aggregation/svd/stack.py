"""A module's raw factors as one operator W = sum_k lora_B_k diag(v_k) lora_A_k, applied block by block.

Nothing is multiplied out and nothing is weighted in place: the weights touch the [R, l] intermediate alone, so the
stored numbers are read as they came. Blocks are made of whole clients in their order, up to BLOCK_ROWS directions,
and are the same whether they are kept between passes or read again: the bits cannot depend on that. Data and products
are float32.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from raflora.common.lora.adapter import Array
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.updates import Part

BLOCK_ROWS = 256  # directions that are multiplied at once: enough for BLAS, 6.3 MB of a 3072 x 3072 layer
KEPT_BYTES = 8 << 20  # of blocks from files, kept between passes or read into anew in each


@dataclass(frozen=True)
class Weighted:
    """A part of the stack and the weight of each of its directions."""

    part: Part
    weights: Matrix  # [rank]

    def __len__(self) -> int:
        """The number of its directions."""
        return len(self.weights)


@dataclass(frozen=True)
class _Block:
    """The factors of some clients, side by side."""

    lora_A: Array  # [rows, in_features]
    lora_B: Array  # [out_features, rows]
    weights: Array  # [rows, 1]

    def narrowed(self, rows: int) -> "_Block":
        """The first part of the same memory, its rows as far apart as if there were no more of it."""
        lora_B = self.lora_B.reshape(-1)[: len(self.lora_B) * rows].reshape(len(self.lora_B), rows)
        return _Block(self.lora_A[:rows], lora_B, self.weights[:rows])


class Stack:
    """The operator. Not safe to share between threads: blocks that are not kept use one buffer in turn."""

    def __init__(self, entries: Sequence[Weighted], global_rank: int, *, kept_bytes: int) -> None:
        self.shape = entries[0].part.shape
        self.directions = sum(map(len, entries))
        self._groups = _grouped(entries)
        self._scratch = np.empty(self.shape[0] * max(map(len, entries)), np.float32)
        rows = [_rows_of(group) for group in self._groups]
        if _BYTES * sum(rows) * sum(self.shape) > kept_bytes:
            kept_bytes -= _BYTES * max(rows) * sum(self.shape)  # for what the others are read into
        self._blocks_kept = _blocks_for(rows, self.shape, kept_bytes)
        self._spare = _empty_block(self.shape, max(rows[len(self._blocks_kept) :], default=0))
        self.mean_rows = np.zeros((global_rank, self.shape[1]), np.float32)
        self._terms: list[float] = []
        for index in range(len(self._groups)):
            self._note(self._groups[index], self._load(index))

    @property
    def noise(self) -> float:
        """How large a singular value float32 makes out of rounding alone; not finite if an update is not.

        Every client's term errs on its own, relative to the sum of its directions' norms (they may all be one and the
        same direction): updates that cancel leave noise, and noise is not a direction. Weights differ by index, so each
        direction counts with its own: the greatest for all of them would bury what a lone owner has.
        """
        return _NOISE * float(np.finfo(np.float32).eps) * float(np.linalg.norm(self._terms))

    def forward(self, columns: Array) -> Array:
        """W @ columns, [out_features, l]."""
        total = np.zeros((self.shape[0], columns.shape[1]), np.float32)
        product = np.empty_like(total)
        for block in self._blocks():
            inner = block.lora_A @ columns
            inner *= block.weights
            total += np.matmul(block.lora_B, inner, out=product)
        return total

    def backward(self, columns: Array) -> Array:
        """W^T @ columns, [in_features, l]."""
        total = np.zeros((self.shape[1], columns.shape[1]), np.float32)
        product = np.empty_like(total)
        for block in self._blocks():
            inner = block.lora_B.T @ columns
            inner *= block.weights
            total += np.matmul(block.lora_A.T, inner, out=product)
        return total

    def dense(self) -> Matrix:
        """W itself in float64, for layers and spectra where nothing else will do."""
        total = np.zeros(self.shape)
        for block in self._blocks():
            total += (block.lora_B * block.weights[:, 0].astype(np.float64)) @ block.lora_A.astype(np.float64)
        return total

    def _blocks(self) -> Iterator[_Block]:
        for index in range(len(self._groups)):
            yield self._blocks_kept[index] if index < len(self._blocks_kept) else self._load(index)

    def _load(self, index: int) -> _Block:
        group = self._groups[index]
        is_kept = index < len(self._blocks_kept)
        block = self._blocks_kept[index] if is_kept else self._spare.narrowed(_rows_of(group))
        start = 0
        for entry in group:
            end = start + len(entry)
            entry.part.read_lora_A(block.lora_A[start:end])
            block.lora_B[:, start:end] = entry.part.read_lora_B(self._scratch)
            block.weights[start:end, 0] = entry.weights
            start = end
        return block

    def _note(self, group: Sequence[Weighted], block: _Block) -> None:
        """What is told by the first reading: the terms' norms, and the mean of the lora_A by the weights."""
        with np.errstate(over="ignore", invalid="ignore"):
            rows = np.einsum("ij,ij->i", block.lora_A, block.lora_A).astype(np.float64)
            columns = np.einsum("ij,ij->j", block.lora_B, block.lora_B).astype(np.float64)
            norms, weighted = np.sqrt(rows * columns), np.empty_like(self.mean_rows)
            start = 0
            for entry in group:
                rank = len(entry)
                end = start + rank
                self._terms.append(float(norms[start:end] @ np.abs(entry.weights)))
                self.mean_rows[:rank] += np.multiply(
                    block.lora_A[start:end], block.weights[start:end], out=weighted[:rank]
                )
                start = end


_BYTES = 4  # of a number
_PIECE = (
    16 << 20
)  # bytes; below what the allocator keeps for the next module (common/system/memory.py), above a large page
_NOISE = 4.0  # updates that cancel leave less than this many roundings (tests/unit/test_aggregation_iterated.py)


def _grouped(entries: Sequence[Weighted]) -> list[list[Weighted]]:
    groups: list[list[Weighted]] = [[]]
    rows = 0
    for entry in entries:
        if groups[-1] and rows + len(entry) > BLOCK_ROWS:
            groups.append([])
            rows = 0
        groups[-1].append(entry)
        rows += len(entry)
    return groups


def _rows_of(group: Sequence[Weighted]) -> int:
    return sum(map(len, group))


def _blocks_for(rows: Sequence[int], shape: tuple[int, int], kept_bytes: int) -> list[_Block]:
    """As many of the first blocks as fit, in pieces of memory for several: one each would be had in small pages."""
    fit = sum(_BYTES * end * sum(shape) <= kept_bytes for end in accumulate(rows))
    blocks: list[_Block] = []
    piece = np.empty(0, np.float32)
    for index, count in enumerate(rows[:fit]):
        size = count * sum(shape)
        if size > len(piece):
            together = [end * sum(shape) for end in accumulate(rows[index:fit]) if _BYTES * end * sum(shape) <= _PIECE]
            piece = np.empty(max([size, *together]), np.float32)
        lora_A, lora_B = np.split(piece[:size], [count * shape[1]])
        weights = np.empty((count, 1), np.float32)
        blocks.append(_Block(lora_A.reshape(count, shape[1]), lora_B.reshape(shape[0], count), weights))
        piece = piece[size:]
    return blocks


def _empty_block(shape: tuple[int, int], rows: int) -> _Block:
    blocks = _blocks_for([rows], shape, _BYTES * rows * sum(shape))
    return blocks[0]
