"""What the files of this package share: each matrix is stored as bytes, with one row per direction.

lora_B is therefore transposed. Fully trained tensors are not compressed, and keep the wire dtype.
"""

import os
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import product
from math import prod
from pathlib import Path

import numpy as np

from raflora.common.errors import OutOfBounds
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.lora.codec import (
    MAX_MAGNITUDE,
    Layout,
    StoredAdapter,
    extreme_of,
    from_wire,
    is_within,
    name_of_lora_A,
    name_of_lora_B,
    tensor_in,
    to_wire,
)
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.remainder import Codes, limited
from raflora.common.lora.tensor_file import TensorFile, check_header, start_bytes
from raflora.common.recipe.chat import Role
from raflora.common.system.threads import in_threads

type Piece = bytes | memoryview
type Content = bytes | Path

SCALE_BYTES = 4
_NAMES = {Role.LORA_A: name_of_lora_A, Role.LORA_B: name_of_lora_B, Role.CORE: name_of_core}
_SMALLEST_SCALE = 1e-20  # a row with a smaller one is zero, because processors differ on subnormal numbers


@dataclass(frozen=True)
class Matrix:
    """A factor or a core matrix."""

    name: str  # the wire name
    module: str
    role: Role
    rows: int
    width: int

    def rows_in(self, adapter: Adapter | StoredAdapter) -> Array:
        """Return its values in an adapter of this or a higher rank, [rows, width]."""
        if isinstance(adapter, StoredAdapter) or self.role is Role.CORE:
            values = tensor_in(adapter, self.name)
        else:
            factors = adapter.modules[self.module]
            values = factors.lora_A if self.role is Role.LORA_A else factors.lora_B
        return self.oriented(values)[: self.rows]

    def oriented(self, values: Array) -> Array:
        """Convert between an adapter's tensor and one row per direction, in either direction."""
        return values.T if self.role is Role.LORA_B else values

    def empty_rows(self, count: int) -> Array:
        """Return uninitialized rows, whose order in memory is that of an adapter's tensor."""
        return np.empty((count, self.width), np.float32, order="F" if self.role is Role.LORA_B else "C")

    def scaled(self, rows: Array, scaling: float) -> Array:
        """Convert effective rows to those of a client with this scaling."""
        return rows / np.float32(scaling) if self.role is Role.LORA_B and scaling != 1 else rows


@dataclass(frozen=True)
class RowLayout(TensorFile):
    """The layout of a compressed file. It has the tensor names of the ordinary file that it stands for."""

    ordinary: Layout

    @abstractmethod
    def row_bytes(self, matrix: Matrix) -> int:
        """Return the size of one row."""

    @cached_property
    def matrices(self) -> Mapping[str, Matrix]:
        """The compressed tensors by name."""
        shapes = self.ordinary.shapes
        found = {}
        for module, (role, name_of) in product(self.ordinary.spec.modules, _NAMES.items()):
            if (name := name_of(module.name)) in shapes:
                rows, width = reversed(shapes[name]) if role is Role.LORA_B else shapes[name]
                found[name] = Matrix(name, module.name, role, rows, width)
        return found

    @cached_property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """See TensorFile."""
        whole = {name: (1, prod(shape) * self.ordinary.number_bytes) for name, shape in self.ordinary.shapes.items()}
        return whole | {name: (matrix.rows, self.row_bytes(matrix)) for name, matrix in self.matrices.items()}

    @cached_property
    def num_values(self) -> int:
        """The number of values in all matrices."""
        return sum(matrix.rows * matrix.width for matrix in self.matrices.values())

    def pieces(self, codes_of: Callable[[Matrix], Codes], tensor_of: Callable[[str], Array]) -> Iterator[Piece]:
        """Yield the header and the tensors of a file with this layout. Both functions are called in threads."""
        yield self.header
        yield from in_threads(partial(self._piece, codes_of, tensor_of), self.shapes, num_values=self.num_values)

    def collected(self, codes_of: Callable[[Matrix], Codes], tensor_of: Callable[[str], Array]) -> Iterator[Piece]:
        """Like `pieces`, but without threads, for codes that are computed elsewhere."""
        yield self.header
        yield from map(partial(self._piece, codes_of, tensor_of), self.shapes)

    def _piece(self, codes_of: Callable[[Matrix], Codes], tensor_of: Callable[[str], Array], name: str) -> Piece:
        matrix = self.matrices.get(name)
        return codes_of(matrix).ravel().data if matrix else to_wire(tensor_of(name), self.ordinary.dtype, name)


