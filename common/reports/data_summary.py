"""The summary of one site's data, and the part of it that the site's policy lets out.

The field names are those of raflora.v1.DataSummary. This module uses only the standard library.
"""

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from raflora.common.errors import InvalidRequest
from raflora.common.reports.counts import MAX_CLASSES, CountLimits, CountsStatus, small_classes

LENGTH_EDGES = tuple(8 << power for power in range(11))  # the longest text of each bin, in tokens; one more bin follows
WITHHELD = -1  # stands for a count that the site's policy hides
_MAX_ENTITIES = 1 << 40
_DIGEST = re.compile(r"([0-9a-f]{32})?")


@dataclass(frozen=True)
class DataSummary:
    """Counts over a site's training records, or over an evaluator's test records."""

    num_records: int = 0  # 0: there is no summary, and `status` says why
    class_counts: tuple[int, ...] = ()  # records by class, or entities by type
    test_class_counts: tuple[int, ...] = ()
    lengths: tuple[int, ...] = ()  # records by bin of LENGTH_EDGES, before truncation; empty unless they are texts
    max_length: int = 0
    num_truncated: int = 0
    num_empty: int = 0
    num_duplicates: int = 0  # records whose input repeats that of an earlier record
    train_digest: str = ""  # of the whole split; equal at two sites only if all records are
    test_digest: str = ""
    status: str = CountsStatus.SENT.value  # of the class counts, or of the whole summary if there is none


def summary_from(fields: Mapping[str, Any]) -> DataSummary:
    """Build a summary from its fields, in which sequences may have any type."""
    read: dict[str, Any] = {name: one if isinstance(one, int | str) else tuple(one) for name, one in fields.items()}
    return DataSummary(**read)


def length_histogram(lengths: Iterable[int]) -> tuple[int, ...]:
    """Count lengths by the bins of LENGTH_EDGES. Without any lengths, there are no bins."""
    counts = Counter(bisect_left(LENGTH_EDGES, length) for length in lengths)
    return tuple(counts[place] for place in range(len(LENGTH_EDGES) + 1)) if counts else ()


def disclosed(summary: DataSummary, limits: CountLimits, class_status: CountsStatus) -> DataSummary:
    """Return the summary with small counts withheld. Class counts are kept only if `class_status` is SENT."""
    cell = limits.min_cell_size
    fewest = max(limits.min_class_records, limits.min_cell_size)
    if summary.num_records < fewest:
        return DataSummary(status=CountsStatus.TOO_FEW.value)
    if class_status is CountsStatus.SENT and len(summary.class_counts) > MAX_CLASSES:
        class_status = CountsStatus.TOO_LARGE
    train, test = (
        _without_small(counts, fewest) if class_status is CountsStatus.SENT else ()
        for counts in (summary.class_counts, summary.test_class_counts)
    )

    def hidden_if_small(count: int) -> int:
        return WITHHELD if 0 < count < cell or 0 < summary.num_records - count < cell else count

    return replace(
        summary,
        class_counts=train,
        test_class_counts=test,
        lengths=_without_small(summary.lengths, cell),
        num_truncated=hidden_if_small(summary.num_truncated),
        num_empty=hidden_if_small(summary.num_empty),
        num_duplicates=hidden_if_small(summary.num_duplicates),
        status=(CountsStatus.REDUCED if WITHHELD in train + test else class_status).value,
    )


def check_summary(summary: DataSummary, num_classes: int) -> None:
    """Raise InvalidRequest unless a summary from a site fits a federation with this many classes."""
    sizes = (len(summary.class_counts), len(summary.test_class_counts))
    expected = num_classes if num_classes <= MAX_CLASSES else 0
    if not set(sizes) <= {0, expected} or len(summary.lengths) not in (0, len(LENGTH_EDGES) + 1):
        raise InvalidRequest(
            f"data summary: {max(sizes)} classes and {len(summary.lengths)} length bins; expected {expected} and "
            f"{len(LENGTH_EDGES) + 1}, or none"
        )
    of_records = (*summary.lengths, summary.num_truncated, summary.num_empty, summary.num_duplicates)
    of_classes = (*summary.class_counts, *summary.test_class_counts, summary.num_records)
    if min(*of_records, *of_classes) < WITHHELD or max(of_records) > summary.num_records:
        raise InvalidRequest(f"data summary: a count is negative or exceeds the {summary.num_records} records")
    if max(of_classes) > _MAX_ENTITIES:
        raise InvalidRequest(f"data summary: a count of {max(of_classes)}; at most {_MAX_ENTITIES} is accepted")
    is_known = summary.status in set(CountsStatus)
    if not (is_known and _DIGEST.fullmatch(summary.train_digest) and _DIGEST.fullmatch(summary.test_digest)):
        raise InvalidRequest("data summary: an unknown status, or a digest that is not 32 hexadecimal digits")


def _without_small(counts: tuple[int, ...], minimum: int) -> tuple[int, ...]:
    hidden = small_classes(counts, minimum)
    return tuple(WITHHELD if index in hidden else count for index, count in enumerate(counts))
