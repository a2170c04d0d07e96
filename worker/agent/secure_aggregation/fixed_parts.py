"""The fixed parts of a report after an opt-out, whose change between two sums would be the person's own values.

A fixed part is sent again as it was. Class counts also depend on the adapter, so the remaining records are rescaled to
the earlier size of each class. Pure.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from raflora.common.reports.answer_scores import with_earlier_baselines
from raflora.common.reports.counts import CALIBRATION_BINS, ClassCounts
from raflora.common.reports.quantities import CLASS_COUNTS
from raflora.common.reports.sums import ANSWER_SCORES, CHRF_SCORES, Sums
from raflora.common.reports.vectors import MAX_SUMMED_CLASSES, REFERENCE_PARTS, counts_vector

_SIZES = slice(CALIBRATION_BINS, CALIBRATION_BINS + 3)  # of records, of scored records, and whether counts were hidden


def with_earlier_totals(values: Sums, earlier: Sums) -> Sums:
    """Return the values, with everything that does not depend on the adapter as it is in the `earlier` fixed parts."""
    found = dict(values)
    for name, before in earlier.items():
        if len(values.get(name, ())) != len(before):
            continue
        if name in (ANSWER_SCORES, CHRF_SCORES):
            found[name] = with_earlier_baselines(values[name], before)
        elif name in REFERENCE_PARTS:  # it ends with its number of records; added ones need a new baseline
            found[name] = tuple(before if values[name][-1] < before[-1] else values[name])
        else:
            found[name] = _rescaled_counts(values[name], before) if name == CLASS_COUNTS.name else tuple(before)
    return found


def _rescaled_counts(values: Sequence[float], earlier: Sequence[float]) -> tuple[float, ...]:
    now = np.array(values)
    before = np.array(earlier)
    rows, histograms = _class_slices(len(values))
    # The rows do not decide this, because min_cell_size rounds their cells.
    if (now[_SIZES] == before[_SIZES]).all() and all(now[each].sum() == before[each].sum() for each in histograms):
        return tuple(values)
    now[:CALIBRATION_BINS] *= before[_SIZES][1] / max(1.0, now[_SIZES][1])
    now[_SIZES] = before[_SIZES]
    for each in (*rows, *histograms):
        now[each] = _rescaled(now[each], before[each].sum()) if now[each].any() else before[each]
    return tuple(now.tolist())


def _class_slices(length: int) -> tuple[list[slice], list[slice]]:
    """Return where a `counts_vector` has each true class's row of the confusion matrix, and where its histograms."""
    for num_classes in range(1, MAX_SUMMED_CLASSES + 1):
        width = num_classes + 1
        first_row = _SIZES.stop + num_classes
        first_histogram = first_row + width * width
        bins, rest = divmod(length - first_histogram, 2 * num_classes)
        if not rest and len(counts_vector(ClassCounts(num_classes, {}), 0)) == length:
            rows = [slice(at, at + width) for at in range(first_row, first_histogram - width, width)]
            return rows, [slice(at, at + bins) for at in range(first_histogram, length, bins)]
    raise AssertionError(f"{length} values are not a vector of class counts")


def _rescaled(counts: NDArray[np.float64], total: float) -> NDArray[np.float64]:
    """Return whole numbers with this total, in the proportions of the counts."""
    return np.diff(np.rint(np.cumsum(counts) * total / counts.sum()), prepend=0.0)
