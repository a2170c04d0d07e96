"""The sums of a site's answer scores with their baselines: the exact ones, and those that will get noise.

A record with several answers counts once, with their mean score. So its length adds nothing to its weight or to the
sensitivity of a sum.

Answers are scored once, because generation is slow. Both adapters answer the same sample, so a private federation pays
for one sum.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from statistics import fmean

from raflora.common.reports.answer_scores import (
    EXACT_MATCH,
    FIELD_F1,
    ROUGE_L,
    Grade,
    GradedRecord,
    chrf_vector,
    vector_of,
)
from raflora.worker.scoring.baseline import Measure, baseline_total, best_constant, largest_agreement
from raflora.worker.scoring.grading import Accepted, chrf, grade, has_fields, score, site_metric


@dataclass(frozen=True)
class AnsweredRecord:
    """A test record's references and answers. None stands for an answer that was cut or never written."""

    accepted: Accepted
    after: str | None
    before: str | None = None  # of the model with which training started
    earlier: tuple[AnsweredRecord, ...] = ()  # a conversation's other trained answers

    @property
    def answers(self) -> tuple[AnsweredRecord, ...]:
        """Each of the record's answers."""
        return (*self.earlier, self)

    def mean_score(self, measure: Measure) -> float:
        """Return the mean score of the trained model's answers."""
        return fmean(0.0 if each.after is None else measure(each.accepted, each.after) for each in self.answers)


def as_records(answers: Sequence[AnsweredRecord], counts: Sequence[int]) -> list[AnsweredRecord]:
    """Join consecutive answers into records that have these numbers of them."""
    remaining = iter(answers)
    return [_joined(list(islice(remaining, count))) for count in counts]


def metric_for(records: Sequence[AnsweredRecord], references: Sequence[str], wanted: str) -> str:
    """Return the metric that suits these records and the training `references`."""
    return site_metric([*references, *(each.accepted[0] for record in records for each in record.answers)], wanted)


def constant_total(measure: Measure, references: Sequence[str], records: Sequence[AnsweredRecord]) -> float:
    """Return the records' summed scores if all their answers were the best constant one."""
    tests, weights = _weighted(records)
    written = [each.after for record in records for each in record.answers if each.after is not None]
    return baseline_total(measure, references, tests, written, weights=weights)


def exact_totals(
    records: Sequence[AnsweredRecord], references: Sequence[str] = (), *, wanted: str = "", min_records: int = 1
) -> tuple[float, ...]:
    """Return the sums for `scores_from`, given the training `references` and the operator's `wanted` metric.

    The figures of JSON references need `min_records` of them, or they would be those of single records.
    """
    forms = [_joined(own) for record in records if (own := _with_fields(record))]
    counts_fields = len(forms) >= min_records
    covered = {EXACT_MATCH: records, ROUGE_L: records} | ({FIELD_F1: forms} if counts_fields else {})
    baselines = {name: constant_total(partial(score, name), references, own) for name, own in covered.items()}
    metric = metric_for(records, references, wanted)
    return vector_of([_graded(each, metric, counts_fields=counts_fields) for each in records], baselines)


def chrf_totals(records: Sequence[AnsweredRecord], references: Sequence[str] = ()) -> tuple[float, ...]:
    """Return the sums of chrF. Word overlap chooses the constant answer, which chrF is too slow to search for."""
    known = references or [each.accepted[0] for record in records for each in record.answers]
    baseline = constant_total(chrf, [best_constant(partial(score, ROUGE_L), known)], records)
    before = [
        fmean(0.0 if each.before is None else chrf(each.accepted, each.before) for each in record.answers)
        for record in records
    ]
    return chrf_vector(before, [record.mean_score(chrf) for record in records], baseline)


def bounded_totals(records: Sequence[AnsweredRecord], *, wanted: str = "") -> tuple[float, ...]:
    """Return sums that one record moves by at most SENSITIVITY, if the others keep their order.

    One record could change a site's metric or constant answer, and with it all scores. So each record votes for a
    metric, and the baseline of word overlap gives each question the model's answer to the question before it.
    """
    mismatched = (
        fmean(score(ROUGE_L, each.accepted, records[place - 1].after or "") for each in record.answers)
        for place, record in enumerate(records)
    )
    baselines = {EXACT_MATCH: largest_agreement(*_weighted(records)), ROUGE_L: sum(mismatched)}
    graded = [_graded(each, metric_for([each], (), wanted), counts_fields=False) for each in records]
    return vector_of(graded, baselines, with_squares=False)


def _joined(answers: Sequence[AnsweredRecord]) -> AnsweredRecord:
    return replace(answers[-1], earlier=tuple(answers[:-1]))


def _weighted(records: Sequence[AnsweredRecord]) -> tuple[list[Accepted], list[float]]:
    """Return the references of all answers, and each answer's share of its record."""
    tests = [each.accepted for record in records for each in record.answers]
    return tests, [1 / len(record.answers) for record in records for _ in record.answers]


def _with_fields(record: AnsweredRecord) -> list[AnsweredRecord]:
    return [each for each in record.answers if has_fields(each.accepted)]


def _graded(record: AnsweredRecord, metric: str, *, counts_fields: bool) -> GradedRecord:
    before = _mean_grade([(each.accepted, each.before) for each in record.answers])
    after = _mean_grade([(each.accepted, each.after) for each in record.answers])
    return GradedRecord(before, after, metric, has_fields=counts_fields and bool(_with_fields(record)))


def _mean_grade(answers: Sequence[tuple[Accepted, str | None]]) -> Grade:
    grades = [grade(accepted, answer=text) for accepted, text in answers]
    forms = [each for each, (accepted, _) in zip(grades, answers, strict=True) if has_fields(accepted)] or grades
    return Grade(
        exact_match=fmean(each.exact_match for each in grades),
        rouge_l=fmean(each.rouge_l for each in grades),
        field_f1=fmean(each.field_f1 for each in forms),
        valid_json=fmean(each.valid_json for each in forms),
        stopped_answers=fmean(each.stopped_answers for each in grades),
    )
