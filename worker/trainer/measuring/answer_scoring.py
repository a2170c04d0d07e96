"""Generated answers to a sample of the test records, and the sum of their scores. No text is kept or logged.

A record's token limit and grade depend on no other record, as a noised sum requires.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random, SystemRandom

import structlog

from raflora.common.reports.answer_scores import EXACT_MATCH, ROUGE_L
from raflora.common.reports.sums import ANSWER_SCORES, CHRF_SCORES, Sums
from raflora.worker.data.records.accepted_answers import other_answers
from raflora.worker.data.references import earlier_answers_in
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.scoring.grading import Accepted
from raflora.worker.scoring.totals import AnsweredRecord, as_records, bounded_totals, chrf_totals, exact_totals
from raflora.worker.trainer.measuring.evaluation import SupportsAnswers, TestData, WrongMethod
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, LanguageModel, generate
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import longest_input
from raflora.worker.trainer_protocol import ScoreAnswers

_FEWEST_NEW_TOKENS = 16

log = structlog.get_logger()


@dataclass(frozen=True)
class Question:
    """The prompt of one trained answer in a test record."""

    prompt: Sequence[int]
    accepted: Accepted
    max_new_tokens: int  # 0: the prompt is too long to be answered
    has_room: bool  # for an answer as long as the reference


class Questionnaire:
    """Test records that several adapters of one model answer."""

    def __init__(self, model: LanguageModel, tests: TestData, rows: Sequence[Row], max_new_tokens: int) -> None:
        """Records of plain text are left out. Raises WrongMethod."""
        if not isinstance(tests.preparation, SupportsAnswers):
            raise WrongMethod("answer scores need a language model; set evaluation.scored_answers = 0")
        self._model = model
        self._tests = tests
        self._answering = tests.preparation
        self._max_new_tokens = max_new_tokens
        by_record = []
        for row in rows:
            with suppress(DataError):
                by_record.append(self._questions_in(row))
        self.questions = [question for own in by_record for question in own]
        self._counts = list(map(len, by_record))
        self.num_records = len(by_record)
        if num_plain := len(rows) - self.num_records:
            log.info("test records without an answer are not scored", records=num_plain, of=len(rows))
        if num_long := sum(not all(each.has_room for each in own) for own in by_record):
            why = "they count as wrong; raise data.max_length, policy.max_new_tokens or evaluation.max_new_tokens"
            log.warning("test records too long to answer", records=num_long, of=self.num_records, why=why)

    def answers(self, batch: int, report: Report) -> list[str | None]:
        """Let the model answer as it is now. None stands for an answer that was cut or has no room."""
        questions = self.questions
        answers: list[str | None] = [None] * len(questions)
        for limit in sorted({each.max_new_tokens for each in questions} - {0}, reverse=True):
            numbers = [number for number, each in enumerate(questions) if each.max_new_tokens == limit]
            options = DecodingOptions(self._answering.tokenizer, limit, self._answering.ends)
            cuts = CutTexts(is_deferred=True)
            prompts = [questions[number].prompt for number in numbers]
            texts = generate(self._model, prompts, writer=options, batch=batch, report=report, cuts=cuts)
            for number, text, is_cut in zip(numbers, texts, cuts.were_cut, strict=True):
                answers[number] = None if is_cut else text
        return answers

    def records(self, after: Sequence[str | None], before: Sequence[str | None] = ()) -> list[AnsweredRecord]:
        """Return the records with these results of `answers`."""
        answers = zip(self.questions, after, before or [None] * len(after), strict=True)
        return as_records([AnsweredRecord(each.accepted, last, first) for each, last, first in answers], self._counts)

    def _questions_in(self, row: Row) -> list[Question]:
        tests = self._tests
        earlier = earlier_answers_in(row, tests.preparation)
        questions = [self._question(each.prompt, (each.reference,), each.length) for each in earlier]
        prompt = self._answering.prompt(row)
        accepted = (self._answering.response(row), *other_answers(row, tests.config))
        # The example also has any reasoning and markup, but may be truncated.
        trained = len(tests.preparation.example(row)["input_ids"]) - len(prompt) if self._fits(prompt) else 0
        length = max(trained, *(len(self._answering.answer(row, text)) + 1 for text in accepted))
        return [*questions, self._question(prompt, accepted, length)]

    def _fits(self, prompt: Sequence[int]) -> bool:
        return len(prompt) < min(self._tests.config.max_length, longest_input(self._model.base))

    def _question(self, prompt: Sequence[int], accepted: Accepted, length: int) -> Question:
        if not self._fits(prompt):
            return Question(prompt, accepted, 0, has_room=False)
        wanted = max(_FEWEST_NEW_TOKENS, 1 << (2 * length - 1).bit_length())  # few different limits give full batches
        limit = min(wanted, self._max_new_tokens, longest_input(self._model.base) - len(prompt))
        return Question(prompt, accepted, limit, has_room=length <= limit)


class AnswerSample(Questionnaire):
    """The sample of the test records whose scores the federation adds up."""

    def __init__(self, model: LanguageModel, tests: TestData, request: ScoreAnswers, min_records: int) -> None:
        """`min_records` is as in `exact_totals`. Raises WrongMethod."""
        super().__init__(model, tests, _sampled_rows(tests, request), request.given.plan.max_new_tokens)
        self._request = request
        self._min_records = min_records

    def totals(self, *, before: Sequence[str | None], after: Sequence[str | None]) -> Sums:
        """Return the summed scores of these answers. chrF would add to a noised sum's noise, so that has none."""
        records = self.records(after, before)
        wanted = self._request.given.plan.answer_metric
        if self._request.is_noised:
            return {ANSWER_SCORES: bounded_totals(records, wanted=wanted)}
        references = self._tests.data.references.train
        found = {ANSWER_SCORES: exact_totals(records, references, wanted=wanted, min_records=self._min_records)}
        return found if wanted in (EXACT_MATCH, ROUGE_L) else found | {CHRF_SCORES: chrf_totals(records, references)}


def _sampled_rows(tests: TestData, request: ScoreAnswers) -> list[Row]:
    """Take one record from each sampled unit. With a known seed, one more record could change a whole noised sample."""
    data = tests.data
    random = SystemRandom() if request.is_noised else Random(tests.seed)  # noqa: S311
    units = data.test_units.of(len(data.test), per_person=request.per_person)
    records = data.test_units.records or range(len(data.test))
    chosen = random.sample(units, min(len(units), request.given.plan.max_examples or len(units)))
    return [data.test_rows[records[random.choice(unit)]] for unit in chosen]
