"""A site's part in the private closed-form head: three sums over its features, bounded per privacy unit. No I/O.

Each feature vector x is whitened with what the earlier sums have shown, and scaled to unit length z. A unit then adds
the sum of a z^T over its vectors, where a is 1, z or the target, and a histogram of their lengths before scaling. That
contribution is clipped to length 1, which changes nothing for a unit with a single vector and class.
"""

from dataclasses import dataclass
from math import sqrt
from typing import Self, cast

import numpy as np

from raflora.common.errors import InvalidRequest
from raflora.common.lora.head_statistics import Numbers, OutputLayer
from raflora.common.privacy.queries import LENGTH_BINS, Query, matrix_shape

# The weights of the parts of a contribution. Their squares add up to 1.
LENGTH_WEIGHT = 0.25
MATRIX_WEIGHT = sqrt(1 - LENGTH_WEIGHT**2)
COUNT_WEIGHT = 0.3  # within a row of the class sums
DIRECTION_WEIGHT = sqrt(1 - COUNT_WEIGHT**2)
TOTAL_WEIGHT = 0.5  # with label sets or a number, of the last row, to which every record adds
TARGET_WEIGHT = sqrt(1 - TOTAL_WEIGHT**2)
BIN_LENGTHS = 2.0 ** (np.arange(LENGTH_BINS) / 2 - 12)
MAX_WHITENING_BYTES = 1 << 20
_MAX_GRAM = 1024  # vectors of one unit


@dataclass(frozen=True, eq=False)
class Whitening:
    """The map that subtracts the features' center and shortens their strongest directions."""

    center: Numbers  # [width]
    axes: Numbers  # [directions, width], orthonormal
    factors: Numbers  # [directions]

    @classmethod
    def from_bytes(cls, content: bytes, width: int) -> Self:
        """Parse the output of `to_bytes`. No content is the identity. Raises InvalidRequest."""
        content = content or bytes(4 * width)
        directions, rest = divmod(len(content) - 4 * width, 4 * (width + 1))
        if rest or directions < 0 or not np.isfinite(values := np.frombuffer(content, "<f4")).all():
            raise InvalidRequest(f"private head: {len(content)} bytes are not a whitening of {width} features")
        center, factors, axes = np.split(values.astype(np.float64), [width, width + directions])
        return cls(center, axes.reshape(directions, width), factors)

    def to_bytes(self) -> bytes:
        """Return the center, the factors and the axes as float32."""
        return np.concatenate([self.center, self.factors, self.axes.ravel()]).astype("<f4").tobytes()

    def shortened(self, rows: Numbers) -> Numbers:
        """Apply the linear part, which is symmetric."""
        return cast(Numbers, rows + ((rows @ self.axes.T) * (self.factors - 1)) @ self.axes)


class HeadSum:
    """One of the head's sums, to which a site's units are added one at a time."""

    def __init__(self, query: Query, layer: OutputLayer, whitening: Whitening) -> None:
        self._query = query
        self._layer = layer
        self._whitening = whitening
        self._matrix = np.zeros(matrix_shape(query, layer))
        self._lengths = np.zeros(LENGTH_BINS)
        self._waiting: list[tuple[Numbers, Numbers]] = []  # one product of many rows is far faster

    def add(self, features: Numbers, targets: Numbers) -> None:
        """Add a unit's features [vectors, width] and their `target_rows`. A vector that is not finite is left out."""
        whitened = self._whitening.shortened(features - self._whitening.center)
        lengths = np.linalg.norm(whitened, axis=1)
        is_used = np.isfinite(lengths) & (lengths > 0) & np.isfinite(targets).all(axis=1)
        right = whitened[is_used] / lengths[is_used, None]
        lengths = lengths[is_used]
        left = {Query.MEAN: np.ones((len(right), 1)), Query.MOMENTS: right}.get(self._query, targets[is_used])
        if self._query is Query.CLASSES:
            right = np.pad(DIRECTION_WEIGHT * right, ((0, 0), (0, 1)), constant_values=COUNT_WEIGHT)
        places = np.interp(np.log2(lengths + 1e-300), np.log2(BIN_LENGTHS), np.arange(LENGTH_BINS))
        bins = LENGTH_WEIGHT * np.maximum(1 - np.abs(places[:, None] - np.arange(LENGTH_BINS)), 0).sum(axis=0)
        square = np.vdot(left @ left.T, right @ right.T) if len(left) <= _MAX_GRAM else np.sum((left.T @ right) ** 2)
        kept = 1 / sqrt(max(1.0, MATRIX_WEIGHT**2 * square + bins @ bins))
        self._lengths += kept * bins
        self._waiting.append((kept * MATRIX_WEIGHT * left, right))
        if len(self._waiting) == 64:
            self._flush()

    def values(self) -> Numbers:
        """Return the sum so far."""
        self._flush()
        return np.concatenate([self._matrix.ravel(), self._lengths])

    def _flush(self) -> None:
        if self._waiting:
            left, right = (np.concatenate(side) for side in zip(*self._waiting, strict=True))
            self._matrix += left.T @ right
        self._waiting = []


def target_rows(labels: Numbers, layer: OutputLayer, *, of_labels: bool) -> Numbers:
    """Return the vector a for each label [vectors] or each row of targets [vectors, targets].

    For a label set, it marks the labels that are present and then those that are unknown (negative). For a number in
    standard units, the second part is zero.
    """
    if not layer.num_targets:
        return np.asarray(np.equal.outer(labels, np.arange(layer.num_classes)), np.float64)
    parts = (labels > 0, labels < 0) if of_labels else (np.clip(labels / 2, -1, 1), np.zeros_like(labels))
    return np.pad(TARGET_WEIGHT * np.hstack(parts).astype(np.float64), ((0, 0), (0, 1)), constant_values=TOTAL_WEIGHT)
