"""The replica: an 8-bit approximation of the global adapter, of which the coordinator and all sites hold equal bytes.

A patch turns one round's replica into the next. Each SVD rotates and reorders the directions, so a patch predicts a
factor's rows from those of the replica, and holds the rest in 1.6 bits per value:

    next replica = M replica + ternary(adapter - M replica)        M is [rank, rank], by least squares

The rest is taken against the exact adapter, so a patch also corrects the errors of those before it. M and the replica
are integers, whose product is exact with any BLAS. Rows stay rotated (remainder.py) until a site uses them.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from raflora.common.changes.references import Patch
from raflora.common.changes.row_file import (
    SCALE_BYTES,
    Content,
    Matrix,
    Piece,
    RowFile,
    RowLayout,
    from_integers,
    to_integers,
)
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.lora.codec import Layout, tensor_in
from raflora.common.lora.remainder import (
    Codes,
    RemainderLayout,
    dequantize_rows,
    quantize_rows,
    quantize_with_values,
    quantized_row_bytes,
    rotate,
    rotate_back,
    sampled,
)
from raflora.common.system.threads import in_threads, single_threaded_blas

_VALUE = "i1"
_WEIGHT = "<i2"
_EXACT_SUM = 2**24 // 128  # up to this sum of magnitudes in a row of M, its product is exact even in float32
_RIDGE = 1e-4  # relative to a row's squared length; it bounds M if rows are nearly dependent
_COSINE_COLUMNS = 16  # per direction; a carried error that follows such cosines gets noise of 1/16 of its energy


class ReplicaLayout(RowLayout):
    """A row is a scale and one byte per value."""

    whats = "a replica"

    def row_bytes(self, matrix: Matrix) -> int:
        """See RowLayout."""
        return SCALE_BYTES + matrix.width


class PatchLayout(RowLayout):
    """A row is that of M, followed by the ternary rest."""

    whats = "a patch"

    def row_bytes(self, matrix: Matrix) -> int:
        """See RowLayout."""
        return _weights_bytes(matrix) + quantized_row_bytes(matrix.width, "ternary")


@dataclass(frozen=True)
class PatchedMatrix:
    """One matrix in a patch, and in the replica to which that leads."""

    patch: Codes
    replica: Codes


class Replica:
    """A replica's file. Its methods yield other files in pieces, with few matrices in memory at a time."""

    def __init__(self, content: Content, layout: ReplicaLayout) -> None:
        """Raise AdapterMismatch or WrongSize unless the file has this layout."""
        self._file = RowFile(content, layout, "the replica")
        self._layout = layout

    def patch_matrix(self, name: str, adapter: Adapter) -> PatchedMatrix:
        """Bring one matrix close to that of an effective global adapter, which need not hold any other module."""
        _, held = self._integers(name)
        wanted = rotate(self._layout.matrices[name].rows_in(adapter))
        exact = _least_squares(sampled(wanted), sampled(held))
        weights = to_integers(exact, _WEIGHT, np.abs(exact).sum(axis=1, keepdims=True) / (_EXACT_SUM - len(exact)))
        predicted = _predicted(weights, held)
        wanted -= predicted
        rest, values = quantize_with_values(wanted, "ternary")
        predicted += values
        return PatchedMatrix(np.hstack([weights, rest]), to_integers(predicted, _VALUE, overwrites=True))

    def patch_to(self, adapter: Adapter) -> Iterator[Piece]:
        """Yield the patch that brings this replica close to an effective global adapter."""
        layout = PatchLayout(self._layout.ordinary)
        return layout.pieces(lambda each: self.patch_matrix(each.name, adapter).patch, partial(tensor_in, adapter))

    def patched(self, content: Content) -> Iterator[Piece]:
        """Yield the next replica. Raises AdapterMismatch or a subclass for an invalid patch."""
        patch = RowFile(content, PatchLayout(self._layout.ordinary), "the patch")

        def codes_of(matrix: Matrix) -> Codes:
            _, held = self._integers(matrix.name)
            weights, rest = np.hsplit(patch.codes(matrix.name), [_weights_bytes(matrix)])
            rows = _predicted(weights, held)
            rows += dequantize_rows(rest, matrix.width, "ternary", "the patch")
            return to_integers(rows, _VALUE, overwrites=True)

        return self._layout.pieces(codes_of, patch.tensor)

    def rank_slice(self, layout: Layout, scaling: float) -> Iterator[Piece]:
        """Yield the ordinary slice of a client with this layout and scaling."""

        def rows_of(matrix: Matrix) -> Array:
            rotated = self._rotated(matrix.name, slice(layout.rank))
            return matrix.scaled(rotate_back(rotated, out=matrix.empty_rows(layout.rank)), scaling)

        return self._file.as_ordinary(layout, rows_of)

    def remainder(self, rank: int) -> Iterator[Piece]:
        """Yield the remainder of a slice. It is not transferred, so it is always a fine one."""
        whole = self._layout.ordinary
        layout = RemainderLayout(whole.spec, rank, whole.rank, "fine")

        def piece_of(name: str) -> Piece:
            rows = self._rotated(name, slice(rank, None))
            return quantize_rows(rotate_back(rows, out=rows), "fine").tobytes()

        yield layout.header
        yield from in_threads(piece_of, layout.shapes, num_values=self._layout.num_values)

    def cosines(self, earlier: Replica, name: str, rank: int) -> Array:
        """Estimate the cosines between the first directions of a factor here (rows) and in an earlier replica."""
        integers = (each._file.codes(name)[:rank, SCALE_BYTES:].view(_VALUE) for each in (self, earlier))
        now, before = (sampled(each, _COSINE_COLUMNS).astype(np.float32) for each in integers)
        lengths = np.sqrt(np.outer(np.vecdot(now, now), np.vecdot(before, before)))
        return np.asarray(now @ before.T / np.maximum(lengths, 1), np.float32)

    def _rotated(self, name: str, which: slice) -> Array:
        scales, rows = self._integers(name, which)
        rows *= scales
        return rows

    def _integers(self, name: str, which: slice = slice(None)) -> tuple[Array, Array]:
        return from_integers(self._file.codes(name)[which], _VALUE, f"the replica's {name}")


