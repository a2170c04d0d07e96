"""The scores of generated answers as a vector that adds up over records and sites, and the estimates from its sum.

Each record is answered twice, before and after training. docs/reference/reports.md defines the scores.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import hypot, sqrt

from raflora.common.reports.report import Estimate, wilson

EXACT_MATCH, FIELD_F1, ROUGE_L = BY_REFERENCE = ("exact_match", "field_f1", "rouge_l")  # a record has one of them
VALID_JSON = "valid_json"
STOPPED = "stopped_answers"
_RECORDS = "records"
_TIMES = ("before", "after")
_PLACES = (
    *((metric, _RECORDS) for metric in BY_REFERENCE),
    *((metric, time) for metric in (*BY_REFERENCE, VALID_JSON, STOPPED) for time in _TIMES),
    *((metric, f"{time} squared") for metric in (FIELD_F1, ROUGE_L) for time in _TIMES),
)
SIZE = len(_PLACES)
# A record can displace another from the sample. Without the squares, their vectors differ in at most 10 places.
SENSITIVITY = sqrt(10)
_Z = 1.96
_NOISE_MARGIN = 3  # standard deviations by which a noised number of records must exceed 0


@dataclass(frozen=True)
class Grade:
    """The result of one answer."""

    score: float = 0.0  # from 0 to 1
    has_stopped: bool = False
    is_valid_json: bool = False  # only if its reference is JSON


@dataclass(frozen=True)
class AnswerScore:
    """One metric of the same records, before and after training."""

    metric: str
    num_records: int
    before: Estimate
    after: Estimate


def record_vector(metric: str, *, before: Grade, after: Grade, is_noised: bool = False) -> list[float]:
    """Return one record's values. A noised sum has no squares, since they would need more noise than they are worth."""
    values = {(metric, _RECORDS): 1.0}
    for time, grade in zip(_TIMES, (before, after), strict=True):
        values[metric, time] = grade.score
        values[metric, f"{time} squared"] = 0.0 if is_noised else grade.score**2
        values[VALID_JSON, time] = float(grade.is_valid_json)
        values[STOPPED, time] = float(grade.has_stopped)
    return [values.get(place, 0.0) for place in _PLACES]


def scores_from(values: Sequence[float], noise_variance: float | None = None) -> list[AnswerScore]:
    """Return the metrics that have records, starting with that of the most frequent kind of reference."""
    sums = dict(zip(_PLACES, values, strict=True))
    noise = noise_variance or 0.0
    counts = {metric: sums[metric, _RECORDS] for metric in BY_REFERENCE}
    kinds = [metric for metric, count in counts.items() if count > max(0.5, _NOISE_MARGIN * sqrt(noise))]
    covered = {metric: [metric] for metric in sorted(kinds, key=lambda metric: -counts[metric])}
    covered |= {VALID_JSON: [FIELD_F1]} if FIELD_F1 in kinds else {}
    covered |= {STOPPED: kinds} if kinds else {}
    found = []
    for metric, own in covered.items():
        count = sum(counts[kind] for kind in own)
        before, after = (
            _exact(sums[metric, time], count, sums.get((metric, f"{time} squared")))
            if noise_variance is None
            else _noised(sums[metric, time], count, noise, num_counts=len(own))
            for time in _TIMES
        )
        found.append(AnswerScore(metric, round(count), before, after))
    return found


def _exact(total: float, count: float, squares: float | None) -> Estimate:
    mean = min(1.0, max(0.0, total / count))
    if squares is None:
        return wilson(mean * count, count)
    # An added score of 0 and one of 1 keep a sample of equal scores from giving an interval without width.
    center = (mean * count + 1) / (count + 2)
    half = _Z * sqrt(max(0.0, (squares + 1) / (count + 2) - center**2) / count)
    return Estimate(mean, max(0.0, min(mean, center - half)), min(1.0, max(mean, center + half)))


def _noised(total: float, count: float, noise: float, *, num_counts: int) -> Estimate:
    """Widen Wilson's interval, which holds for any score from 0 to 1, by the noise in the total and in the counts."""
    exact = _exact(total, count, None)
    mean = exact.value
    margin = _Z * sqrt(noise * (1 + num_counts * mean**2)) / count
    below, above = (hypot(margin, mean - (end or 0.0)) for end in (exact.low, exact.high))
    return Estimate(mean, max(0.0, mean - below), min(1.0, mean + above))
