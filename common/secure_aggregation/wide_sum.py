"""The secure sum of head statistics: unweighted fixed-point words modulo 2^64, in a single segment.

The 16-bit words of a training round are too coarse, because the covariance is a small difference of large sums.
"""

from collections.abc import Iterable
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import OutOfBounds
from raflora.common.secure_aggregation.quantization import Numbers
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster

type WideWords = NDArray[np.uint64]

WIDE_WORD_BYTES = 8
STEP = 2.0**-20  # the value of one unit of a word
MAX_SUM = 2.0**42  # half of what a signed word can hold, which leaves room for rounding


def statistics_attempt(manifest_digest: str, exchange: int) -> Attempt:
    """Return the identifier of an exchange's sum. It enters every signature and key, and no round has the same one."""
    return Attempt(f"head-statistics/{manifest_digest}", 0, exchange)


def statistics_roster(attempt: Attempt, members: Iterable[Member], min_organisations: int) -> Roster:
    """Return the roster of an exchange. Statistics do not depend on ranks, so all members own one segment."""
    return Roster(attempt, tuple(replace(member, rank=1) for member in members), MAX_SUM, min_organisations)


def to_wide_words(values: Numbers, members: int) -> WideWords:
    """Quantize one member's values. Raises OutOfBounds if the sum of `members` such vectors could overflow."""
    if not np.abs(values).max() <= MAX_SUM / members:
        raise OutOfBounds(
            f"head statistics: a secure sum of {members} sites holds values up to {MAX_SUM / members:.3g}"
        )
    return np.rint(values / STEP).astype(np.int64).view(np.uint64)


def from_wide_words(words: WideWords) -> Numbers:
    """Dequantize words. A sum of words yields the sum of the values, to within half a STEP per member."""
    return words.view(np.int64).astype(np.float64) * STEP
