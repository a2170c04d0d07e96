"""Tall blocks of a few columns, and bases that grow by them.

The columns are kept in float32, as the products that they come from and go into; they are made orthonormal in float64,
as everything of a Gram matrix's size is. Nothing here knows operators or triplets.
"""

from dataclasses import dataclass

import numpy as np

from raflora.common.lora.adapter import Array
from raflora.coordinator.aggregation.low_rank import Matrix

_GRADED = 1e3  # of the condition: beyond it a panel is orthonormalised twice
_SINGULAR = 1e6  # beyond it the gram matrix, whose condition is the square, says too little
_ALIKE = 1e-4  # start columns of length one whose combinations are shorter are the same directions
_SKEWED = 3e-4  # a part within the basis: its square is what it takes from a column's length


class Basis:
    """Orthonormal columns that become more; room is made for several blocks at once."""

    def __init__(self, block: Array, rows: int, room: int) -> None:
        self._columns = np.empty((rows, room), np.float32)
        self.width = 0
        self.append(block)

    @property
    def columns(self) -> Array:
        """[rows, width], a view."""
        return self._columns[:, : self.width]

    def append(self, block: Array) -> None:
        """Columns that are orthonormal, and orthogonal to all others."""
        end = self.width + block.shape[1]
        if end > self._columns.shape[1]:
            grown = np.empty((len(self._columns), 2 * end), np.float32)
            grown[:, : self.width] = self.columns
            self._columns = grown
        self._columns[:, self.width : end] = block
        self.width = end

    def extend(self, panel: Array, floor: float) -> "Extension":
        """Append what a panel has outside of the basis, directions no longer than `floor` left out."""
        found = self.split(panel, floor)
        self.append(found.block)
        return found

    def split(self, panel: Array, floor: float) -> "Extension":
        """The same without appending it. Overwrites the panel."""
        coefficients = self.project(panel)
        block, triangle, gram = orthonormal(panel, floor)
        # What float32 left within the basis is not small beside a short direction: once more, now that none is short.
        again = self.project(block)
        coefficients += again @ triangle
        if np.any(np.abs(again) > _SKEWED):
            block, straight, _ = orthonormal(block, 0.0)
            triangle = straight @ triangle
        return Extension(block, coefficients, triangle, gram)

    def project(self, panel: Array) -> Matrix:
        """The coefficients of a panel's part within the basis, which is taken out of the panel."""
        coefficients = self.columns.T @ panel
        panel -= self.columns @ coefficients
        return coefficients.astype(np.float64)


@dataclass(frozen=True)
class Extension:
    """A panel by a basis: basis @ coefficients + block @ triangle."""

    block: Array  # orthonormal, outside of the basis as it was
    coefficients: Matrix
    triangle: Matrix
    gram: Matrix  # of the panel's part outside


def orthonormal(panel: Array, floor: float) -> tuple[Array, Matrix, Matrix]:
    """(basis, triangle, gram): panel = basis @ triangle with orthonormal columns, and the panel's own gram matrix.

    Directions of the panel that are no longer than `floor` are left out; then the triangle is none.
    """
    wide = panel.astype(np.float64)
    gram: Matrix = wide.T @ wide
    inverse, triangle, is_graded = _by_cholesky(gram, floor) or _by_eigenvalues(gram, floor)
    basis = wide @ inverse
    if is_graded:
        # The gram matrix squares the condition: once more, on a basis that is nearly orthonormal.
        again = _cholesky(basis.T @ basis)
        basis, triangle = basis @ np.linalg.inv(again), again @ triangle
    return basis.astype(np.float32), triangle, gram


def gram_of(panel: Array) -> Matrix:
    """In float64."""
    wide = panel.astype(np.float64)
    gram: Matrix = wide.T @ wide
    return gram


def _by_cholesky(gram: Matrix, floor: float) -> tuple[Matrix, Matrix, bool] | None:
    """What makes the panel orthonormal, its inverse, and whether that must be done again; None if it cannot."""
    try:
        triangle = _cholesky(gram)
    except np.linalg.LinAlgError:
        return None
    if len(triangle) == 0:
        return None
    inverse = np.linalg.inv(triangle)
    # The sides of a triangle do not bound its condition, the norms of the two do.
    reach = float(np.linalg.norm(inverse))  # no direction of the panel is shorter than one over it
    condition = float(np.linalg.norm(triangle)) * reach / len(triangle)
    if not (reach * floor < 1.0 and condition < _SINGULAR):
        return None
    return np.asarray(inverse, dtype=np.float64), triangle, condition > _GRADED


def _cholesky(gram: Matrix) -> Matrix:
    """The upper triangle."""
    return np.asarray(np.linalg.cholesky(gram).T, dtype=np.float64)


def _by_eigenvalues(gram: Matrix, floor: float) -> tuple[Matrix, Matrix, bool]:
    squares, vectors = np.linalg.eigh(gram)
    largest = float(squares[-1]) if len(squares) else 0.0
    kept = squares > max(floor**2, largest / _SINGULAR**2)
    roots = np.sqrt(squares[kept])
    return vectors[:, kept] / roots, roots[:, None] * vectors[:, kept].T, True


def length(gram: Matrix) -> float:
    """The 2-norm of a panel of few columns, by its gram matrix."""
    return float(np.sqrt(max(np.linalg.eigvalsh(gram)[-1], 0.0))) if len(gram) else 0.0


def squared_lengths(panel: Array) -> Array:
    """Of the columns."""
    return np.asarray(np.einsum("ij,ij->j", panel, panel))


def filled(start: Array, rank: int, rng: np.random.Generator) -> Array:
    """`rank` orthonormal columns: the start's directions, whatever their lengths, and random ones if they are fewer."""
    lengths = np.sqrt(squared_lengths(start))
    used = lengths > 0.0
    basis, _, _ = orthonormal(np.divide(start[:, used], lengths[used], dtype=np.float32), _ALIKE)
    if basis.shape[1] < rank:
        basis = np.hstack([basis, outside(basis, rank - basis.shape[1], rng)])
    return basis


def outside(basis: Array, count: int, rng: np.random.Generator) -> Array:
    """So many random orthonormal columns, orthogonal to the basis."""
    columns = rng.standard_normal((len(basis), count), dtype=np.float32)
    for _ in range(2):
        columns -= basis @ (basis.T @ columns)
    block, _, _ = orthonormal(columns, 0.0)
    return block


def combined(basis: Array, vectors: Matrix) -> Array:
    """The basis's columns combined by the vectors."""
    columns: Array = basis @ vectors.astype(np.float32)
    return columns


def polished(columns: Array) -> Matrix:
    """Columns that are orthonormal as float32 has it, as float64 has it."""
    wide = columns.astype(np.float64)
    # One step of Newton and Schulz: of an error of some float32 roundings it leaves the square.
    straight: Matrix = wide @ (1.5 * np.eye(wide.shape[1]) - 0.5 * (wide.T @ wide))
    return straight