def first_replica(adapter: Adapter, layout: ReplicaLayout) -> Iterator[Piece]:
    """Yield the replica of an adapter that no patch leads to: the initial one, or the target of a rollback."""
    return layout.pieces(lambda each: to_integers(rotate(each.rows_in(adapter)), _VALUE), partial(tensor_in, adapter))


def patches_to_apply(
    patches: Sequence[Patch], is_held: Callable[[str], bool], layout: ReplicaLayout
) -> Sequence[Patch]:
    """Return the patches since the latest replica that a site holds. Empty if it must or should download all."""
    most = layout.size_bytes // PatchLayout(layout.ordinary).size_bytes
    counts = range(1, min(len(patches), most) + 1)
    return next((patches[-count:] for count in counts if is_held(patches[-count].base_digest)), ())


def patch_bytes(whole: Layout) -> int:
    """Return the download of a site that holds the last round's replica. For narrow layers, that is the next one."""
    return min(PatchLayout(whole).size_bytes, ReplicaLayout(whole).size_bytes)


def _weights_bytes(matrix: Matrix) -> int:
    return SCALE_BYTES + np.dtype(_WEIGHT).itemsize * matrix.rows


def _least_squares(wanted: Array, held: Array) -> Array:
    with single_threaded_blas():  # a round that is aggregated again must give the same patch
        gram = (held @ held.T).astype(np.float64)
        gram += _RIDGE * max(1.0, gram.max()) * np.eye(len(gram))
        return np.linalg.solve(gram, held @ wanted.T).T.astype(np.float32)


def _predicted(weights: Codes, held: Array) -> Array:
    scales, integers = from_integers(weights, _WEIGHT, "the patch")
    exact: Any = np.float32 if np.abs(integers).sum(axis=1).max() <= _EXACT_SUM else np.float64
    rows: Array = np.matmul(integers, held, dtype=exact).astype(np.float32, copy=False)
    rows *= scales
    return rows
