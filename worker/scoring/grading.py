"""The grade of a generated answer, and the one metric that suits all references of a site."""

from collections import Counter
from collections.abc import Sequence

from raflora.common.reports.answer_scores import EXACT_MATCH, FIELD_F1, ROUGE_L, Grade, headline_metric
from raflora.worker.data.records.answers import normalize_answer
from raflora.worker.scoring.answer_kinds import AnswerKind, bare_text, kind_of, may_end_with_result, normal_form
from raflora.worker.scoring.json_values import fields_in, filled
from raflora.worker.scoring.word_overlap import rouge_l
from raflora.worker.trainer_protocol import LAST_NUMBER

type Accepted = tuple[str, ...]  # the reference answers of one record, any of which is right
_LABEL_RECORDS = 3  # a text of any length is a label if it is the reference of so many records,
_LABEL_SHARE = 0.01  # and of this share of them


def site_metric(references: Sequence[str], wanted: str = "") -> str:
    """Return EXACT_MATCH or ROUGE_L: the operator's `wanted` one, or else the one that suits these references."""
    if wanted in (EXACT_MATCH, ROUGE_L):
        return wanted
    fewest = max(_LABEL_RECORDS, _LABEL_SHARE * len(references))
    counts = Counter(references).items()
    num_free = sum(count for text, count in counts if count < fewest and kind_of(text) is AnswerKind.FREE_TEXT)
    return headline_metric(num_free_texts=num_free, num_records=len(references))


def grade(accepted: Accepted, *, answer: str | None) -> Grade:
    """Grade an answer by every metric. One that was cut is None and scores 0, because its rest could say anything."""
    if answer is None:
        return Grade()
    return Grade(
        exact_match=score(EXACT_MATCH, accepted, answer),
        rouge_l=score(ROUGE_L, accepted, answer),
        field_f1=score(FIELD_F1, accepted, answer),
        valid_json=float(bool(fields_in(bare_text(answer)))),
        stopped_answers=1.0,
    )


def score(metric: str, accepted: Accepted, answer: str) -> float:
    """Return an answer's score, from 0 to 1, against the reference that it matches best."""
    measure = {EXACT_MATCH: _exact_match, ROUGE_L: _word_overlap, FIELD_F1: _field_f1}[metric]
    return max(measure(reference, answer) for reference in accepted)


def chrf(accepted: Accepted, answer: str) -> float:
    """Return an answer's chrF, from 0 to 1, against the reference that it matches best."""
    from sacrebleu import sentence_chrf  # noqa: PLC0415 # slow to import, and needed once per run

    return sentence_chrf(bare_text(answer), list(map(bare_text, accepted))).score / 100


def closest(accepted: Accepted, answer: str) -> str:
    """Return the reference that an answer matches best."""
    return max(accepted, key=lambda reference: (reference == answer, _word_overlap(reference, answer)))


def has_fields(accepted: Accepted) -> bool:
    """Return whether a record's reference is JSON with a field that is not empty."""
    return bool(filled(fields_in(bare_text(accepted[0]))))


def matches(match: str, accepted: Accepted, answer: str) -> bool:
    """Compare as `evaluation.match` says. The last number of code or structured data is no result."""
    if match == LAST_NUMBER and not may_end_with_result(accepted[0]):
        return bool(score(EXACT_MATCH, accepted, answer))
    if all(normalize_answer(match, each) is None for each in accepted):  # such as a question before the result
        return bool(score(EXACT_MATCH, accepted, answer))
    given = normalize_answer(match, answer)
    return given is not None and any(normalize_answer(match, reference) == given for reference in accepted)


def _exact_match(reference: str, answer: str) -> float:
    kind = kind_of(reference)
    return float(normal_form(answer, kind) == normal_form(reference, kind))


def _word_overlap(reference: str, answer: str) -> float:
    return rouge_l(bare_text(reference), bare_text(answer))


def _field_f1(reference: str, answer: str) -> float:
    wanted, given = (filled(fields_in(bare_text(text))) for text in (reference, answer))
    return 2 * len(wanted & given) / (len(wanted) + len(given)) if wanted else 0.0