class RowFile:
    """A compressed file in memory or on disk, which is read one tensor at a time."""

    def __init__(self, content: Content, layout: RowLayout, whose: str) -> None:
        """Raise AdapterMismatch or WrongSize unless the file has this layout."""
        self.layout = layout
        self.whose = whose
        self._content = content
        size_bytes = content.stat().st_size if isinstance(content, Path) else len(content)
        check_header(self._read(0, start_bytes(layout)), size_bytes, layout, whose)

    def codes(self, name: str) -> Codes:
        """Return a tensor's bytes, by row."""
        shape = self.layout.shapes[name]
        return np.frombuffer(self._read(self.layout.offsets[name], prod(shape)), np.uint8).reshape(shape)

    def tensor(self, name: str) -> Array:
        """Return the values of a fully trained tensor. Raises NotFinite or OutOfBounds."""
        return from_wire(self.codes(name).data, self.layout.ordinary.dtype, name, self.whose)

    def as_ordinary(self, layout: Layout, rows_of: Callable[[Matrix], Array]) -> Iterator[Piece]:
        """Yield an ordinary file with these rows, which it may overwrite, and this file's fully trained tensors."""

        def piece_of(name: str) -> Piece:
            matrix = self.layout.matrices.get(name)
            values = matrix.oriented(limited(rows_of(matrix))) if matrix else self.tensor(name)
            return to_wire(values, layout.dtype, name)

        yield layout.header
        yield from in_threads(piece_of, layout.shapes, num_values=layout.rank * layout.spec.per_rank)

    def _read(self, start: int, length: int) -> bytes:
        if not isinstance(self._content, Path):
            return self._content[start : start + length]
        descriptor = os.open(self._content, os.O_RDONLY)  # a file object takes longer than a small tensor
        try:
            content = os.pread(descriptor, length, start)
            while len(content) < length and (rest := os.pread(descriptor, length - len(content), start + len(content))):
                content += rest  # one call returns at most 2 GiB
            return content
        finally:
            os.close(descriptor)


def to_integers(rows: Array, dtype: str, min_scales: Array | float = 0.0, *, overwrites: bool = False) -> Codes:
    """Encode each row as a float32 scale followed by integers. Every machine computes the same bytes."""
    largest = np.maximum(rows.max(axis=1, keepdims=True), -rows.min(axis=1, keepdims=True))
    scales = np.maximum(largest / np.float32(np.iinfo(dtype).max), min_scales)
    scales[scales < _SMALLEST_SCALE] = 0.0
    steps = np.divide(rows, np.where(scales > 0, scales, np.float32(1)), out=rows if overwrites else None)
    codes = np.empty((len(rows), SCALE_BYTES + rows.shape[1] * np.dtype(dtype).itemsize), np.uint8)
    codes[:, :SCALE_BYTES].view("<f4")[:] = scales
    codes[:, SCALE_BYTES:].view(dtype)[:] = np.rint(steps, out=steps)
    return codes


def from_integers(codes: Codes, dtype: str, whose: str) -> tuple[Array, Array]:
    """Return the scales [rows, 1] and the integers that `to_integers` has encoded. Raises OutOfBounds."""
    scales = codes[:, :SCALE_BYTES].copy().view("<f4")
    if not is_within(scales, MAX_MAGNITUDE):
        raise OutOfBounds(f"{whose} holds a scale of {extreme_of(scales):g}; at most {MAX_MAGNITUDE:g} is accepted")
    return scales, codes[:, SCALE_BYTES:].view(dtype).astype(np.float32)
