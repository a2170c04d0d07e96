"""Panels (tall blocks of a few columns) and orthonormal bases that grow panel by panel.

Columns are stored in float32, like the products that produce and consume them. Orthonormalization and all matrices of
Gram matrix size use float64. This module knows nothing about operators or singular triplets.
"""

from dataclasses import dataclass
from typing import cast

import numpy as np

from raflora.common.lora.adapter import Array
from raflora.coordinator.aggregation.low_rank import Matrix

_GRADED = 1e3  # above this condition number, a panel is orthonormalized twice
_SINGULAR = 1e6  # above this condition number, the Gram matrix (which squares it) is too inaccurate
_ALIKE = 1e-4  # unit start columns count as dependent if a combination of them is shorter than this
_SKEWED = 3e-4  # tolerated component inside the basis; removing it shortens a column by about its square


class Basis:
    """A growing set of orthonormal columns, with storage preallocated for several blocks."""

    def __init__(self, block: Array, rows: int, room: int) -> None:
        self._columns = np.empty((rows, room), np.float32)
        self.width = 0
        self.append(block)

    @property
    def columns(self) -> Array:
        """A [rows, width] view of the columns."""
        return self._columns[:, : self.width]

    def append(self, block: Array) -> None:
        """Append columns that are orthonormal and orthogonal to the basis."""
        end = self.width + block.shape[1]
        if end > self._columns.shape[1]:
            grown = np.empty((len(self._columns), 2 * end), np.float32)
            grown[:, : self.width] = self.columns
            self._columns = grown
        self._columns[:, self.width : end] = block
        self.width = end

    def extend(self, panel: Array, floor: float) -> Extension:
        """Append the panel's component outside the basis, dropping directions no longer than `floor`."""
        found = self.split(panel, floor)
        self.append(found.block)
        return found

    def split(self, panel: Array, floor: float) -> Extension:
        """Split a panel into its components inside and outside the basis, without appending. Overwrites the panel."""
        coefficients = self.project(panel)
        block, triangle, gram = orthonormal(panel, floor)
        # float32 leaves an error inside the basis that is large for a short direction. Project again after normalizing.
        again = self.project(block)
        coefficients += again @ triangle
        if np.any(np.abs(again) > _SKEWED):
            block, straight, _ = orthonormal(block, 0.0)
            triangle = straight @ triangle
        return Extension(block, coefficients, triangle, gram)

    def project(self, panel: Array) -> Matrix:
        """Subtract the panel's component inside the basis in place, and return its coefficients."""
        coefficients = self.columns.T @ panel
        panel -= self.columns @ coefficients
        return cast(Matrix, coefficients.astype(np.float64))


@dataclass(frozen=True)
class Extension:
    """A panel decomposed as basis @ coefficients + block @ triangle."""

    block: Array  # orthonormal, and orthogonal to the basis before the extension
    coefficients: Matrix
    triangle: Matrix
    gram: Matrix  # the Gram matrix of the panel's component outside the basis


def orthonormal(panel: Array, floor: float) -> tuple[Array, Matrix, Matrix]:
    """Return (basis, triangle, gram), where panel = basis @ triangle, basis is orthonormal and gram is the panel's.

    Directions no longer than `floor` are dropped, in which case `triangle` is not triangular.
    """
    wide = panel.astype(np.float64)
    gram: Matrix = wide.T @ wide
    inverse, triangle, is_graded = _by_cholesky(gram, floor) or _by_eigenvalues(gram, floor)
    basis = wide @ inverse
    if is_graded:
        # The Gram matrix squares the condition number, so repeat on the nearly orthonormal basis.
        again = _cholesky(basis.T @ basis)
        basis = basis @ np.linalg.inv(again)
        triangle = again @ triangle
    return basis.astype(np.float32), triangle, gram


def gram_of(panel: Array) -> Matrix:
    """Return the panel's Gram matrix in float64."""
    wide = panel.astype(np.float64)
    gram: Matrix = wide.T @ wide
    return gram


def _by_cholesky(gram: Matrix, floor: float) -> tuple[Matrix, Matrix, bool] | None:
    """Return the orthonormalizing transform, its inverse and whether a second pass is needed, or None on failure."""
    try:
        triangle = _cholesky(gram)
    except np.linalg.LinAlgError:
        return None
    if len(triangle) == 0:
        return None
    inverse = np.linalg.inv(triangle)
    # A triangular matrix's diagonal does not bound its condition number, but its norm and that of its inverse do.
    reach = float(np.linalg.norm(inverse))  # no direction of the panel is shorter than 1 / reach
    condition = float(np.linalg.norm(triangle)) * reach / len(triangle)
    if not (reach * floor < 1.0 and condition < _SINGULAR):
        return None
    return np.asarray(inverse, dtype=np.float64), triangle, condition > _GRADED


def _cholesky(gram: Matrix) -> Matrix:
    """Return the upper Cholesky factor."""
    return np.asarray(np.linalg.cholesky(gram).T, dtype=np.float64)


def _by_eigenvalues(gram: Matrix, floor: float) -> tuple[Matrix, Matrix, bool]:
    squares, vectors = np.linalg.eigh(gram)
    largest = float(squares[-1]) if len(squares) else 0.0
    kept = squares > max(floor**2, largest / _SINGULAR**2)
    roots = np.sqrt(squares[kept])
    return vectors[:, kept] / roots, roots[:, None] * vectors[:, kept].T, True


def length(gram: Matrix) -> float:
    """Return the 2-norm of a narrow panel from its Gram matrix."""
    return float(np.sqrt(max(np.linalg.eigvalsh(gram)[-1], 0.0))) if len(gram) else 0.0


def squared_lengths(panel: Array) -> Array:
    """Return the squared norm of each column."""
    return np.asarray(np.einsum("ij,ij->j", panel, panel))


def filled(start: Array, rank: int, rng: np.random.Generator) -> Array:
    """Return `rank` orthonormal columns: the directions of `start` at any length, padded with random ones."""
    lengths = np.sqrt(squared_lengths(start))
    used = lengths > 0.0
    basis, _, _ = orthonormal(np.divide(start[:, used], lengths[used], dtype=np.float32), _ALIKE)
    if basis.shape[1] < rank:
        basis = np.hstack([basis, outside(basis, rank - basis.shape[1], rng)])
    return basis


def outside(basis: Array, count: int, rng: np.random.Generator) -> Array:
    """Return `count` random orthonormal columns that are orthogonal to the basis."""
    columns = rng.standard_normal((len(basis), count), dtype=np.float32)
    for _ in range(2):
        columns -= basis @ (basis.T @ columns)
    block, _, _ = orthonormal(columns, 0.0)
    return block


def combined(basis: Array, vectors: Matrix) -> Array:
    """Return basis @ vectors in float32."""
    columns: Array = basis @ vectors.astype(np.float32)
    return columns


def polished(columns: Array) -> Matrix:
    """Refine columns that are orthonormal to float32 precision to float64 precision."""
    wide = columns.astype(np.float64)
    # One Newton-Schulz step squares the error, which starts at a few float32 roundoffs.
    straight: Matrix = wide @ (1.5 * np.eye(wide.shape[1]) - 0.5 * (wide.T @ wide))
    return straight
