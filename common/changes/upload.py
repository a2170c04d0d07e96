"""A site's change in 1.6 bits per value, with error feedback.

    sent = ternary(update - slice + carried error)        next error = update - slice + carried error - sent

The coordinator adds what was sent to its exact slice, so a replica's error never enters the global adapter.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from raflora.common.changes.replica import Replica, ReplicaLayout
from raflora.common.changes.row_file import Content, Matrix, Piece, RowFile, RowLayout, from_integers, to_integers
from raflora.common.lora.adapter import Adapter, Array
from raflora.common.lora.codec import Layout, StoredAdapter, change_of, name_of_lora_A, name_of_lora_B, tensor_in
from raflora.common.lora.remainder import (
    Codes,
    check_rows,
    dequantize_rows,
    limited,
    quantize_with_values,
    quantized_row_bytes,
    rotate,
    rotate_back,
)
from raflora.common.recipe.chat import Role
from raflora.common.system.threads import in_threads, single_threaded_blas

_ERROR_VALUE = "i1"  # an error's file has the layout of a replica, and its rows are rotated too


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
    is_rotated: bool = True  # its rows are stored like those of a change


@dataclass(frozen=True)
class EncodedChange:
    """The file to upload, and the file that stays at the site, both in pieces."""

    change: list[Piece]
    error: list[Piece]


@single_threaded_blas()
def encode_change(
    began: Adapter | StoredAdapter, ended: Adapter | StoredAdapter, layout: Layout, carried: CarriedError | None
) -> EncodedChange:
    """Encode the change from a slice to an update of this layout. Raises AdapterMismatch for a damaged error."""
    error_layout = ReplicaLayout(layout)
    earlier_errors = carried and RowFile(carried.content, error_layout, "the carried error")
    cosines = _cosines(carried, error_layout) if carried else {}
    errors: dict[str, Codes] = {}

    def codes_of(matrix: Matrix) -> Codes:
        if matrix.role is Role.CORE:  # it starts at zero
            change = rotate(matrix.rows_in(ended))
        else:
            change = rotate(matrix.oriented(change_of(matrix.name, began, ended)), overwrites=True)
        if carried and earlier_errors:
            scales, rows = from_integers(earlier_errors.codes(matrix.name), _ERROR_VALUE, earlier_errors.whose)
            rows = rows if carried.is_rotated else rotate(rows)
            change += _no_larger(_in_current_directions(scales, rows, matrix, cosines), than=change)
        codes, sent = quantize_with_values(limited(change), "rotated")
        change -= sent
        errors[matrix.name] = to_integers(change, _ERROR_VALUE, overwrites=True)
        return codes

    change = list(ChangeLayout(layout).pieces(codes_of, partial(tensor_in, ended)))
    error = error_layout.collected(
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


def _cosines(carried: CarriedError, layout: RowLayout) -> dict[str, Array]:
    """Return how the round's SVD has rotated the directions that the errors refer to, by factor."""
    cores = {each.module: each.rows for each in layout.matrices.values() if each.role is Role.CORE}
    ranks = {name_of_lora_A(module.name): layout.ordinary.rank for module in layout.ordinary.spec.modules}
    ranks |= {name_of(module): rank for module, rank in cores.items() for name_of in (name_of_lora_A, name_of_lora_B)}

    def of_factor(name: str) -> tuple[str, Array]:
        return name, carried.current.cosines(carried.earlier, name, ranks[name])

    return dict(in_threads(of_factor, ranks, num_values=max(ranks.values()) * layout.ordinary.spec.per_rank))


def _in_current_directions(scales: Array, rows: Array, matrix: Matrix, cosines: Mapping[str, Array]) -> Array:
    """Follow the rotation of the directions by the round's SVD. A part that has left the slice is dropped."""
    of_inputs = cosines[name_of_lora_A(matrix.module)][: matrix.rows, : matrix.rows]
    if matrix.role is Role.CORE:
        core = cosines[name_of_lora_B(matrix.module)] @ (scales * rotate_back(rows)) @ of_inputs.T
        return rotate(np.asarray(core, np.float32))
    return np.asarray((of_inputs * scales.T) @ rows, np.float32)


def _no_larger(error: Array, *, than: Array) -> Array:
    """Scale an error down to the round's own change. The error of a clipped update must not come back later."""
    size = np.linalg.norm(error)
    most = np.linalg.norm(than)
    return error * np.float32(most / size) if size > most else error
