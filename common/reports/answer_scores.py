"""The scores of generated answers as a vector that adds up over records and sites, and the estimates from its sum.

Each record is answered twice, before and after training. docs/reference/reports.md defines the scores.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import hypot, isclose, sqrt

from raflora.common.reports.report import Estimate, wilson

EXACT_MATCH = "exact_match"  # the answer is wholly right
ROUGE_L = "rouge_l"
CHRF = "chrf"
FIELD_F1 = "field_f1"
VALID_JSON = "valid_json"
STOPPED = "stopped_answers"
_SCORES = (EXACT_MATCH, FIELD_F1, ROUGE_L)
RECORDS = "records"
_BASELINE = "baseline"
_TIMES = ("before", "after")
# EXACT_MATCH counts all records, FIELD_F1 those with fields, and ROUGE_L those whose site has chosen it.
PLACES = (
    *((metric, RECORDS) for metric in _SCORES),
    *((metric, time) for metric in (*_SCORES, VALID_JSON, STOPPED) for time in _TIMES),
    *((metric, f"{time} squared") for metric in (FIELD_F1, ROUGE_L) for time in _TIMES),
    *((metric, _BASELINE) for metric in _SCORES),
)
SIZE = len(PLACES)
# A quantity of its own, which a noised sum lacks. Wherever both are in one vector, these places come last.
CHRF_PLACES = tuple((CHRF, place) for place in (RECORDS, *_TIMES, *(f"{time} squared" for time in _TIMES), _BASELINE))
SENSITIVITY = sqrt(10)  # without fields and squares, a record moves at most 10 places by at most 1
_BASELINE_UNITS = {EXACT_MATCH: 1, FIELD_F1: 1, CHRF: 1, ROUGE_L: 2}  # a record is twice in ROUGE-L's noised baseline
_Z = 1.96
_NOISE_MARGIN = 3  # standard deviations by which a noised number of records must exceed 0
type _Totals = Mapping[tuple[str, str], float]  # by place


@dataclass(frozen=True)
class Grade:
    """One answer's value of each metric, from 0 to 1."""

    exact_match: float = 0.0
    rouge_l: float = 0.0
    field_f1: float = 0.0
    valid_json: float = 0.0
    stopped_answers: float = 0.0


@dataclass(frozen=True)
class GradedRecord:
    """The grades of a record's two answers."""

    before: Grade
    after: Grade
    metric: str = EXACT_MATCH  # its site's choice for the headline
    has_fields: bool = False  # it counts for FIELD_F1 and VALID_JSON


@dataclass(frozen=True)
class AnswerScore:
    """One metric of the same records, before and after training."""

    metric: str
    num_records: int
    before: Estimate
    after: Estimate
    baseline: float | None = None  # of a constant answer; a check of the format has none
    baseline_margin: float = 0.0  # half of the 95 % interval of the baseline's noise


def headline_metric(*, num_free_texts: float, num_records: float) -> str:
    """Return ROUGE_L only if over two thirds are free texts, because word overlap flatters any other answer."""
    return ROUGE_L if 3 * num_free_texts > 2 * num_records else EXACT_MATCH


def vector_of(
    records: Sequence[GradedRecord], baselines: Mapping[str, float], *, with_squares: bool = True
) -> tuple[float, ...]:
    """Add up the records. `baselines` has the summed scores of a constant answer, by metric."""
    totals = defaultdict(float, {(name, _BASELINE): total / _BASELINE_UNITS[name] for name, total in baselines.items()})
    for record in records:
        totals[EXACT_MATCH, RECORDS] += 1
        totals[FIELD_F1, RECORDS] += record.has_fields
        totals[ROUGE_L, RECORDS] += record.metric == ROUGE_L
        for metric in [EXACT_MATCH, ROUGE_L, STOPPED] + [FIELD_F1, VALID_JSON] * record.has_fields:
            for time, grade in zip(_TIMES, (record.before, record.after), strict=True):
                value = getattr(grade, metric)
                totals[metric, time] += value
                totals[metric, f"{time} squared"] += value**2 if with_squares else 0.0
    return tuple(totals[place] for place in PLACES)


def chrf_vector(before: Sequence[float], after: Sequence[float], baseline: float) -> tuple[float, ...]:
    """Add up each record's chrF before and after training. `baseline` is the summed chrF of a constant answer."""
    squares = (sum(value**2 for value in values) for values in (before, after))
    return float(len(after)), sum(before), sum(after), *squares, baseline


