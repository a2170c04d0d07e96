"""The sums of a site's answer scores with their baselines: the exact ones, and those that will get noise."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from raflora.common.reports.answer_scores import EXACT_MATCH, FIELD_F1, ROUGE_L, Grade, GradedRecord, vector_of
from raflora.worker.scoring.baseline import baseline_total, largest_agreement
from raflora.worker.scoring.grading import Accepted, grade, has_fields, score, site_metric


@dataclass(frozen=True)
class AnsweredRecord:
    """A test record's references and answers. None stands for an answer that was cut or never written."""

    accepted: Accepted
    after: str | None
    before: str | None = None  # of the model with which training started


def exact_totals(
    records: Sequence[AnsweredRecord], references: Sequence[str] = (), *, wanted: str = "", min_records: int = 1
) -> tuple[float, ...]:
    """Return the sums for `scores_from`, given the training `references` and the operator's `wanted` metric.

    The figures of JSON references need `min_records` of them, or they would be those of single records.
    """
    tests = [each.accepted for each in records]
    forms = list(filter(has_fields, tests))
    counts_fields = len(forms) >= min_records
    covered = {EXACT_MATCH: tests, ROUGE_L: tests} | ({FIELD_F1: forms} if counts_fields else {})
    answers = [each.after for each in records if each.after is not None]
    baselines = {name: baseline_total(partial(score, name), references, own, answers) for name, own in covered.items()}
    metric = site_metric([*references, *(accepted[0] for accepted in tests)], wanted)
    return vector_of([_graded(each, metric, counts_fields=counts_fields) for each in records], baselines)


def bounded_totals(records: Sequence[AnsweredRecord], *, wanted: str = "") -> tuple[float, ...]:
    """Return sums that one record moves by at most SENSITIVITY, if the others keep their order.

    One record could change a site's metric or constant answer, and with it all scores. So each record votes for a
    metric, and the baseline of word overlap gives each question the model's answer to the question before it.
    """
    mismatched = (score(ROUGE_L, each.accepted, records[place - 1].after or "") for place, each in enumerate(records))
    baselines = {EXACT_MATCH: largest_agreement([each.accepted for each in records]), ROUGE_L: sum(mismatched)}
    graded = [_graded(each, site_metric(each.accepted[:1], wanted), counts_fields=False) for each in records]
    return vector_of(graded, baselines, with_squares=False)


def _graded(record: AnsweredRecord, metric: str, *, counts_fields: bool) -> GradedRecord:
    answers = (record.before, record.after)
    before, after = (Grade() if text is None else grade(record.accepted, answer=text) for text in answers)
    return GradedRecord(before, after, metric, has_fields=counts_fields and has_fields(record.accepted))
