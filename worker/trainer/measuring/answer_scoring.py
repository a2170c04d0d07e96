"""Generated answers to a sample of the test records, and the sum of their scores. No text is kept or logged.

A record's token limit and grade depend on no other record, as a noised sum requires.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random, SystemRandom

import numpy as np
import structlog

from raflora.common.reports.answer_scores import SIZE, Grade, record_vector
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.measuring.evaluation import SupportsAnswers, TestData, WrongMethod
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, LanguageModel, generate
from raflora.worker.trainer.measuring.grading import grade, metric_for
from raflora.worker.trainer.tasks.task import longest_input
from raflora.worker.trainer.training import Report
from raflora.worker.trainer_protocol import ScoreAnswers

_FEWEST_NEW_TOKENS = 16

log = structlog.get_logger()


@dataclass(frozen=True)
class _Question:
    prompt: Sequence[int]
    reference: str
    max_new_tokens: int  # 0: the prompt is too long to be answered
    has_room: bool  # for an answer as long as the reference


class AnswerSample:
    """The test records that both models answer."""

    def __init__(self, model: LanguageModel, tests: TestData, request: ScoreAnswers, min_records: int) -> None:
        """Without noise, each kind of reference needs `min_records`. Raises WrongMethod or DataError."""
        if not isinstance(tests.preparation, SupportsAnswers):
            raise WrongMethod("answer scores need a language model; set evaluation.scored_answers = 0")
        self._model = model
        self._answering = tests.preparation
        self._request = request
        self._questions = [self._question(row, tests) for row in _sampled_rows(tests, request)]
        if not request.is_noised:
            self._questions = _without_rare_kinds(self._questions, min_records)
        if num_long := sum(not each.has_room for each in self._questions):
            why = "they count as wrong; raise data.max_length, policy.max_new_tokens or evaluation.max_new_tokens"
            log.warning("test records too long to answer", records=num_long, of=len(self._questions), why=why)

    def grades(self, batch: int, report: Report) -> list[Grade]:
        """Let the model answer as it is now, and grade each answer."""
        questions = self._questions
        grades = [Grade()] * len(questions)
        for limit in sorted({each.max_new_tokens for each in questions} - {0}, reverse=True):
            numbers = [number for number, each in enumerate(questions) if each.max_new_tokens == limit]
            options = DecodingOptions(self._answering.tokenizer, limit, self._answering.ends)
            cuts = CutTexts(is_deferred=True)
            prompts = [questions[number].prompt for number in numbers]
            texts = generate(self._model, prompts, writer=options, batch=batch, report=report, cuts=cuts)
            for number, text, is_cut in zip(numbers, texts, cuts.were_cut, strict=True):
                grades[number] = grade(questions[number].reference, answer=text, is_cut=is_cut)
        return grades

    def total(self, *, before: Sequence[Grade], after: Sequence[Grade]) -> tuple[float, ...]:
        """Return the sum of the records' vectors."""
        vectors = [
            record_vector(metric_for(each.reference), before=first, after=last, is_noised=self._request.is_noised)
            for each, first, last in zip(self._questions, before, after, strict=True)
        ]
        return tuple(np.reshape(vectors, (-1, SIZE)).sum(axis=0).tolist())

    def _question(self, row: Row, tests: TestData) -> _Question:
        prompt = self._answering.prompt(row)
        reference = self._answering.response(row)
        if len(prompt) >= min(tests.config.max_length, longest := longest_input(self._model.base)):
            return _Question(prompt, reference, 0, has_room=False)
        # The example also has any reasoning and markup, but may be truncated.
        trained = len(tests.preparation.example(row)["input_ids"]) - len(prompt)
        length = max(trained, len(self._answering.answer(row, reference)) + 1)
        wanted = max(_FEWEST_NEW_TOKENS, 1 << (2 * length - 1).bit_length())  # few different limits give full batches
        limit = min(wanted, self._request.given.plan.max_new_tokens, longest - len(prompt))
        return _Question(prompt, reference, limit, has_room=length <= limit)


def _sampled_rows(tests: TestData, request: ScoreAnswers) -> list[Row]:
    """Take one record from each sampled unit. With a known seed, one more record could change a whole noised sample."""
    data = tests.data
    random = SystemRandom() if request.is_noised else Random(tests.seed)  # noqa: S311
    units = data.test_units.of(len(data.test), per_person=request.per_person)
    records = data.test_units.records or range(len(data.test))
    chosen = random.sample(units, min(len(units), request.given.plan.max_examples or len(units)))
    return [data.test_rows[records[random.choice(unit)]] for unit in chosen]


def _without_rare_kinds(questions: Sequence[_Question], min_records: int) -> list[_Question]:
    """Each kind of reference has its own sums, so those of a rare kind would be the scores of single records."""
    counts = Counter(metric_for(each.reference) for each in questions)
    kept = [each for each in questions if counts[metric_for(each.reference)] >= min_records]
    if num_rare := len(questions) - len(kept):
        why = f"fewer than {min_records} have their kind of reference; see policy.min_class_records and min_cell_size"
        log.info("test records left out of the answer scores", records=num_rare, of=len(questions), why=why)
    return kept
