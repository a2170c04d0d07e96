"""Metrics, class counts and the data summary as vectors of a fixed length that add up, for a secure sum.

The functions here define those layouts, and each `*_from` function inverts its encoder on a sum of vectors. The other
parts of an evaluation's sum are declared in quantities.py, and hold these values:

    calibration      the number of labels, then their summed loss at the temperatures 2^(k/4) for k from -12 to 12
    loss_spread      the number of records, and the sum of their squared deviations from the site's loss
    fact_counts      the numbers of facts and of known ones, with a group's tag; absent if there are no facts
    question_counts  the numbers of the site's questions and of right replies, likewise
    unlearned_sites  1 if the adapter knows less than 80 % of the site's facts, and otherwise 0, also without facts
    answer_scores    PLACES in answer_scores.py, in a round of their own and with a group's tag; ROUGE-L's baseline is
                     halved, and a private federation sets the squares and the JSON values to 0
    chrf_scores      CHRF_PLACES, beside them
    leakage          for each of the two attacks, the training and then the test split's counts in 27 bins; then four
                     verbatim counts for each split. It is the only part of a leakage test, whose attempt is above
                     one million.

A site without test records sends no metrics, and `num_examples` 0. The class totals of the data summary are absent if
the federation exchanges head statistics.
"""

from collections.abc import Mapping, Sequence
from math import sqrt

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import InvalidRequest
from raflora.common.lora.target_range import TargetRange, target_range
from raflora.common.reports.combined_metrics import RATIOS, TARGET_MEAN, TARGET_SD
from raflora.common.reports.counting import log_odds_of, score_of
from raflora.common.reports.counts import CALIBRATION_BINS, CONFIDENCE_UNITS, Bin, ClassCounts, Histograms
from raflora.common.reports.data_summary import LENGTH_EDGES, WITHHELD, DataSummary
from raflora.common.reports.quantities import CLASS_COUNTS, DATA_SUMMARY, QUANTITIES
from raflora.common.reports.sums import Sums
from raflora.common.tasks import Target, task_spec
from raflora.common.telemetry.metric_names import OF_REFERENCES, SHARES

MAX_SUMMED_CLASSES = 400  # the confusion matrix is dense
METRICS = "metrics/"  # the prefix of each metric's part
CLASS_TOTALS = f"{DATA_SUMMARY.name}/classes"  # a part of its own, because a site may withhold only this
OF_TEST_RECORDS = frozenset({CLASS_COUNTS.name, METRICS + TARGET_MEAN, METRICS + TARGET_SD})  # among the fixed parts
FIXED = OF_TEST_RECORDS | {CLASS_TOTALS} | {name for name, one in QUANTITIES.items() if one.is_fixed}
REFERENCE_PARTS = frozenset(METRICS + name for name in OF_REFERENCES)
FIXED |= REFERENCE_PARTS
_REACH = 4.4  # the bins are equally wide in asinh(log-odds), from about -40 to 40 in log-odds
_NO_SCALE = TargetRange("", -2.0, 2.0)


def scale_of(task: str, labels: Sequence[str]) -> TargetRange | None:
    """Return the range whose standard units keep a regression's metrics within the precision of a secure sum."""
    return target_range(labels) if task_spec(task).target is Target.NUMBER else None


def metric_vectors(metrics: Mapping[str, float], num_examples: int, scale: TargetRange | None) -> Sums:
    """Return for each metric the sum over the records of a term whose mean gives it, and the number of records."""
    terms = {name: value for name, value in metrics.items() if not (scale and name == "r2")}
    to = scale or _NO_SCALE
    terms |= {name: terms[name] * terms[weight] for name, weight in RATIOS.items() if {name, weight} <= terms.keys()}
    terms |= {name: terms[name] / to.unit for name in terms.keys() & {"mae", "rmse", TARGET_SD}}
    terms |= {name: terms[name] * terms[name] for name in terms.keys() & {"rmse", TARGET_SD}}
    if {TARGET_MEAN, TARGET_SD} <= terms.keys():
        mean = (terms[TARGET_MEAN] - to.center) / to.unit
        terms |= {TARGET_MEAN: mean, TARGET_SD: terms[TARGET_SD] + mean * mean}
    return {METRICS + name: (num_examples * term, float(num_examples)) for name, term in terms.items()}


def metrics_from(sums: Sums, scale: TargetRange | None) -> tuple[int, dict[str, float]]:
    """Return the number of records and their metrics."""
    own = {name.removeprefix(METRICS): one for name, one in sums.items() if name.startswith(METRICS)}
    own = {name: one for name, one in own.items() if len(one) == 2 and one[1] >= 1}
    to = scale or _NO_SCALE
    found = {name: total / count for name, (total, count) in own.items()}
    if {TARGET_MEAN, TARGET_SD} <= found.keys():
        mean = found[TARGET_MEAN]
        found |= {TARGET_MEAN: mean * to.unit + to.center, TARGET_SD: found[TARGET_SD] - mean * mean}
    found |= {name: sqrt(max(0.0, found[name])) for name in found.keys() & {"rmse", TARGET_SD}}
    found |= {name: found[name] * to.unit for name in found.keys() & {"mae", "rmse", TARGET_SD}}
    found |= {name: found[name] / found[by] for name, by in RATIOS.items() if name in found and found.get(by, 0) > 0}
    found |= {name: min(1.0, max(0.0, found[name])) for name in found.keys() & SHARES}
    return round(max((count for _, count in own.values()), default=0)), found


