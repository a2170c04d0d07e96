"""Which of a site's facts the live adapter knows, and which of its questions it answers right.

Only counts leave the site. What was missed goes into a file in its state folder.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from transformers import EvalPrediction

from raflora.common.reports.knowledge import Knowledge
from raflora.common.tasks import CAUSAL_LM
from raflora.worker.config import DataConfig
from raflora.worker.data.references import AskedFact
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.scoring.known_answers import KnownAnswer, read_questions
from raflora.worker.trainer.general_chat import GeneralChat
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, generate
from raflora.worker.trainer.measuring.losses import evaluate
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.tasks.language.asked_facts import example_of
from raflora.worker.trainer.tasks.task import Collator, longest_input

REPLY_TOKENS = 64


@dataclass(frozen=True)
class Questions:
    """A site's own questions, as the model is asked them."""

    known: Sequence[KnownAnswer]
    prompts: Sequence[Sequence[int]]
    writer: DecodingOptions


@dataclass(frozen=True)
class FactCheck:
    """The counts, and what was missed."""

    knowledge: Knowledge
    missed_facts: Sequence[AskedFact]
    wrong_replies: Sequence[tuple[KnownAnswer, str]] = ()

    def report(self, model: str) -> str:
        """Return the text that the site reads, or "" if nothing was asked."""
        return "\n".join(self._lines(model)) + "\n" if self.knowledge != Knowledge() else ""

    def _lines(self, model: str) -> Iterator[str]:
        yield f"{model} {self.knowledge.in_words('your')}."
        if self.missed_facts:
            yield "\nFacts that it gets wrong, at least in some wordings:"
        for fact in self.missed_facts:
            yield f"  {fact.where}: {_one_line(fact.sentence)}"
        if self.wrong_replies:
            yield "\nQuestions that it answers wrongly:"
        for known, reply in self.wrong_replies:
            yield f"  {known.where}: {_one_line(known.question)}"
            yield f"    expected: {_one_line(known.answer)}\n    replied:  {_one_line(reply)}"


def site_questions(
    config: DataConfig, model: AdaptedModel, preparation: Any, chat: GeneralChat | None
) -> Questions | None:
    """Return any `data.questions` in the format of the site's records. Raises DataError."""
    if config.questions is None:
        return None
    if model.task.name != CAUSAL_LM:
        raise DataError(f"data.questions: the task {model.task.name} answers no questions; remove this setting")
    known = read_questions(config.questions)
    rows = (
        Row(each.where, Path(), {config.prompt_column: each.question, config.response_column: "-"}) for each in known
    )
    prompts = [chat.prompt(each.question) for each in known] if chat else list(map(preparation.prompt, rows))
    for each, prompt in zip(known, prompts, strict=True):
        if len(prompt) + REPLY_TOKENS > (most := longest_input(model.base)):
            raise DataError(f"{each.where}: the question and {REPLY_TOKENS} tokens exceed the model's {most}")
    return Questions(known, prompts, DecodingOptions(preparation.tokenizer, REPLY_TOKENS, preparation.ends))


def check_facts(
    model: AdaptedModel,
    facts: Sequence[AskedFact],
    collator: Collator,
    pace: EvaluationOptions,
    questions: Questions | None = None,
) -> FactCheck:
    """Ask for the facts and any questions. Raises Diverged."""
    found = _by_probes(model, facts, collator, pace)
    return _with_questions(found, model, questions, pace) if questions else found


def _by_probes(
    model: AdaptedModel, facts: Sequence[AskedFact], collator: Collator, pace: EvaluationOptions
) -> FactCheck:
    """Count each fact by the share of its probes that the model gets wholly right."""
    if not facts:
        return FactCheck(Knowledge(), ())
    seen: list[EvalPrediction] = []
    probes = sorted((probe for fact in facts for probe in fact.probes), key=lambda probe: -len(probe.tokens))
    options: dict[str, Any] = {"memory_batch": pace.memory_batch, "report": pace.report, "group": pace.group}
    evaluate(model, list(map(example_of, probes)), collator=collator, look=seen.append, **options)
    is_right = dict(zip(probes, (np.asarray(seen[0].predictions)[:, 1] == seen[0].label_ids).tolist(), strict=True))
    shares = [fmean(is_right[probe] for probe in fact.probes) for fact in facts]
    missed = [fact for fact, share in zip(facts, shares, strict=True) if share < 1]
    return FactCheck(Knowledge(len(facts), round(sum(shares))), missed)


def _with_questions(check: FactCheck, model: AdaptedModel, questions: Questions, pace: EvaluationOptions) -> FactCheck:
    cuts = CutTexts(is_deferred=True)
    replies = generate(
        model, questions.prompts, writer=questions.writer, batch=pace.answer_batch, report=pace.report, cuts=cuts
    )
    answers = {each.answer for each in questions.known}
    pairs = zip(questions.known, replies, strict=True)
    wrong = [(known, reply) for known, reply in pairs if not known.is_given_by(reply, answers)]
    knowledge = replace(check.knowledge, num_questions=len(replies), num_right=len(replies) - len(wrong))
    return replace(check, knowledge=knowledge, wrong_replies=wrong)


def _one_line(text: str) -> str:
    """A control character could act on the terminal that shows the file."""
    return " ".join("".join(char if char.isprintable() else " " for char in text).split())
