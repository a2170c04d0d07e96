"""The leading singular triplets of an operator by warm-started block Golub-Kahan iteration.

A half pass multiplies a block of columns by the operator or by its transpose. Two bases grow alternately, P for the row
space and Q for the column space. Only T = Q^T W P is decomposed, and its truncated SVD is the best approximation within
the two bases. This is subspace iteration that keeps all earlier blocks, so a good start needs three or four half passes
and a flat spectrum a few more. The last half pass may multiply only the triplets, without growing a basis.

Two converged bases may both miss the same directions. Random probe columns search for these, initially together with
the second and third blocks. T and all small matrices are float64. This module knows nothing about clients or files.

SciPy and PROPACK are slower, a randomized SVD without iteration is less accurate, and the coordinator has no torch.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

import numpy as np

from raflora.common.lora.adapter import Array
from raflora.coordinator.aggregation.low_rank import SQUARED, Matrix, small_svd
from raflora.coordinator.aggregation.svd.panels import (
    Basis,
    combined,
    filled,
    gram_of,
    length,
    outside,
    polished,
    squared_lengths,
)

TOLERANCE = 2e-7  # excess error relative to the optimal truncation; a fifth of the guarantee, as it is only predicted
MAX_HALF_PASSES = 30
_PROBED = 2  # the half pass that also multiplies probes
PROBES = 8  # random columns in the first search; they detect what the start misses and what truncation removes
# PROBES random columns have a squared overlap below _MET / N with a given direction in N dimensions once in 4 million.
_MET = 0.1
_SEARCH_PASSES = 2  # the maximum number of half passes in one search
_STALE = 0.1  # a search is outdated once the triplets have gained this fraction of the outside energy that it estimated
_REFUSED = 1e-2  # a residual above this fraction of the last value rules out convergence, whatever the prediction
_ROUNDOFF = float(np.finfo(np.float32).eps)


class Operator(Protocol):
    """A matrix that is accessed only through products."""

    shape: tuple[int, int]

    def forward(self, columns: Array) -> Array:
        """Return W @ columns."""

    def backward(self, columns: Array) -> Array:
        """Return W^T @ columns."""


@dataclass(frozen=True)
class Triplets:
    """The columns of U, the singular values and the columns of V: at most `rank` triplets, all above the noise."""

    left: Matrix  # [m, live]
    values: Matrix  # [live], descending
    right: Matrix  # [n, live]
    energy_lost: float  # the estimated sum of all other squared singular values
    residual: float  # Frobenius norm of W^T U - V S over the last value, measured one half pass before the end
    half_passes: int
    is_converged: bool


@dataclass(frozen=True)
class _Ritz:
    """The SVD of T."""

    left: Matrix  # [columns of Q, at most rank]
    values: Matrix  # all, descending
    right: Matrix  # [columns of P, at most rank]
    behind: Matrix  # the next left vector, [columns of Q, 1], or empty


@dataclass(frozen=True)
class _Core:
    """The projected matrix T between two half passes."""

    T: Matrix  # [columns of Q, columns of P]
    rank: int

    @cached_property
    def ritz(self) -> _Ritz:
        """The SVD of T, computed lazily because not every half pass needs it."""
        left, values, right = small_svd(self.T, self.rank)
        return _Ritz(left[:, : self.rank], values, right, left[:, self.rank : self.rank + 1])


@dataclass(frozen=True)
class _Outside:
    """The component that a half pass found outside the basis, and T from before that half pass."""

    core: _Core
    gram: Matrix  # the Gram matrix of the newest block's images, minus their component inside the basis
    is_right: bool  # whether the block belongs to P

    def residual(self) -> float:
        """Return the residual of the triplets of `core`, from their coefficients in the multiplied block."""
        vectors = self.core.ritz.right if self.is_right else self.core.ritz.left
        parts = vectors[len(vectors) - len(self.gram) :]
        return float(np.sqrt(max(np.sum(parts * (self.gram @ parts)), 0.0)))


def leading_triplets(
    operator: Operator, start: Array, rank: int, *, noise: float, rng: np.random.Generator
) -> Triplets:
    """Compute the `rank` leading singular triplets. `start` ([n, l], any columns) is a guess of the row space.

    Singular values up to `noise` are the operator's own rounding error and count as zero. The iteration stops when the
    energy still to be gained is within TOLERANCE. The result is bit-reproducible on one BLAS thread.
    """
    iteration = _Iteration(operator, start, rank, noise=noise, rng=rng)
    while not iteration.is_over:
        iteration.advance()
    return iteration.result()


class _Iteration:
    """The state of the iteration. Each half pass depends on all earlier ones."""

    def __init__(self, operator: Operator, start: Array, rank: int, *, noise: float, rng: np.random.Generator) -> None:
        self._operator = operator
        self._rank = rank
        self._noise = noise
        self._rng = rng
        out_features, in_features = operator.shape
        self._new = filled(start, rank, rng)  # the block that the next half pass multiplies
        self._P = Basis(self._new, in_features, 3 * (rank + PROBES))
        self._Q = Basis(np.zeros((out_features, 0), np.float32), out_features, 2 * (rank + PROBES))
        self._core = _Core(np.zeros((0, rank)), rank)
        self._steps = 0  # half passes that grew a basis, alternating forward and backward
        # Half passes that grew no basis: searches for missed directions and the final refinement.
        self._extra_passes = 0
        self._hidden = np.inf  # the largest singular value that the last search found outside both bases
        self._is_settled = False  # whether the bases have stopped improving on their own
        self._fresh = rank  # columns in the newest block, excluding those that a search added
        self._reach = 0.0  # the 2-norm of what the last half pass found outside the basis
        self._outside = _Outside(self._core, np.zeros((0, 0)), is_right=True)
        self._counted = (0, 0)  # the shape of T at the last search
        self._captured_then = 0.0  # the triplets' energy at the last search
        self._beyond = 0.0  # the energy outside T at the last search, as estimated by the probes
        self._finished: Triplets | None = None  # the result of the final refinement, if it succeeded

    @property
    def is_over(self) -> bool:
        """Whether the iteration has converged or another half pass would exceed the budget."""
        needed = _SEARCH_PASSES + 1 if self._is_settled else 1
        return self.is_converged or self._steps + self._extra_passes + needed > MAX_HALF_PASSES

    @property
    def is_converged(self) -> bool:
        """Whether the remaining gain is below the tolerance and nothing large was found outside both bases."""
        is_settled = self._is_settled or self._finished is not None
        return is_settled and self._hidden <= self._last() and not self._is_stale

    @property
    def _is_stale(self) -> bool:
        """Whether the triplets have since captured much of the energy that the last search placed outside the bases."""
        return self._captured() - self._captured_then > _STALE * self._beyond

    def advance(self) -> None:
        """Run one half pass. If the bases have settled, search for missed directions first."""
        if self._is_settled and not self._finds_hidden():
            return
        if self._is_nearly_settled():
            self._finished = self._finish()
            if self._finished is not None:
                return
        self._steps += 1
        if self._steps % 2:
            self._forward()
        else:
            self._backward()
        self._is_settled = self._gains_nothing()

    def result(self) -> Triplets:
        """Return the result of the final refinement, or else the current triplets of the bases."""
        if self._finished is not None:
            return self._finished
        ritz = self._core.ritz
        values = ritz.values[: self._rank]
        live = int(np.count_nonzero(values > self._noise))
        values = values[:live]
        return Triplets(
            left=combined(self._Q.columns, ritz.left[:, :live]).astype(np.float64),
            values=values,
            right=polished(combined(self._P.columns, ritz.right[:, :live])),
            energy_lost=self._lost(),
            residual=self._outside.residual() / float(values[-1]) if live else 0.0,
            half_passes=self._steps + self._extra_passes,
            is_converged=self.is_converged,
        )

    def _forward(self) -> None:
        found = self._Q.extend(self._operator.forward(self._new), self._noise)
        if self._steps == _PROBED + 1:
            self._hidden = min(self._hidden, length(found.gram[self._fresh :, self._fresh :]))
        self._note_outside(found.gram, is_right=True)
        old = self._P.width - self._new.shape[1]
        above = np.hstack([self._core.T[:, :old], found.coefficients])
        below = np.hstack([np.zeros((len(found.triangle), old)), found.triangle])
        self._core = _Core(np.vstack([above, below]), self._rank)
        self._new = found.block
        self._fresh = found.block.shape[1]

    def _backward(self) -> None:
        count = self._new.shape[1]
        if self._steps == _PROBED:
            probes = outside(self._Q.columns, PROBES, self._rng)
            self._new = np.hstack([self._new, probes])
        everything = self._operator.backward(self._new)
        found = self._P.extend(everything[:, :count], self._noise)
        self._note_outside(found.gram, is_right=False)
        # T has no rows yet for the columns that a search added to Q.
        T = np.vstack([self._core.T, found.coefficients[:, self._fresh :].T])
        across = np.zeros((self._Q.width, found.block.shape[1]))
        across[self._Q.width - count :] = found.triangle.T
        self._core = _Core(np.hstack([T, across]), self._rank)
        self._new = found.block
        self._fresh = found.block.shape[1]
        if self._steps == _PROBED:
            self._probe(everything[:, count:])

    def _probe(self, images: Array) -> None:
        """Run the first search within regular half passes, by adding the probes' images to the newest block.

        The result stays valid until the end, because the bases only grow and leave less outside.
        """
        unknown = len(self._Q.columns) - self._Q.width
        self._note_energy(images, unknown)
        found = self._P.split(images, 0.0)
        self._hidden = 0.0
        if length(found.gram) * (unknown / _MET) ** 0.5 > self._last():
            self._P.append(found.block)
            self._new = np.hstack([self._new, found.block])
            self._hidden = np.inf

    def _finds_hidden(self) -> bool:
        """Search outside both bases with new probes, and return whether a large direction was added to the block.

        If more directions share a singular value than there are probes, the probes' Krylov space cannot reach them all.
        This search therefore uses as many probes as there are triplets. It measures a lower bound, so it never adds a
        direction needlessly.
        """
        # One basis is finished: all its images lie in the other basis, whose newest block has not been multiplied yet.
        finished, other = (self._P, self._Q) if self._steps % 2 else (self._Q, self._P)
        there = self._operator.forward
        back = self._operator.backward
        if finished is self._Q:
            there, back = back, there
        last = self._last()
        unknown = len(finished.columns) - finished.width
        count = min(max(PROBES, self._rank), unknown)
        self._hidden = 0.0
        images = there(outside(finished.columns, count, self._rng))
        self._extra_passes += 1
        self._note_energy(images, unknown)
        found = other.split(images, 0.0)
        if length(found.gram) * (unknown / _MET) ** 0.5 > last:
            images = back(found.block)
            self._extra_passes += 1
            finished.project(images)
            if length(gram_of(images)) > last:
                other.append(found.block)
                self._new = np.hstack([self._new, found.block])
                self._hidden = np.inf
        self._is_settled = self._hidden <= last and self._gains_nothing()
        return self._hidden > last

    def _note_energy(self, images: Array, unknown: int) -> None:
        """Estimate the energy outside the current T from the images of random columns outside the basis."""
        self._counted = self._core.T.shape
        self._captured_then = self._captured()
        self._beyond = float(np.sum(squared_lengths(images), dtype=np.float64)) * unknown / max(images.shape[1], 1)

    def _last(self) -> float:
        """Return the smallest singular value that qualifies a direction as one of the triplets."""
        values = self._core.ritz.values
        return max(float(values[self._rank - 1]) if len(values) >= self._rank else 0.0, self._noise)

    def _gains_nothing(self) -> bool:
        """Return whether the bases have stopped improving. Always False until the probes have been multiplied."""
        if self._steps < _PROBED or (self._steps == _PROBED and self._new.shape[1] > 0):
            return False
        # Rounding leaves a residual however small the last value is.
        rounding = self._noise * self._rank**0.5
        if self._outside.residual() > max(_REFUSED * self._last(), rounding):
            return False
        return bool(self._new.shape[1] == 0 or self._remaining() <= self._allowed())

    def _is_nearly_settled(self) -> bool:
        """Return whether one more half pass will converge, by extrapolating the same prediction one step."""
        is_affordable = self._steps + self._extra_passes + 2 <= MAX_HALF_PASSES  # leave room in case it is not the last
        if self._steps <= _PROBED or not is_affordable or self._hidden > self._last() or self._is_stale:
            return False
        values = self._core.ritz.values
        # Without a value after the last triplet, a better triplet cannot be ruled out.
        if len(values) <= self._rank or values[self._rank - 1] <= max(SQUARED * values[0], self._noise):
            return False
        return self._gain_of(self._following(self._residuals())) + self._overtaken() <= self._allowed()

    def _finish(self) -> Triplets | None:
        """Refine the triplets by multiplying one side and deriving the other from the result, without growing a basis.

        Returns None if the triplets are further from convergence than predicted. The bases are unchanged.
        """
        ritz = self._core.ritz
        is_right = self._steps % 2 == 0
        values = ritz.values[: self._rank]
        left = combined(self._Q.columns, ritz.left)
        right = combined(self._P.columns, ritz.right)
        images = self._operator.forward(right) if is_right else self._operator.backward(left)
        self._extra_passes += 1
        missed = images - (left if is_right else right) * values.astype(np.float32)
        residuals = squared_lengths(missed).astype(np.float64)
        residual = float(np.sqrt(np.sum(residuals)))
        if residual > _REFUSED * values[-1] or self._gain_of(self._following(residuals)) > self._allowed():
            return None
        wide = images.astype(np.float64)
        squares, turn = np.linalg.eigh(wide.T @ wide)
        squares = squares[::-1]
        turn = turn[:, ::-1]
        found = np.sqrt(squares)
        other = wide @ (turn / found)
        known = polished(combined(right, turn)) if is_right else combined(left, turn).astype(np.float64)
        lost = max(self._lost() - float(np.sum(squares) - np.sum(values**2)), 0.0)
        return Triplets(
            left=other if is_right else known,
            values=found,
            right=known if is_right else other,
            energy_lost=lost,
            residual=residual / float(values[-1]),
            half_passes=self._steps + self._extra_passes,
            is_converged=True,
        )

    def _note_outside(self, gram: Matrix, *, is_right: bool) -> None:
        self._reach = length(gram)
        if self._fresh:  # otherwise only probes were multiplied, and the triplets do not include them yet
            self._outside = _Outside(self._core, gram[: self._fresh, : self._fresh], is_right=is_right)

    def _remaining(self) -> float:
        """Return the energy that further half passes would add to the triplets, to first order."""
        return self._gain_of(self._residuals()) + self._overtaken()

    def _overtaken(self) -> float:
        """Return the energy by which the next value, still growing, would pass the last triplet after a half pass."""
        core = self._core
        ritz = self._core.ritz
        if ritz.behind.shape[1] == 0 or ritz.values[self._rank] <= self._noise:
            return 0.0
        value = ritz.values[self._rank]
        last = ritz.values[self._rank - 1]
        vector = ritz.behind if self._steps % 2 else core.T.T @ ritz.behind / value
        growth = (self._reach * float(np.linalg.norm(vector[len(vector) - self._new.shape[1] :]))) ** 2
        return max(float(value**2 - last**2) + growth, 0.0)

    def _residuals(self) -> Matrix:
        """Predict each triplet's squared residual outside the bases after the newest block is multiplied.

        The residual is the triplet's component in the block times the block's image outside the bases. That image is
        not known yet, so it is assumed to be as large as the one that produced the block.
        """
        ritz = self._core.ritz
        vectors = ritz.right if self._steps % 2 == 0 else ritz.left
        parts = vectors[len(vectors) - self._new.shape[1] :]
        squares: Matrix = self._reach**2 * np.sum(parts**2, axis=0)
        return squares

    def _following(self, residuals: Matrix) -> Matrix:
        """Predict the squared residuals one half pass later."""
        return self._reach**2 * residuals / self._core.ritz.values[: len(residuals)] ** 2

    def _gain_of(self, residuals: Matrix) -> float:
        """Return the energy that triplets with these squared residuals lack. A small spectral gap increases it."""
        values = self._core.ritz.values
        live = min(self._rank, int(np.count_nonzero(values > self._noise)))
        following = values[live] if live < len(values) else 0.0
        gaps = np.maximum(values[:live] ** 2 - following**2, _ROUNDOFF * values[:live] ** 2)
        return float(np.sum(residuals[:live] * values[:live] ** 2 / gaps))

    def _allowed(self) -> float:
        # A relative error of TOLERANCE is twice as large in energy. Gains below float32 precision do not count either.
        return 2.0 * TOLERANCE * self._lost() + (_ROUNDOFF * float(np.linalg.norm(self._core.ritz.values))) ** 2

    def _lost(self) -> float:
        """Return the energy outside the triplets. Without an up-to-date search, only the known part is counted."""
        lost = float(np.sum(self._core.ritz.values[self._rank :] ** 2))
        if not self._is_stale:
            T = self._core.T
            (rows, columns) = self._counted
            gained = float(np.sum(T[rows:] ** 2) + np.sum(T[:rows, columns:] ** 2))
            lost += max(self._beyond - gained, 0.0)
        return lost if lost > self._noise**2 else 0.0

    def _captured(self) -> float:
        return float(np.sum(self._core.ritz.values[: self._rank] ** 2))
