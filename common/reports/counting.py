"""Class counts from predictions and labels, within a site's disclosure limits. All functions are pure.

Fixed bins cannot rank the scores of a very confident or a nearly constant model. Each histogram therefore has its own
bin edges on the log-odds scale: narrow among the highest scores, which decide PR-AUC, and wider below.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from raflora.common.reports.counts import (
    CALIBRATION_BINS,
    CONFIDENCE_UNITS,
    Bin,
    ClassCounts,
    CountLimits,
    encode_counts,
    small_classes,
)

_STEPS_PER_LOG_ODDS = 1 << 20  # about the precision of float32 logits
# The log-odds given to 0 and 1; no other float64 probability reaches them.
_LOWEST = -750.0
_HIGHEST = 40.0
_FINEST = 0.02  # a bin holds at most this fraction of the records above it, and a quarter of that of all records
_COARSEST = 16.0
_BYTES_PER_CLASS = 20  # about the size of one class's histograms, times the coarseness
THRESHOLD = 0.5  # a label of a multi-label task applies above this probability
UNKNOWN = -1.0  # in place of 0 or 1, for a label of which it is not known whether it applies

Probabilities = NDArray[np.float64]  # [records, classes]
Integers = NDArray[np.int64]


def softmax(logits: ArrayLike) -> Probabilities:
    """Return class probabilities in float64, in which confident predictions stay distinct."""
    values = np.asarray(logits, dtype=np.float64)
    powers = np.exp(values - values.max(axis=-1, keepdims=True))
    probabilities: Probabilities = powers / powers.sum(axis=-1, keepdims=True)
    return probabilities


def sigmoid(logits: ArrayLike) -> Probabilities:
    """Return the probabilities of independent labels in float64."""
    return np.asarray(np.exp(-np.logaddexp(0.0, -np.asarray(logits, dtype=np.float64))), np.float64)


def score_of(log_odds: NDArray[np.float64]) -> Integers:
    """Return the scores by which histograms order these log-odds."""
    return np.asarray(np.rint((log_odds.clip(_LOWEST, _HIGHEST) - _LOWEST) * _STEPS_PER_LOG_ODDS), np.int64)


def log_odds_of(scores: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the inverse of `score_of`."""
    return scores / _STEPS_PER_LOG_ODDS + _LOWEST


def count_predictions(probabilities: ArrayLike, labels: ArrayLike, limits: CountLimits = CountLimits()) -> ClassCounts:
    """Count a classifier's predictions. The predicted class is the most probable one.

    `probabilities` is [records, classes] and `labels` holds each record's class index. If even the coarsest histograms
    exceed `limits.max_bytes`, the result has only the confusion matrix. Raises ValueError for invalid input.
    """
    scores, true = _checked(probabilities, labels)
    num_classes = scores.shape[1]
    minimum = max(limits.min_class_records, limits.min_cell_size)
    hidden = small_classes(np.bincount(true, minlength=num_classes).tolist(), minimum)
    if hidden:
        is_kept = ~np.isin(true, list(hidden))
        scores = scores[is_kept]
        true = true[is_kept]
    exact = Counter(zip(true.tolist(), scores.argmax(axis=1).tolist(), strict=True))
    confusion = _round_small_cells(exact, limits.min_cell_size)
    if sum(confusion.values()) > 2 * len(true):  # more than a coordinator accepts
        confusion = _round_small_cells(_merge_small_errors(exact, limits.min_cell_size), limits.min_cell_size)
    # The flag does not depend on the predictions, so that it is the same in every round.
    bare = ClassCounts(num_classes, confusion, is_reduced=bool(hidden) or limits.min_cell_size > 1)
    if not len(true):
        return bare
    scored = replace(bare, calibration=_calibration(scores, true, limits.min_cell_size), num_scored=len(true))
    return _with_scores(scored, scores, {index: true == index for index in range(num_classes)}, limits) or bare


