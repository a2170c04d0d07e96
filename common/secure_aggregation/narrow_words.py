"""The changes of LoRA factors in 8 bits per value. Two values share a word, so masks and sums work as for any other.

Each direction is rotated, which makes its values nearly normal, and is no longer than a public bound. Rounding is
stochastic, so the sum is unbiased, and no error is carried from one sum into another.
"""

from collections.abc import Sequence
from math import ceil, hypot, sqrt

import numpy as np

from raflora.common.lora.adapter import Array
from raflora.common.lora.remainder import rotate, rotate_back, sampled
from raflora.common.secure_aggregation.crypto import MaskStream
from raflora.common.secure_aggregation.quantization import Numbers, Words

MAX_NARROW_MEMBERS = 16  # with more, their rounding errors would be a large part of the sum
MIN_BOUND = 1e-6  # this and the next are multiples of a roster's limit
MAX_BOUND = 1e3
_MIN_HEADROOM = 1.5
_STEPS = 28  # the root mean square at the bound; a sum wraps around only beyond 4.5 times that
_SEED_VALUES = 64  # of each rotated direction; every one of them depends on the whole direction
_ROUNDING_VARIANCE = 1 / 6  # of one member's value, in squared steps


def headroom_of(members: int) -> float:
    """Return the bound over the length that the last sum suggests for a site's change of a direction.

    Few members add little rounding noise, which leaves room for a site with another optimizer.
    """
    return _MIN_HEADROOM * sqrt(max(1.0, MAX_NARROW_MEMBERS / members))


def rounding_error(weights: Sequence[float], members: int) -> float:
    """Estimate a sum's rounding error over its size, for unrelated changes that arrived with these weights."""
    return sqrt(_ROUNDING_VARIANCE * len(weights)) * headroom_of(members) / (_STEPS * hypot(*weights))


def narrow_words_of(width: int) -> int:
    """Return the number of words for one direction."""
    return ceil(width / 2)


def to_narrow_words(rows: Array, weight: Numbers | float, bound: float) -> tuple[Words, float]:
    """Return the weighted words of some directions, and the mean share of their length that was above the bound.

    A long direction is scaled down. If its values were clipped, a small bound would leave a sum of weighted signs,
    which could be taken apart.
    """
    width = rows.shape[1]
    steps = rotate(rows)
    kept = bound / np.maximum(np.sqrt(np.vecdot(steps, steps), dtype=np.float64), bound)
    steps *= (kept * weight / _step(bound, width)).astype(np.float32)[:, None]
    # The values are the seed, because known thresholds would reveal which member has crossed one.
    drawn = np.zeros(steps.size, np.uint8)
    MaskStream(steps[:, :_SEED_VALUES].tobytes(), 0).add_to(drawn)
    offsets = drawn.reshape(steps.shape).astype(np.float32)
    offsets -= 127.5
    offsets *= 1 / 256
    steps += offsets
    values = np.empty((len(rows), 2 * narrow_words_of(width)), "<i2")
    values[:, :width] = np.rint(steps, out=steps)
    values[:, width:] = 0
    pairs = values.reshape(-1).view("<u4")
    return pairs.astype(np.uint16) + ((pairs >> 16).astype(np.uint16) << 8), float(1 - kept.mean())


def from_narrow_words(words: Words, width: int, bound: float, *, out: Array | None = None) -> Array:
    """Return the directions that a sum of words stands for."""
    rows = _steps_in(words, width)
    rows *= _step(bound, width)
    return rotate_back(rows, out=rows if out is None else out)


def narrow_square(words: Words, width: int, bound: float) -> float:
    """Estimate the sum of the squares of `from_narrow_words`, which the rotation does not change."""
    sample = sampled(words.reshape(-1, narrow_words_of(width)), per_row=0)
    steps = _steps_in(sample, 2 * sample.shape[1])
    return float(np.vecdot(steps, steps).sum(dtype=np.float64)) * _step(bound, width) ** 2 * words.size / sample.size


def _steps_in(words: Words, width: int) -> Array:
    # A negative first value has borrowed 1 from the second.
    pairs = np.asarray((words + 0x80) ^ 0x80, "<u2")
    return pairs.view(np.int8).reshape(-1, 2 * narrow_words_of(width))[:, :width].astype(np.float32)


def _step(bound: float, width: int) -> float:
    return bound / sqrt(width) / _STEPS
