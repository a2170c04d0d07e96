"""A site's change in 1.6 bits per value, with error feedback.

    sent = ternary(update - slice + carried error)        next error = update - slice + carried error - sent

The coordinator adds what was sent to its exact slice, so a replica's error never enters the global adapter.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import numpy as np

from raflora.common.changes.replica import Replica, ReplicaLayout
from raflora.common.changes.row_file import Content, Matrix, Piece, RowFile, RowLayout, from_integers, to_integers
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.lora.codec import Layout, StoredAdapter, name_of_lora_A, name_of_lora_B, tensor_in
from raflora.common.lora.remainder import Codes, check_rows, dequantize_rows, quantize_rows, quantized_row_bytes
from raflora.common.recipe.adapter_steps import Role
from raflora.common.system.blas import single_threaded_blas

_ERROR_VALUE = "i1"  # an error's file has the layout of a replica


class ChangeLayout(RowLayout):
    """A row is that of a rotated remainder."""

    whats = "a change"

    def row_bytes(self, matrix: Matrix) -> int:
        """See RowLayout."""
        return quantized_row_bytes(matrix.width, "rotated")


@dataclass(frozen=True)
class CarriedError:
    """What a site's change of the last round has left out."""

    content: Content
    earlier: Replica  # from which that round started
    current: Replica


@dataclass(frozen=True)
class EncodedChange:
    """The file to upload, and the file that stays at the site, both in pieces."""

    change: list[Piece]
    error: list[Piece]


def encode_change(
    began: Adapter | StoredAdapter, ended: Adapter | StoredAdapter, layout: Layout, carried: CarriedError | None
) -> EncodedChange:
    """Encode the change from a slice to an update of this layout. Raises AdapterMismatch for a damaged error."""
    error_layout = ReplicaLayout(layout)
    earlier_errors = carried and RowFile(carried.content, error_layout, "the carried error")
    errors: dict[str, Codes] = {}

    def codes_of(matrix: Matrix) -> Codes:
        change = matrix.rows_in(ended)
        if matrix.role is not Role.CORE:  # a core starts at zero
            change = change - matrix.rows_in(began)
        if carried and earlier_errors:
            change = change + _no_larger(_in_current_directions(earlier_errors, matrix, carried), than=change)
        codes = quantize_rows(change, "rotated")
        sent = dequantize_rows(codes, matrix.width, "rotated", "own change")
        errors[matrix.name] = to_integers(change - sent, _ERROR_VALUE)
        return codes

    with single_threaded_blas():  # a restarted site must send the same bytes
        change = list(ChangeLayout(layout).pieces(codes_of, partial(tensor_in, ended)))
    error = error_layout.pieces(
        lambda matrix: errors.pop(matrix.name), lambda name: np.zeros(layout.shapes[name], np.float32)
    )
    return EncodedChange(change, list(error))


def check_change(content: Content, layout: Layout, whose: str) -> None:
    """Raise AdapterMismatch or a subclass unless the file is a valid change for an update of this layout."""
    file = RowFile(content, ChangeLayout(layout), whose)
    for name in layout.shapes:
        if matrix := file.layout.matrices.get(name):
            check_rows(file.codes(name), matrix.width, "rotated", f"{whose}: {name}")
        else:
            file.tensor(name)


def expand_change(
    content: Content, layout: Layout, previous: Adapter | StoredAdapter, scaling: float
) -> Iterator[Piece]:
    """Yield an ordinary update: the slice of the effective global adapter `previous`, plus the change."""
    file = RowFile(content, ChangeLayout(layout), "a change")

    def rows_of(matrix: Matrix) -> Array:
        change = dequantize_rows(file.codes(matrix.name), matrix.width, "rotated", file.whose)
        if matrix.role is Role.CORE:
            return change
        return change + matrix.scaled(matrix.rows_in(previous), scaling)

    return file.as_ordinary(layout, rows_of)


def _in_current_directions(errors: RowFile, matrix: Matrix, carried: CarriedError) -> Array:
    """Follow the rotation of the directions by the round's SVD. A part that has left the slice is dropped."""
    error: Array = np.multiply(*from_integers(errors.codes(matrix.name), _ERROR_VALUE, errors.whose))
    cosines = partial(carried.current.cosines, carried.earlier, rank=matrix.rows)
    of_inputs = cosines(name_of_lora_A(matrix.module))
    if matrix.role is Role.CORE:
        return np.asarray(cosines(name_of_lora_B(matrix.module)) @ error @ of_inputs.T, np.float32)
    return of_inputs @ error


def _no_larger(error: Array, *, than: Array) -> Array:
    """Scale an error down to the round's own change. The error of a clipped update must not come back later."""
    size = np.linalg.norm(error)
    most = np.linalg.norm(than)
    return error * np.float32(most / size) if size > most else error