def count_entities(
    texts: Iterable[tuple[Mapping[Hashable, int], Mapping[Hashable, int]]],
    num_types: int,
    limits: CountLimits = CountLimits(),
    words: tuple[ArrayLike, ArrayLike] | None = None,
) -> ClassCounts:
    """Count entities. Each text is a pair of true and predicted entities, as type indices keyed by their boundaries.

    An entity with wrong boundaries counts as one missed and one spurious entity. Specificity, the curves and the
    calibration error need negative examples, so they are measured on `words`: the probabilities [words, types + 1] and
    each word's true type, where the last index means no entity.
    """
    cells = Counter(
        (true.get(span, num_types), predicted.get(span, num_types))
        for true, predicted in texts
        for span in true.keys() | predicted.keys()
    )
    support = [0] * (num_types + 1)
    for (true_type, _), count in cells.items():
        support[true_type] += count
    # The total number of entities is not reported elsewhere, so no further type has to be withheld.
    minimum = max(limits.min_class_records, limits.min_cell_size)
    # A withheld type becomes "no entity", both as the true and as the predicted type.
    hidden = {index: num_types for index in range(num_types) if 0 < support[index] < minimum}
    kept = Counter[tuple[int, int]]()
    for (true_type, predicted), count in cells.items():
        kept[hidden.get(true_type, true_type), hidden.get(predicted, predicted)] += count
    del kept[num_types, num_types]
    confusion = _round_small_cells(kept, limits.min_cell_size)
    counts = ClassCounts(num_types, confusion, of_entities=True, is_reduced=bool(hidden) or limits.min_cell_size > 1)
    if words is None:
        return counts
    scores, true = _checked(*words)
    is_kept = ~np.isin(true, [index for index in range(num_types) if support[index] < minimum])
    room = limits.max_bytes - len(encode_counts(counts))
    scored = count_predictions(scores[is_kept], true[is_kept], CountLimits(1, limits.min_cell_size, room))
    false_words = Counter[int]()
    for (true_type, predicted), count in scored.confusion.items():
        if scored.num_scored and predicted not in (true_type, num_types):
            false_words[predicted] += count
    return replace(
        counts,
        positives={index: bins for index, bins in scored.positives.items() if index < num_types},
        negatives={index: bins for index, bins in scored.negatives.items() if index < num_types},
        calibration=scored.calibration,
        num_scored=scored.num_scored,
        false_words=dict(false_words),
    )


def count_label_sets(probabilities: ArrayLike, labels: ArrayLike, limits: CountLimits = CountLimits()) -> ClassCounts:
    """Count multi-label predictions. Both arrays are [records, labels], and `labels` holds 0, 1 and UNKNOWN.

    A label counts only where it is known. One that too few records have, or lack, is left out altogether.
    """
    scores = np.asarray(probabilities, dtype=np.float64)
    marks = np.asarray(labels, dtype=np.float64)
    true = marks > 0
    known = marks != UNKNOWN
    size = scores.shape[1]
    minimum = max(limits.min_class_records, limits.min_cell_size)
    smaller = np.minimum(true.sum(axis=0), (known & ~true).sum(axis=0))
    kept = [index for index in range(size) if not any(0 < n < minimum for n in (smaller[index], known[:, index].sum()))]
    cells = Counter[tuple[int, int]]()
    for index in kept:
        has = true[:, index]
        found = known[:, index] & (scores[:, index] > THRESHOLD)
        for cell, chosen in (
            ((index, index), has & found),
            ((index, size), has & ~found),
            ((size, index), found & ~has),
        ):
            cells[cell] = int(chosen.sum())
    confusion = _round_small_cells(+cells, limits.min_cell_size)
    is_reduced = len(kept) < size or limits.min_cell_size > 1
    bare = ClassCounts(size, confusion, of_entities=True, is_reduced=is_reduced, of_label_sets=True)
    false = {index: count for (row, index), count in confusion.items() if row == size}
    scored = replace(bare, num_scored=len(true), false_words=false)
    return _with_scores(scored, scores, {index: marks[:, index] for index in kept}, limits) or bare


def _with_scores(
    counts: ClassCounts, scores: Probabilities, members: Mapping[int, NDArray[Any]], limits: CountLimits
) -> ClassCounts | None:
    """Add the finest histograms that fit the size limit, given the records of each class. Return None if none fit."""
    coarseness = max(_FINEST, counts.num_classes * _BYTES_PER_CLASS / max(1, limits.max_bytes))
    while coarseness <= _COARSEST:
        found = _with_histograms(counts, scores, members, coarseness, limits.min_cell_size)
        excess = len(encode_counts(found)) / max(1, limits.max_bytes)
        if excess <= 1:
            return found
        coarseness *= 1.15 * excess
    return None


