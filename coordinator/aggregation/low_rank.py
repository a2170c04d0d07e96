"""The truncated SVD of a product of tall factors, computed without forming the product.

For an m x n layer and R stacked directions, the matrix that is decomposed is min(m, R) x min(n, R). It is never larger
than the stacks themselves, and no m x n matrix is formed while R is below m or n. All computation is in float64. This
module knows nothing about clients, weights or files.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import AdapterMismatch
from raflora.coordinator.aggregation.certificate import MergeCertificate

Matrix = NDArray[np.floating[Any]]  # float64, except in svd/gram.py

_INDEPENDENT = 1e-6  # minimum norm of a reserve row's component outside the other rows; orthonormal rows far exceed it
_ROUNDOFF = float(np.finfo(np.float64).eps)
SQUARED = 1e-3  # down to this fraction of the largest value, Gram eigenvectors are as accurate as singular vectors
_FIRST_ROWS = 64  # these rows almost always suffice to show that a stack has no zero column
# Limits on the Frobenius condition number of unit-length columns. Up to the first, one Cholesky QR makes them
# orthonormal to about 1e-9, far below the float32 precision in which they are stored. Up to the second, two Cholesky
# QRs are as accurate as Householder QR.
_FIT_FOR_ONE = 2e3
_FIT_FOR_TWO = 1e6


@dataclass(frozen=True)
class LowRank:
    """A product `left @ right` in the canonical form of the global adapter."""

    left: Matrix  # [m, rank], U S: orthogonal columns of descending norm, exactly zero for empty directions
    right: Matrix  # [rank, n], V^T: orthonormal rows, including those of empty directions
    energy_lost: float  # sum of the squared singular values beyond the rank
    certificate: MergeCertificate


def truncate_product(left: Matrix, right: Matrix, reserve: Matrix, middle: Matrix | None = None) -> LowRank:
    """Return the best rank-len(reserve) approximation of `left @ right` or `left @ middle @ right`.

    `left` is [m, R] and `right` is [R, n], for any R. `reserve` ([rank, n], orthonormal rows) supplies the rows of
    directions that the product leaves empty. The result is bit-reproducible on one BLAS thread. Raises AdapterMismatch
    if rows of `reserve` are needed and are linearly dependent.
    """
    rank = len(reserve)
    if middle is None:
        # Drop zero-weight directions so that they cost nothing.
        if (used := _used(left)) is not None:
            left = left[:, used]
            right = right[used]
    else:
        if (used := _used(left)) is not None:
            left = left[:, used]
            middle = middle[used]
        if (used := _used(right.T)) is not None:
            right = right[used]
            middle = middle[:, used]
    columns = _compress(left)
    rows = _compress(right.T)
    between = columns.core if middle is None else columns.core @ middle
    U, sigma, V = small_svd(between @ rows.core.T, rank)
    sigma = sigma[sigma > _noise_of(columns, rows, middle)]
    live = min(rank, len(sigma))
    energy_lost = float(np.sum(sigma[live:] ** 2))
    captured = captured_share(float(np.sum(sigma[:live] ** 2)), energy_lost)
    return completed(
        columns.lift(U[:, :live] * sigma[:live]),
        rows.lift_rows(V[:, :live].T),
        reserve,
        energy_lost,
        MergeCertificate("exact", captured=captured),
    )


def truncate_by_squares(left: Matrix, right: Matrix, reserve: Matrix) -> LowRank | None:
    """Compute `truncate_product` from Gram matrices. It needs no bases, so it is faster even for similar columns.

    Returns None if this would be less accurate: the last direction is missing or is lost in the rounding of squares.
    """
    rank = len(reserve)
    directions = len(right)
    if not rank <= directions <= min(len(left), right.shape[1]):
        return None
    columns = left.T @ left
    rows = right @ right.T
    try:
        triangle = np.linalg.cholesky(columns).T
    except np.linalg.LinAlgError:
        return None
    across = triangle @ rows
    squares, vectors = np.linalg.eigh(across @ triangle.T)
    squares = squares[::-1]
    vectors = vectors[:, ::-1]
    # Compare with the terms' norms, not just the largest square: updates that cancel leave their rounding errors.
    terms = float(np.sqrt(columns.diagonal()) @ np.sqrt(rows.diagonal()))
    if not squares[rank - 1] * SQUARED**2 > _ROUNDOFF * terms**2:
        return None
    vectors = vectors[:, :rank] / np.sqrt(squares[:rank])
    energy_lost = float(np.sum(np.maximum(squares[rank:], 0.0)))
    captured = captured_share(float(np.sum(squares[:rank])), energy_lost)
    return completed(
        left @ (across.T @ vectors),
        (vectors.T @ triangle) @ right,
        reserve,
        energy_lost,
        MergeCertificate("exact", captured=captured),
    )


def small_svd(matrix: Matrix, rank: int) -> tuple[Matrix, Matrix, Matrix]:
    """Return a small matrix's left vectors, singular values and first `rank` right vectors. Vectors are columns."""
    squares, vectors = np.linalg.eigh(matrix @ matrix.T)
    squares = squares[::-1]
    vectors = vectors[:, ::-1]
    if len(squares) >= rank > 0 and squares[rank - 1] > SQUARED**2 * squares[0]:
        # Rounding turns a zero into a square of up to this size.
        values = np.sqrt(np.where(squares > len(squares) * _ROUNDOFF * squares[0], squares, 0.0))
        return vectors, values, matrix.T @ vectors[:, :rank] / values[:rank]
    # The squares of the small values would be lost in the rounding error of the largest one.
    left, values, right = np.linalg.svd(matrix, full_matrices=False)
    return left, values, right[:rank].T


