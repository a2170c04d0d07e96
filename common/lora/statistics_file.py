"""The file format of head statistics, and the checks that statistics from a site must pass.

A file holds the counts, the upper triangle of the second moment and the class sums, in canonical safetensors form. The
output layer determines its exact size. The checks reject values that no features can produce; they cannot tell invented
features from real ones.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from raflora.common.errors import NotFinite, OutOfBounds
from raflora.common.lora.head_statistics import HeadStatistics, Numbers, OutputLayer, label_impurity, site_impurity
from raflora.common.lora.tensor_file import TensorFile, check_header, start_bytes
from raflora.common.tasks import Target, task_spec

MAX_WIDTH = 8192  # the second moment of a wider layer takes more than 512 MiB of memory
MAX_FEATURE = 1024.0  # the largest root mean square of one feature over all records
MAX_TOKENS_PER_RECORD = 1 << 16
COUNTS = "counts"
SECOND_MOMENT = "second_moment"
SUMS = "sums"
_ROUNDING = 1e-6  # of the second moment's trace; rounding to float32 moves an eigenvalue by at most a quarter of this
_TINY = 1e-30  # lets statistics without any records pass


@dataclass(frozen=True)
class StatisticsLayout(TensorFile):
    """The file layout of head statistics. Sites send float32, and the coordinator keeps their sum in float64."""

    layer: OutputLayer
    is_sum: bool = False
    sums_impurity: bool = False  # in a secure sum, the site's label impurity follows the file's values

    @cached_property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Tensor shapes by name, in file order."""
        classes = self.layer.num_classes
        width = self.layer.width
        return {COUNTS: (classes,), SECOND_MOMENT: (width * (width + 1) // 2,), SUMS: (classes, width)}

    @property
    def dtype_code(self) -> str:
        """The safetensors name of the dtype."""
        return "F64" if self.is_sum else "F32"

    @property
    def whats(self) -> str:
        """A description of the file's content for error messages."""
        return f"a file of head statistics for {self.layer.num_classes} classes and {self.layer.width} features"

    @property
    def num_values(self) -> int:
        """The number of values in all tensors."""
        return sum(math.prod(shape) for shape in self.shapes.values())

    @property
    def num_words(self) -> int:
        """The length of a site's vector in a secure sum."""
        return self.num_values + self.sums_impurity


def max_count_of(task: str, num_examples: int) -> int:
    """Return the largest number of labeled feature vectors that this many records can have."""
    return num_examples * (MAX_TOKENS_PER_RECORD if task_spec(task).target is Target.TAGS else 1)


def encode_statistics(statistics: HeadStatistics, layout: StatisticsLayout) -> bytes:
    """Encode statistics in canonical form. A value that overflows the dtype becomes infinite."""
    triangle = statistics.second_moment[_upper_triangle(layout.layer.width)]
    with np.errstate(over="ignore"):
        parts = [part.astype(f"<f{layout.number_bytes}") for part in (statistics.counts, triangle, statistics.sums)]
    return b"".join([layout.header, *(part.tobytes() for part in parts)])


def decode_statistics(content: bytes, layout: StatisticsLayout, whose: str) -> HeadStatistics:
    """Decode statistics. Raises the errors of `read_values`."""
    return statistics_of(read_values(content, layout, whose), layout.layer)


def read_values(content: bytes, layout: StatisticsLayout, whose: str) -> Numbers:
    """Return all values of a file in file order. Raises AdapterMismatch, WrongSize or NotFinite."""
    check_header(content[: start_bytes(layout)], len(content), layout, whose)
    dtype = np.dtype(f"<f{layout.number_bytes}")
    for name, shape in layout.shapes.items():
        if not np.isfinite(np.frombuffer(content, dtype, math.prod(shape), layout.offsets[name])).all():
            raise NotFinite(f"{whose}: {name} contains NaN or infinity")
    return np.frombuffer(content, dtype, offset=len(layout.header)).astype(np.float64)


def statistics_of(values: Numbers, layer: OutputLayer) -> HeadStatistics:
    """Build statistics from their values in file order."""
    classes = layer.num_classes
    width = layer.width
    counts, triangle, sums = np.split(values, [classes, len(values) - classes * width])
    moment = np.empty((width, width))
    is_upper = _upper_triangle(width)
    moment[is_upper] = moment.T[is_upper] = triangle
    return HeadStatistics(counts.copy(), sums.reshape(classes, width).copy(), moment)


def secure_values(content: bytes, layout: StatisticsLayout, whose: str) -> Numbers:
    """Return what a site adds to a secure sum. Raises the errors of `read_values`."""
    values = read_values(content, layout, whose)
    # An impurity is a fraction over the site's public number of records. Unrounded, a sum of them could be taken apart.
    impurity = round(site_impurity(values[: layout.layer.num_classes]))
    return np.append(values, impurity) if layout.sums_impurity else values


def from_secure_sum(values: Numbers, layout: StatisticsLayout) -> tuple[HeadStatistics, float]:
    """Return the statistics and the sites' impurities in a sum of `secure_values`. Without those, no skew is seen."""
    total = statistics_of(values[: layout.num_values], layout.layer)
    return total, float(values[-1]) if layout.sums_impurity else label_impurity(total.counts)


def check_statistics(statistics: HeadStatistics, max_count: int, whose: str, *, error: float = 0.0) -> None:
    """Raise OutOfBounds unless at most `max_count` bounded feature vectors can have these finite statistics.

    `error` is the largest absolute error of a value, in addition to its rounding to float32.
    """
    counts = statistics.counts
    sums = statistics.sums
    moment = statistics.second_moment
    _check_counts(counts, max_count, whose)
    if len(empty := np.flatnonzero((counts == 0) & sums.any(axis=1))):
        raise OutOfBounds(f"{whose}: {SUMS} of class {empty[0]} is not zero, but the class has no records")
    if np.diag(moment).max() > counts.sum() * MAX_FEATURE**2:
        raise OutOfBounds(
            f"{whose}: {SECOND_MOMENT} of feature {np.diag(moment).argmax()} implies a root mean square above "
            f"{MAX_FEATURE:g}"
        )
    means = sums / np.maximum(counts, 1.0)[:, None]
    width = len(moment)
    of_sums = 2 * math.sqrt(width) * np.linalg.norm(means, axis=1).sum() + sums.size * error
    slack = float(_ROUNDING * abs(np.trace(moment)) + error * (width + of_sums) + _TINY)
    # The scatter around the class means is a sum of outer products, so none of its eigenvalues is negative.
    if _is_semidefinite(moment - means.T @ sums, slack):
        return
    if _is_semidefinite(moment.copy(), slack):
        raise OutOfBounds(f"{whose}: {SUMS} is larger than {SECOND_MOMENT} allows; they are not of the same features")
    raise OutOfBounds(f"{whose}: {SECOND_MOMENT} is not positive semi-definite, so no features can produce it")


def _upper_triangle(width: int) -> np.typing.NDArray[np.bool_]:
    return np.triu(np.ones((width, width), bool))


def _check_counts(counts: Numbers, max_count: int, whose: str) -> None:
    if len(wrong := np.flatnonzero((counts < 0) | (counts != np.rint(counts)))):
        raise OutOfBounds(
            f"{whose}: {COUNTS} of class {wrong[0]} is {counts[wrong[0]]:g}; a whole number, not negative, is expected"
        )
    if counts.sum() > max_count * (1 + 2.0**-24):  # float32 rounds a count above 2^24
        raise OutOfBounds(
            f"{whose}: {COUNTS} adds up to {counts.sum():.0f}, but the declared examples allow at most {max_count}"
        )


def _is_semidefinite(matrix: Numbers, slack: float) -> bool:
    """Return whether no eigenvalue is below -slack. Overwrites the matrix. Cholesky is far cheaper than `eigvalsh`."""
    matrix[np.diag_indices_from(matrix)] += slack
    try:
        return bool(np.isfinite(np.diag(np.linalg.cholesky(matrix))).all())
    except np.linalg.LinAlgError:
        return False
