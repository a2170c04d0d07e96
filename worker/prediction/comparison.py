"""Answers of one loaded language model, with its adapter switched off and on."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from raflora.common.reports.answer_scores import ROUGE_L
from raflora.worker.data.records.accepted_answers import other_answers
from raflora.worker.prediction.answers import AnswerRecords
from raflora.worker.prediction.compared import ComparedRecord, ScoredAnswer
from raflora.worker.readers.rows import Row
from raflora.worker.scoring.grading import score
from raflora.worker.trainer.measuring.generation import (
    CutTexts,
    DecodingOptions,
    LanguageModel,
    PromptedAnswer,
    generate,
    log_likelihoods,
)
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import ModelError, longest_input


@dataclass(frozen=True)
class Question:
    """A record's prompt and reference answer, as text and as tokens."""

    text: str
    prompt: Sequence[int]
    reference: str | None
    target: PromptedAnswer | None
    other_answers: tuple[str, ...] = ()  # which are accepted too


def question_in(row: Row, records: AnswerRecords, *, reads_reference: bool = True) -> Question:
    """Prepare a record as in training. Raises DataError."""
    reference = records.reference(row) if reads_reference else None
    target = None if reference is None else records.target(row)
    others = () if reference is None else other_answers(row, records.config)
    return Question(records.prompt_text(row), records.prompt(row), reference, target, others)


def compare_answers(
    model: LanguageModel, questions: Sequence[Question], options: DecodingOptions, *, batch: int, report: Report
) -> list[ComparedRecord]:
    """Answer each question twice. The adapter must not be merged. Raises ModelError if a loss is not finite."""
    with adapters_off(model.live, with_saved=True):
        base = scored_answers(model, questions, options, batch, report)
    adapted = scored_answers(model, questions, options, batch, report)
    return [
        ComparedRecord(question.text, question.reference, _num_scored(model, question), before, after)
        for question, before, after in zip(questions, base, adapted, strict=True)
    ]


def scored_answers(
    model: LanguageModel, questions: Sequence[Question], options: DecodingOptions, batch: int, report: Report
) -> list[ScoredAnswer]:
    """Let the model answer as it is now. Raises ModelError if a loss is not finite."""
    cuts = CutTexts(is_deferred=True)
    texts = generate(model, [each.prompt for each in questions], writer=options, batch=batch, report=report, cuts=cuts)
    answers = []
    for question, text, is_cut in zip(questions, texts, cuts.were_cut, strict=True):
        answer = ScoredAnswer(text, is_cut)
        if question.target is not None and question.reference is not None:
            # One at a time, because the logits of a whole batch take gigabytes.
            (likelihood,) = log_likelihoods(model, [question.target], batch=1, report=report)
            if not math.isfinite(likelihood):
                raise ModelError(f"the model's output is not finite in {model.base.dtype}; try the dtype float32")
            loss = -likelihood / _num_scored(model, question)
            overlap = 0.0 if is_cut else score(ROUGE_L, (question.reference, *question.other_answers), text)
            answer = replace(answer, loss=loss, rouge_l=overlap)
        answers.append(answer)
    return answers


def _num_scored(model: LanguageModel, question: Question) -> int:
    return min(len(question.target.answer), longest_input(model.base) - 1) if question.target else 0