def completed(
    columns: Matrix, rows: Matrix, reserve: Matrix, energy_lost: float, certificate: MergeCertificate
) -> LowRank:
    """Pad the nonzero directions to the rank of `reserve` and normalize their signs.

    `columns` is U S and `rows` is V^T. Both may be overwritten.
    """
    live = len(rows)
    if live < len(reserve):
        rows = np.vstack([rows, _complete(rows, reserve)])
        columns = np.hstack([columns, np.zeros((len(columns), len(reserve) - live))])
    signs = _signs(rows).astype(rows.dtype)
    columns *= signs
    rows *= signs[:, None]
    return LowRank(columns, rows, energy_lost, certificate)


def captured_share(captured: float, lost: float) -> float:
    """Return the fraction of the energy that is captured, or 1 if nothing is lost."""
    return captured / (captured + lost) if lost > 0.0 else 1.0


def product_singular_values(left: Matrix, right: Matrix) -> Matrix:
    """Return all min(m, n, R) singular values of `left @ right` in descending order, with rounding noise set to 0."""
    columns = _compress(left)
    rows = _compress(right.T)
    sigma = np.linalg.svd(columns.core @ rows.core.T, compute_uv=False)
    return np.where(sigma > _noise_of(columns, rows), sigma, np.float64(0.0))


@dataclass(frozen=True)
class _Compressed:
    """A stack factored as (columns @ transform) @ core, where the first factor is orthonormal. None is the identity."""

    columns: Matrix | None
    transform: Matrix | None
    core: Matrix

    @property
    def lengths(self) -> Matrix:
        """The norms of the stack's columns, which equal those of `core`'s columns."""
        return np.asarray(np.linalg.norm(self.core, axis=0))

    @property
    def side(self) -> int:
        """The number of rows in the stack."""
        return len(self.core if self.columns is None else self.columns)

    def lift(self, vectors: Matrix) -> Matrix:
        """Map column vectors from the space of `core` to the space of the stack."""
        if self.transform is not None:
            vectors = self.transform @ vectors
        return vectors if self.columns is None else self.columns @ vectors

    def lift_rows(self, vectors: Matrix) -> Matrix:
        """Map row vectors like `lift`, keeping each result row contiguous in memory."""
        if self.transform is not None:
            vectors = vectors @ self.transform.T
        return vectors if self.columns is None else vectors @ self.columns.T


def _compress(stack: Matrix) -> _Compressed:
    if stack.shape[1] >= stack.shape[0]:  # a QR would save nothing
        return _Compressed(None, None, stack)
    if thin := _by_cholesky(stack):
        return _Compressed(*thin)
    basis, core = np.linalg.qr(stack)  # Householder
    return _Compressed(basis, None, core)