def _checked(probabilities: ArrayLike, labels: ArrayLike) -> tuple[Probabilities, Integers]:
    scores = np.asarray(probabilities, dtype=np.float64)
    true = np.asarray(labels)
    if scores.ndim != 2 or scores.shape[1] < 2 or true.shape != scores.shape[:1]:
        raise ValueError(
            f"probabilities of shape {scores.shape} and labels of shape {true.shape}; expected [records, classes] "
            "with at least two classes, and [records]"
        )
    if not ((scores >= 0) & (scores <= 1)).all():
        raise ValueError("probabilities must lie between 0 and 1; apply softmax to logits")
    if not np.isin(true, np.arange(scores.shape[1])).all():
        raise ValueError(f"labels must be class indices from 0 to {scores.shape[1] - 1}")
    return scores, true.astype(np.int64)


def _round_small_cells(cells: Mapping[tuple[int, int], int], minimum: int) -> dict[tuple[int, int], int]:
    """Round small error cells up to the minimum, and small correct cells to the nearer of 0 and the minimum."""
    return {cell: max(count, minimum) for cell, count in cells.items() if cell[0] != cell[1] or 2 * count >= minimum}


def _merge_small_errors(cells: Mapping[tuple[int, int], int], minimum: int) -> Counter[tuple[int, int]]:
    """Add each class's small error cells to the largest of them, after which rounding at most doubles the class."""
    merged = Counter[tuple[int, int]]()
    targets = dict[int, int]()
    for (true, predicted), count in sorted(cells.items(), key=lambda cell: (-cell[1], cell[0])):
        is_small_error = true != predicted and count < minimum
        merged[true, targets.setdefault(true, predicted) if is_small_error else predicted] += count
    return merged


def _calibration(scores: Probabilities, true: Integers, minimum: int) -> tuple[int, ...]:
    """Return ClassCounts.calibration. A bin with fewer than `minimum` records is added to the fullest one."""
    confidence = scores.max(axis=1)
    is_right = scores.argmax(axis=1) == true
    places = np.minimum((confidence * CALIBRATION_BINS).astype(np.int64), CALIBRATION_BINS - 1)
    sizes = np.bincount(places, minlength=CALIBRATION_BINS)
    places = np.where(sizes[places] < minimum, sizes.argmax(), places)
    gaps = np.bincount(places, weights=confidence - is_right, minlength=CALIBRATION_BINS)
    return tuple(round(gap * CONFIDENCE_UNITS) for gap in gaps.tolist())


def _with_histograms(
    counts: ClassCounts,
    scores: Probabilities,
    members: Mapping[int, NDArray[Any]],
    coarseness: float,
    minimum: int,
) -> ClassCounts:
    positives = dict[int, tuple[Bin, ...]]()
    negatives = dict[int, tuple[Bin, ...]]()
    for index, is_member in members.items():
        with np.errstate(divide="ignore"):
            log_odds = np.log(scores[:, index]) - np.log1p(-scores[:, index])
        keys = score_of(log_odds)
        for side, chosen in ((positives, keys[is_member == 1]), (negatives, keys[is_member == 0])):
            if len(chosen):
                side[index] = _histogram(chosen, coarseness, minimum)
    return replace(counts, positives=positives, negatives=negatives)


def _histogram(keys: Integers, coarseness: float, minimum: int) -> tuple[Bin, ...]:
    """Bin the scores from the highest down. Equal scores always share a bin."""
    distinct, repeats = np.unique(-keys, return_counts=True)
    values = (-distinct).tolist()
    above = [0, *np.cumsum(repeats).tolist()]
    bins = list[Bin]()
    start = 0
    total = len(keys)
    while start < len(values):
        size = coarseness * min(above[start], total / 4)
        end = max(bisect_right(above, above[start] + size) - 1, bisect_left(above, above[start] + minimum))
        if end >= len(values) or total - above[end] < minimum:
            end = len(values)
        low = values[end - 1]
        high = values[start]
        if minimum > 1 and high > low:  # exact edges would be the scores of single records
            grid = 1 << ((high - low).bit_length() - 1)
            low = low // grid * grid
            high = -(-high // grid) * grid
        bins.append((low, high, above[end] - above[start]))
        start = end
    return tuple(sorted(bins))
