"""The leading singular triplets of an operator by warm-started block Golub-Kahan iteration.

A half pass is one multiplication of a block of columns by the operator or by its transpose. Two bases grow in turn,
P of the row space and Q of the column space, and T = Q^T W P is all that has to be decomposed: its truncated SVD is
the best that the two bases can say. It is subspace iteration that forgets nothing, so that a good start needs three or
four half passes and a flat spectrum a few more. The last one may be of the triplets alone, which needs no larger basis.
Two bases that have settled may both be blind to the same directions: random columns look for those, beside the second
and the third block at first. T and everything small is float64. Nothing here knows clients or files.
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

TOLERANCE = 2e-7  # of the error over that of the optimal truncation: a fifth of what is promised, for it is predicted
MAX_HALF_PASSES = 30
_PROBED = 2  # the half pass that multiplies probes too
PROBES = 8  # random columns of the first look: they meet what the start cannot see, and what is cut off
# A random frame of PROBES columns meets a given direction among N with a square below this over N once in 4 million.
_MET = 0.1
_LOOK = 2  # half passes of a look at most
_STALE = 0.1  # of the energy outside: a look after which the triplets have gained more says little of what is left
_REFUSED = 1e-2  # a residual, over the last value, with which nothing has converged whatever is predicted
_ROUNDOFF = float(np.finfo(np.float32).eps)


class Operator(Protocol):
    """A matrix that is known by what it does."""

    shape: tuple[int, int]

    def forward(self, columns: Array) -> Array:
        """W @ columns."""

    def backward(self, columns: Array) -> Array:
        """W^T @ columns."""


@dataclass(frozen=True)
class Triplets:
    """What was found: columns of U, values, columns of V; above the noise only, at most as many as asked for."""

    left: Matrix  # [m, live]
    values: Matrix  # [live], descending
    right: Matrix  # [n, live]
    energy_lost: float  # all other singular values squared, estimated
    residual: float  # of W^T U - V S over the last value, Frobenius; measured one half pass before the end
    half_passes: int
    is_converged: bool


@dataclass(frozen=True)
class _Ritz:
    """The SVD of T."""

    left: Matrix  # [columns of Q, at most rank]
    values: Matrix  # all, descending
    right: Matrix  # [columns of P, at most rank]
    behind: Matrix  # the next left vector, [columns of Q, 1], or none


@dataclass(frozen=True)
class _Core:
    """T between two half passes."""

    T: Matrix  # [columns of Q, columns of P]
    rank: int

    @cached_property
    def ritz(self) -> _Ritz:
        """Its SVD, for whoever asks: not after every half pass."""
        return _ritz_of(self.T, self.rank)


@dataclass(frozen=True)
class _Outside:
    """What a half pass found outside of the basis, and the core that it was not yet part of."""

    core: _Core
    gram: Matrix  # of the images of the newest block, without their part within the basis
    is_right: bool  # whether the block was one of P

    def residual(self) -> float:
        """Of the triplets of that core: their part in the block that was multiplied, as it came out."""
        vectors = self.core.ritz.right if self.is_right else self.core.ritz.left
        parts = vectors[len(vectors) - len(self.gram) :]
        return float(np.sqrt(max(np.sum(parts * (self.gram @ parts)), 0.0)))


def leading_triplets(
    operator: Operator, start: Array, rank: int, *, noise: float, rng: np.random.Generator
) -> Triplets:
    """The `rank` leading triplets; `start` ([n, l], any columns) is where the row space is expected.

    Singular values up to `noise` are rounding of the operator's own and are nothing. The same input gives the same
    bits on one BLAS thread. Stops when the energy that is still to be gained is less than TOLERANCE allows.
    """
    iteration = _Iteration(operator, start, rank, noise=noise, rng=rng)
    while not iteration.is_over:
        iteration.advance()
    return iteration.result()


class _Iteration:
    """The bases as they grow. An object because every half pass needs all that came before it."""

    def __init__(self, operator: Operator, start: Array, rank: int, *, noise: float, rng: np.random.Generator) -> None:
        self._operator, self._rank, self._noise, self._rng = operator, rank, noise, rng
        out_features, in_features = operator.shape
        self._new = filled(start, rank, rng)  # the block that the next half pass multiplies
        self._P = Basis(self._new, in_features, 3 * (rank + PROBES))
        self._Q = Basis(np.zeros((out_features, 0), np.float32), out_features, 2 * (rank + PROBES))
        self._core = _Core(np.zeros((0, rank)), rank)
        self._steps = 0  # half passes that let a basis grow, forward and backward in turn
        self._looks = 0  # half passes that let none grow: looks for what both miss, and the triplets' own last one
        self._hidden = np.inf  # a value outside of both bases, as large as the last look found any
        self._is_settled = False  # whether the bases gain no more by themselves
        self._fresh = rank  # columns of the newest block without what a look added
        self._reach = 0.0  # the 2-norm of what the last half pass found outside of the basis
        self._outside = _Outside(self._core, np.zeros((0, 0)), is_right=True)
        self._counted = (0, 0)  # the shape of T at the last look
        self._captured_then = 0.0  # the triplets' energy at the last look
        self._beyond = 0.0  # the energy outside of T at the last look, as probes estimate it
        self._finished: Triplets | None = None  # by a last half pass of their own

    @property
    def is_over(self) -> bool:
        """Whether another half pass would gain nothing, or cannot be afforded."""
        needed = _LOOK + 1 if self._is_settled else 1
        return self.is_converged or self._steps + self._looks + needed > MAX_HALF_PASSES

    @property
    def is_converged(self) -> bool:
        """Whether the remaining gain is below the tolerance, and nothing large was found outside of both bases."""
        is_settled = self._is_settled or self._finished is not None
        return is_settled and self._hidden <= self._last() and not self._is_stale

    @property
    def _is_stale(self) -> bool:
        """Whether the triplets hold much of what the last look still took for the energy outside of the bases."""
        return self._captured() - self._captured_then > _STALE * self._beyond

    def advance(self) -> None:
        """One half pass, and a look for what is hidden before it if nothing else is to be gained."""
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
        """What the bases hold now, or what the triplets' own last half pass made of it."""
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
            half_passes=self._steps + self._looks,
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
        self._new, self._fresh = found.block, found.block.shape[1]

    def _backward(self) -> None:
        count = self._new.shape[1]
        if self._steps == _PROBED:
            probes = outside(self._Q.columns, PROBES, self._rng)
            self._new = np.hstack([self._new, probes])
        everything = self._operator.backward(self._new)
        found = self._P.extend(everything[:, :count], self._noise)
        self._note_outside(found.gram, is_right=False)
        # T does not know yet what a look added to Q.
        T = np.vstack([self._core.T, found.coefficients[:, self._fresh :].T])
        across = np.zeros((self._Q.width, found.block.shape[1]))
        across[self._Q.width - count :] = found.triangle.T
        self._core = _Core(np.hstack([T, across]), self._rank)
        self._new, self._fresh = found.block, found.block.shape[1]
        if self._steps == _PROBED:
            self._probe(everything[:, count:])

    def _probe(self, images: Array) -> None:
        """The first look rides along: what probes outside of Q lead to goes forward with the newest block.

        It says as much at the end, for the bases grow and leave less outside.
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
        """Multiply fresh probes, there and back, by what neither basis knows; what is too large joins the newest block.

        More directions of equal value than there were probes leave a part that no Krylov space of theirs reaches, so
        that where there was one as many are looked for as there are triplets. What the look measures is a lower bound:
        nothing is ever added in vain.
        """
        # One basis is finished: all its images lie within the other one, whose newest block is not multiplied yet.
        finished, other = (self._P, self._Q) if self._steps % 2 else (self._Q, self._P)
        there, back = self._operator.forward, self._operator.backward
        if finished is self._Q:
            there, back = back, there
        last, unknown = self._last(), len(finished.columns) - finished.width
        count = min(max(PROBES, self._rank), unknown)
        self._hidden = 0.0
        images = there(outside(finished.columns, count, self._rng))
        self._looks += 1
        self._note_energy(images, unknown)
        found = other.split(images, 0.0)
        if length(found.gram) * (unknown / _MET) ** 0.5 > last:
            images = back(found.block)
            self._looks += 1
            finished.project(images)
            if length(gram_of(images)) > last:
                other.append(found.block)
                self._new = np.hstack([self._new, found.block])
                self._hidden = np.inf
        self._is_settled = self._hidden <= last and self._gains_nothing()
        return self._hidden > last

    def _note_energy(self, images: Array, unknown: int) -> None:
        """The energy outside of what T has so far, by the images of random columns there."""
        self._counted, self._captured_then = self._core.T.shape, self._captured()
        self._beyond = float(np.sum(squared_lengths(images), dtype=np.float64)) * unknown / max(images.shape[1], 1)

    def _last(self) -> float:
        """The least value that a direction needs to be one of the triplets."""
        values = self._core.ritz.values
        return max(float(values[self._rank - 1]) if len(values) >= self._rank else 0.0, self._noise)

    def _gains_nothing(self) -> bool:
        """Whether the bases gain no more by themselves. Probes must have been multiplied for that."""
        if self._steps < _PROBED or (self._steps == _PROBED and self._new.shape[1] > 0):
            return False
        # Rounding leaves a residual of its own, however small the last value is.
        rounding = self._noise * self._rank**0.5
        if self._outside.residual() > max(_REFUSED * self._last(), rounding):
            return False
        return bool(self._new.shape[1] == 0 or self._remaining() <= self._allowed())

    def _is_nearly_settled(self) -> bool:
        """Whether one half pass is all that is missing, by the same prediction carried one further."""
        is_affordable = self._steps + self._looks + 2 <= MAX_HALF_PASSES  # if it is not the last one after all
        if self._steps <= _PROBED or not is_affordable or self._hidden > self._last() or self._is_stale:
            return False
        values = self._core.ritz.values
        # Without a value behind the last triplet nobody knows whether there is a better one.
        if len(values) <= self._rank or values[self._rank - 1] <= max(SQUARED * values[0], self._noise):
            return False
        return self._gain_of(self._following(self._residuals())) + self._overtaken() <= self._allowed()

    def _finish(self) -> Triplets | None:
        """Multiply one side of the triplets, and take the other side from what comes out: nothing joins a basis.

        None if they are further from their end than predicted; the bases are as they were.
        """
        ritz, is_right = self._core.ritz, self._steps % 2 == 0
        values = ritz.values[: self._rank]
        left, right = combined(self._Q.columns, ritz.left), combined(self._P.columns, ritz.right)
        images = self._operator.forward(right) if is_right else self._operator.backward(left)
        self._looks += 1
        missed = images - (left if is_right else right) * values.astype(np.float32)
        residuals = squared_lengths(missed).astype(np.float64)
        residual = float(np.sqrt(np.sum(residuals)))
        if residual > _REFUSED * values[-1] or self._gain_of(self._following(residuals)) > self._allowed():
            return None
        wide = images.astype(np.float64)
        squares, turn = np.linalg.eigh(wide.T @ wide)
        squares, turn = squares[::-1], turn[:, ::-1]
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
            half_passes=self._steps + self._looks,
            is_converged=True,
        )

    def _note_outside(self, gram: Matrix, *, is_right: bool) -> None:
        self._reach = length(gram)
        if self._fresh:  # else the probes alone were multiplied, which the triplets do not have yet
            self._outside = _Outside(self._core, gram[: self._fresh, : self._fresh], is_right=is_right)

    def _remaining(self) -> float:
        """The energy that further half passes would add to the triplets, to first order."""
        return self._gain_of(self._residuals()) + self._overtaken()

    def _overtaken(self) -> float:
        """By how much the value behind the last triplet, which still grows, would exceed it after a half pass."""
        core, ritz = self._core, self._core.ritz
        if ritz.behind.shape[1] == 0 or ritz.values[self._rank] <= self._noise:
            return 0.0
        value, last = ritz.values[self._rank], ritz.values[self._rank - 1]
        vector = ritz.behind if self._steps % 2 else core.T.T @ ritz.behind / value
        growth = (self._reach * float(np.linalg.norm(vector[len(vector) - self._new.shape[1] :]))) ** 2
        return max(float(value**2 - last**2) + growth, 0.0)

    def _residuals(self) -> Matrix:
        """What multiplying the newest block would find outside of the bases, squared, by triplet.

        It is a triplet's part in the block times what the block leads to; the latter is not known yet, and is taken
        for as large as what led to the block.
        """
        ritz = self._core.ritz
        vectors = ritz.right if self._steps % 2 == 0 else ritz.left
        parts = vectors[len(vectors) - self._new.shape[1] :]
        squares: Matrix = self._reach**2 * np.sum(parts**2, axis=0)
        return squares

    def _following(self, residuals: Matrix) -> Matrix:
        """The residuals one half pass after these."""
        return self._reach**2 * residuals / self._core.ritz.values[: len(residuals)] ** 2

    def _gain_of(self, residuals: Matrix) -> float:
        """The energy that triplets with these residuals, squared, are short of. A close next value makes it more."""
        values = self._core.ritz.values
        live = min(self._rank, int(np.count_nonzero(values > self._noise)))
        following = values[live] if live < len(values) else 0.0
        gaps = np.maximum(values[:live] ** 2 - following**2, _ROUNDOFF * values[:live] ** 2)
        return float(np.sum(residuals[:live] * values[:live] ** 2 / gaps))

    def _allowed(self) -> float:
        # An error of TOLERANCE over the optimum is twice that in energy. What float32 cannot hold is not gained either.
        return 2.0 * TOLERANCE * self._lost() + (_ROUNDOFF * float(np.linalg.norm(self._core.ritz.values))) ** 2

    def _lost(self) -> float:
        """The energy of all that the triplets have not; before a look that is up to date, no more than is known of."""
        lost = float(np.sum(self._core.ritz.values[self._rank :] ** 2))
        if not self._is_stale:
            T, (rows, columns) = self._core.T, self._counted
            gained = float(np.sum(T[rows:] ** 2) + np.sum(T[:rows, columns:] ** 2))
            lost += max(self._beyond - gained, 0.0)
        return lost if lost > self._noise**2 else 0.0

    def _captured(self) -> float:
        return float(np.sum(self._core.ritz.values[: self._rank] ** 2))


def _ritz_of(matrix: Matrix, rank: int) -> _Ritz:
    """The singular values of a small matrix and the vectors of the first `rank`."""
    left, values, right = small_svd(matrix, rank)
    return _Ritz(left[:, :rank], values, right, left[:, rank : rank + 1])