def _by_cholesky(stack: Matrix) -> tuple[Matrix, Matrix, Matrix] | None:
    """Compute a QR by Cholesky, several times faster than Householder. Returns None for nearly dependent columns.

    A Gram matrix squares the condition number. If that matters, a second pass over the nearly orthonormal columns
    reduces the error to rounding level (CholeskyQR2, Fukaya et al. 2014).
    """
    triangle, inverse, condition = _triangle_of(stack)
    if condition <= _FIT_FOR_ONE:
        return stack, inverse, triangle
    if condition > _FIT_FOR_TWO:
        return None
    basis = stack @ inverse
    again, inverse, condition = _triangle_of(basis)
    return (basis, inverse, again @ triangle) if condition <= _FIT_FOR_ONE else None


def _triangle_of(stack: Matrix) -> tuple[Matrix, Matrix, float]:
    """Return the Gram matrix's upper Cholesky factor, its inverse and a condition bound (infinite on failure)."""
    try:
        triangle = np.asarray(np.linalg.cholesky(stack.T @ stack).T, dtype=np.float64)
        inverse = np.asarray(np.linalg.inv(triangle), dtype=np.float64)
    except np.linalg.LinAlgError:
        return stack, stack, np.inf
    # A triangular matrix's diagonal says little about its condition number, but the Frobenius norms bound it. Column
    # norms do not matter, because Cholesky's errors are relative to each column (Demmel 1989).
    lengths = np.linalg.norm(triangle, axis=0)
    return triangle, inverse, float(len(lengths) ** 0.5 * np.linalg.norm(inverse * lengths[:, None]))


def _used(stack: Matrix) -> NDArray[np.bool_] | None:
    """Return a mask of the nonzero columns, or None if the first rows already show that all are nonzero."""
    return None if stack[:_FIRST_ROWS].any(axis=0).all() else np.asarray(stack.any(axis=0))


def _noise_of(left: _Compressed, right: _Compressed, middle: Matrix | None = None) -> float:
    # QR and SVD errors are columnwise, so the product's rounding error is bounded by the sum of its terms' norms, not
    # by its own norm. Updates that cancel leave noise, which must not be mistaken for a direction.
    lengths = left.lengths if middle is None else left.lengths @ np.abs(middle)
    return float(max(left.side, right.side) * _ROUNDOFF * (lengths @ right.lengths))


def _complete(rows: Matrix, reserve: Matrix) -> Matrix:
    """Return len(reserve) - len(rows) additional orthonormal rows, derived from the rows of `reserve`.

    This is Gram-Schmidt with pivoting: each step takes the reserve row with the largest component outside the current
    rows. With orthonormal reserve rows and j rows to go, the squared components sum to at least j, so no pivot is tiny.
    """
    outside = _without(rows, _without(rows, reserve))
    taken: list[Matrix] = []
    for _ in range(len(reserve) - len(rows)):
        # Round so that ties go to the first row, which keeps untouched rows in their order.
        best = int(np.argmax(np.round(np.linalg.norm(outside, axis=1), 6)))
        basis = np.vstack([rows, *taken])
        row = _without(basis, outside[best : best + 1])
        norm = float(np.linalg.norm(row))
        if norm < _INDEPENDENT:
            raise AdapterMismatch("the previous lora_A has dependent rows; a global adapter's are orthonormal")
        taken.append(row / norm)
        outside = _without(taken[-1], outside)
    return np.vstack([np.zeros((0, rows.shape[1])), *taken])


def _without(basis: Matrix, rows: Matrix) -> Matrix:
    outside: Matrix = rows - (rows @ basis.T) @ basis
    return outside


def _signs(rows: Matrix) -> Matrix:
    """Return the signs that make each row's largest-magnitude entry positive. Ties go to the first entry."""
    largest = np.take_along_axis(rows, np.abs(rows).argmax(axis=1)[:, None], axis=1)[:, 0]
    return np.where(largest < 0.0, -1.0, 1.0)
