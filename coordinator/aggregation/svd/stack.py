"""A module's raw factors as one operator W = sum_k lora_B_k diag(v_k) lora_A_k, applied block by block.

The product is never formed and the factors are never weighted in place. The weights apply only to the [R, l]
intermediate, so stored values are used unchanged. A block consists of whole clients in order, up to BLOCK_ROWS
directions. Blocks are the same whether they are cached between passes or reread, so caching cannot affect the result.
Data and products are float32.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from raflora.common.lora.adapter import Array
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.updates import Part

BLOCK_ROWS = 256  # directions multiplied at once; enough for efficient BLAS, and 6.3 MB for a 3072 x 3072 layer
KEPT_BYTES = 8 << 20  # the memory budget for blocks from files, covering both the cache and the reread buffer


@dataclass(frozen=True)
class WeightedPart:
    """A part of the stack and the weight of each of its directions."""

    part: Part
    weights: Matrix  # [rank]

    def __len__(self) -> int:
        """Return the number of directions."""
        return len(self.weights)


@dataclass(frozen=True)
class _Block:
    """The concatenated factors of several clients."""

    lora_A: Array  # [rows, in_features]
    lora_B: Array  # [out_features, rows]
    weights: Array  # [rows, 1]

    def narrowed(self, rows: int) -> _Block:
        """Return a smaller contiguous block that reuses the start of this block's memory."""
        lora_B = self.lora_B.reshape(-1)[: len(self.lora_B) * rows].reshape(len(self.lora_B), rows)
        return _Block(self.lora_A[:rows], lora_B, self.weights[:rows])


class Stack:
    """The operator W. It is not thread-safe, because uncached blocks share one buffer."""

    def __init__(self, entries: Sequence[WeightedPart], global_rank: int, *, kept_bytes: int) -> None:
        self.shape = entries[0].part.shape
        self.directions = sum(map(len, entries))
        self._groups = _grouped(entries)
        self._scratch = np.empty(self.shape[0] * max(map(len, entries)), np.float32)
        rows = [_rows_of(group) for group in self._groups]
        if _BYTES * sum(rows) * sum(self.shape) > kept_bytes:
            kept_bytes -= _BYTES * max(rows) * sum(self.shape)  # reserve the buffer for uncached blocks
        self._blocks_kept = _blocks_for(rows, self.shape, kept_bytes)
        spare_rows = max(rows[len(self._blocks_kept) :], default=0)
        [self._spare] = _blocks_for([spare_rows], self.shape, _BYTES * spare_rows * sum(self.shape))
        self.mean_rows = np.zeros((global_rank, self.shape[1]), np.float32)
        self._terms: list[float] = []
        for index in range(len(self._groups)):
            self._note(self._groups[index], self._load(index))

    @property
    def noise(self) -> float:
        """The largest singular value that float32 rounding alone can produce. Not finite if an update is not finite.

        Each client's term has an independent error, relative to the sum of its directions' norms (they may all be
        parallel). Updates that cancel leave this noise, which must not be mistaken for a direction. Each direction
        counts with its own weight, because using the largest weight for all would hide a sole owner's contribution.
        """
        return _NOISE * float(np.finfo(np.float32).eps) * float(np.linalg.norm(self._terms))

    def forward(self, columns: Array) -> Array:
        """Return W @ columns, [out_features, l]."""
        total = np.zeros((self.shape[0], columns.shape[1]), np.float32)
        product = np.empty_like(total)
        for block in self._blocks():
            inner = block.lora_A @ columns
            inner *= block.weights
            total += np.matmul(block.lora_B, inner, out=product)
        return total

    def backward(self, columns: Array) -> Array:
        """Return W^T @ columns, [in_features, l]."""
        total = np.zeros((self.shape[1], columns.shape[1]), np.float32)
        product = np.empty_like(total)
        for block in self._blocks():
            inner = block.lora_B.T @ columns
            inner *= block.weights
            total += np.matmul(block.lora_A.T, inner, out=product)
        return total

    def dense(self) -> Matrix:
        """Return W as a dense float64 matrix, the last resort for difficult layers and spectra."""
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

    def _note(self, group: Sequence[WeightedPart], block: _Block) -> None:
        """Accumulate the terms' norms and the weighted mean of lora_A during the first pass."""
        with np.errstate(over="ignore", invalid="ignore"):
            rows = np.einsum("ij,ij->i", block.lora_A, block.lora_A).astype(np.float64)
            columns = np.einsum("ij,ij->j", block.lora_B, block.lora_B).astype(np.float64)
            norms = np.sqrt(rows * columns)
            weighted = np.empty_like(self.mean_rows)
            start = 0
            for entry in group:
                rank = len(entry)
                end = start + rank
                self._terms.append(float(norms[start:end] @ np.abs(entry.weights)))
                self.mean_rows[:rank] += np.multiply(
                    block.lora_A[start:end], block.weights[start:end], out=weighted[:rank]
                )
                start = end


_BYTES = 4  # per float32 value
# Bytes per allocation: more than a huge page, but less than the allocator retains for the next module
# (common/system/memory.py).
_PIECE = 16 << 20
_NOISE = 4.0  # updates that cancel leave less than this many roundoffs (tests/unit/test_aggregation_iterated.py)


def _grouped(entries: Sequence[WeightedPart]) -> list[list[WeightedPart]]:
    groups: list[list[WeightedPart]] = [[]]
    rows = 0
    for entry in entries:
        if groups[-1] and rows + len(entry) > BLOCK_ROWS:
            groups.append([])
            rows = 0
        groups[-1].append(entry)
        rows += len(entry)
    return groups


def _rows_of(group: Sequence[WeightedPart]) -> int:
    return sum(map(len, group))


def _blocks_for(rows: Sequence[int], shape: tuple[int, int], kept_bytes: int) -> list[_Block]:
    """Allocate as many leading blocks as fit. Blocks share allocations, because separate ones would get small pages."""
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