def with_earlier_baselines(values: Sequence[float], earlier: Sequence[float]) -> tuple[float, ...]:
    """If the records have become fewer, keep the mean baselines, whose change would show the missing references."""
    places = PLACES if len(values) == SIZE else CHRF_PLACES
    now, before = (dict(zip(places, each, strict=True)) for each in (values, earlier))
    for metric in (metric for metric, place in places if place == _BASELINE):
        count = (EXACT_MATCH if metric == ROUGE_L else metric), RECORDS
        if now[count] < before[count]:
            now[metric, _BASELINE] = before[metric, _BASELINE] * now[count] / before[count]
    return tuple(now.values())


def scores_from(values: Sequence[float], noise_variance: float | None = None, headline: str = "") -> list[AnswerScore]:
    """Return the metrics that have records. The first is `headline`, or else the one that the sites have chosen."""
    totals = dict(zip(PLACES if len(values) == SIZE else PLACES + CHRF_PLACES, values, strict=True))
    return scores_of(totals, _counts(totals, headline, is_noised=noise_variance is not None), noise_variance)


def scores_of(totals: _Totals, counts: Mapping[str, float], noise_variance: float | None) -> list[AnswerScore]:
    """Return the scores of the metrics that have records, given the number of each one's."""
    fewest = max(0.5, _NOISE_MARGIN * sqrt(noise_variance or 0.0))
    found = [_score(totals, metric, count, noise_variance) for metric, count in counts.items() if count > fewest]
    return found if found and found[0].metric in (*_SCORES, CHRF) else []


def _counts(totals: _Totals, headline: str, *, is_noised: bool) -> dict[str, float]:
    """Return the number of records of each metric that is shown."""
    count = totals[EXACT_MATCH, RECORDS]
    num_free_texts = totals[ROUGE_L, RECORDS]
    names = [headline or headline_metric(num_free_texts=num_free_texts, num_records=count), EXACT_MATCH]
    if num_free_texts and not is_noised:
        names.append(ROUGE_L)
    if not isclose(totals.get((CHRF, RECORDS), 0.0), count, abs_tol=0.5):  # a site has not sent it
        names = [name for name in names if name != CHRF]
    elif names[0] == ROUGE_L and not headline:
        names.insert(0, CHRF)
    num_forms = 0.0 if is_noised else totals[FIELD_F1, RECORDS]
    return dict.fromkeys(names, count) | {FIELD_F1: num_forms, VALID_JSON: num_forms, STOPPED: count}


def _score(totals: _Totals, metric: str, count: float, noise: float | None) -> AnswerScore:
    before, after = (
        _exact(totals[metric, time], count, totals.get((metric, f"{time} squared")))
        if noise is None
        else _noised(totals[metric, time], count, noise)
        for time in _TIMES
    )
    score = AnswerScore(metric, round(count), before, after)
    if (metric, _BASELINE) not in totals:
        return score
    unit = _BASELINE_UNITS[metric]
    baseline = min(1.0, max(0.0, unit * totals[metric, _BASELINE] / count))
    return replace(score, baseline=baseline, baseline_margin=_Z * unit * sqrt(noise or 0.0) / count)


def _exact(total: float, count: float, squares: float | None) -> Estimate:
    mean = min(1.0, max(0.0, total / count))
    if squares is None:
        return wilson(mean * count, count)
    # An added score of 0 and one of 1 keep a sample of equal scores from giving an interval without width.
    center = (mean * count + 1) / (count + 2)
    half = _Z * sqrt(max(0.0, (squares + 1) / (count + 2) - center**2) / count)
    return Estimate(mean, max(0.0, min(mean, center - half)), min(1.0, max(mean, center + half)))


def _noised(total: float, count: float, noise: float) -> Estimate:
    """Widen Wilson's interval, which holds for any score from 0 to 1, by the noise in the total and in the count."""
    exact = _exact(total, count, None)
    mean = exact.value
    margin = _Z * sqrt(noise * (1 + mean**2)) / count
    below, above = (hypot(margin, mean - (end or 0.0)) for end in (exact.low, exact.high))
    return Estimate(mean, max(0.0, mean - below), min(1.0, mean + above))