def counts_vector(counts: ClassCounts, num_examples: int) -> tuple[float, ...]:
    """Return the class counts with a dense confusion matrix, and with score bins that all sites share."""
    size = counts.num_classes
    edges = _edges(counts.num_classes)
    confusion = np.zeros((size + 1, size + 1))
    histograms = np.zeros((2, size, len(edges) - 1))
    for cell, count in counts.confusion.items():
        confusion[cell] = count
    for side, own in enumerate((counts.positives, counts.negatives)):
        for index, bins in own.items():
            scores = np.arcsinh(log_odds_of(np.concatenate([np.linspace(*one) for one in bins])))
            histograms[side, index] = np.histogram(scores.clip(-_REACH, _REACH), edges)[0]
    gaps = (gap / CONFIDENCE_UNITS for gap in counts.calibration)
    false_words = (counts.false_words.get(index, 0) for index in range(size))
    first = (*gaps, num_examples, counts.num_scored, counts.is_reduced, *false_words)
    return tuple(np.concatenate([first, confusion.ravel(), histograms.ravel()]).tolist())


def counts_from(values: Sequence[float], num_classes: int, task: str) -> tuple[int, ClassCounts]:
    """Return the number of records and their class counts. Raises InvalidRequest."""
    edges = _edges(num_classes)
    size = num_classes + 1
    lengths = (3, num_classes, size * size, 2 * num_classes * (len(edges) - 1))
    numbers = _whole(values[CALIBRATION_BINS:], sum(lengths), "class counts")
    (records, scored, reduced), false_words, cells, bins = np.split(numbers, np.cumsum(lengths[:-1]))
    centers = score_of(np.sinh((edges[:-1] + edges[1:]) / 2)).tolist()

    def histograms(rows: list[list[int]]) -> Histograms:
        found = (tuple[Bin, ...]((at, at, n) for at, n in zip(centers, row, strict=True) if n) for row in rows)
        return {index: own for index, own in enumerate(found) if own}

    positives, negatives = map(histograms, bins.reshape(2, num_classes, -1).tolist())
    return int(records), ClassCounts(
        num_classes,
        {divmod(place, size): count for place, count in enumerate(cells.tolist()) if count},
        positives,
        negatives,
        calibration=tuple(round(gap * CONFIDENCE_UNITS) for gap in values[:CALIBRATION_BINS]),
        num_scored=int(scored),
        of_entities=task_spec(task).counts_matches,
        false_words={index: count for index, count in enumerate(false_words.tolist()) if count},
        is_reduced=bool(reduced),
        of_label_sets=task_spec(task).target is Target.LABEL_SET,
    )


def summary_vectors(summary: DataSummary) -> Sums:
    """Return the counts of a summary, each followed by whether it is withheld. Test records are in the class counts."""
    lengths = summary.lengths or (0,) * (len(LENGTH_EDGES) + 1)
    counts = (
        1,
        summary.max_length,
        summary.num_records,
        summary.num_truncated,
        summary.num_empty,
        summary.num_duplicates,
    )
    parts = {DATA_SUMMARY.name: (*counts, *lengths), CLASS_TOTALS: summary.class_counts}
    return {name: tuple(float(x) for n in own for x in (max(0, n), n < 0)) for name, own in parts.items() if own}


def summary_from_sums(sums: Sums, num_classes: int) -> DataSummary:
    """Return the total of the summaries. As in `total_of`, a count of 0 with a withheld part is withheld."""

    def counts(name: str, size: int) -> list[int]:
        pairs = _whole(sums[name], 2 * size, "data summary").reshape(-1, 2).tolist() if name in sums else []
        return [count or (WITHHELD if hidden else 0) for count, hidden in pairs]

    sites, max_length, records, truncated, empty, duplicates, *lengths = counts(
        DATA_SUMMARY.name, len(LENGTH_EDGES) + 7
    )
    classes = tuple(counts(CLASS_TOTALS, num_classes))
    bins = tuple(lengths) if any(lengths) else ()
    return DataSummary(
        records, classes, (), bins, max(0, max_length) // max(1, sites) % (1 << 32), truncated, empty, duplicates
    )


def _edges(num_classes: int) -> NDArray[np.float64]:
    return np.linspace(-_REACH, _REACH, 1 + max(64, min(512, 16_384 // max(1, num_classes))))


def _whole(values: Sequence[float], size: int, what: str) -> NDArray[np.int64]:
    if len(values) != size or min(values, default=0) < 0:
        raise InvalidRequest(f"{what}: a sum of {len(values)} counts; expected {size}, none of them negative")
    return np.rint(values).astype(np.int64)
