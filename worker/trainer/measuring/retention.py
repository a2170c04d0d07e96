"""The retention check, in which a chat model answers the built-in general questions. It reads no record."""

from collections.abc import Sequence

from raflora.common.reports.retention import SKILLS, Retention
from raflora.worker.scoring.general_questions import MAX_NEW_TOKENS, QUESTIONS, GeneralQuestion
from raflora.worker.trainer.general_chat import GeneralChat
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, LanguageModel, generate
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.progress import Report

BATCH = 64  # all questions at once, since every new token of a batch reads all weights


class RetentionCheck:
    """The check for any number of adapters on one model. The base model answers only once."""

    def __init__(
        self, model: LanguageModel, chat: GeneralChat, questions: Sequence[GeneralQuestion] = QUESTIONS
    ) -> None:
        self._model = model
        self._chat = chat
        self._questions = questions
        self._known: list[GeneralQuestion] | None = None  # to the base model

    def measure(self, batch: int = BATCH, report: Report = lambda *_: None) -> Retention:
        """Return what the loaded adapter keeps."""
        if self._known is None:
            with adapters_off(self._model.live, with_saved=True):
                self._known = self._right(self._questions, batch, report)
        return Retention(base=_counts(self._known), kept=_counts(self._right(self._known, batch, report)))

    def answers(self, texts: Sequence[str], batch: int = BATCH, report: Report = lambda *_: None) -> list[str]:
        """Return the beginnings of the answers. Only these are scored, so cutting them calls for no warning."""
        chat = self._chat
        writer = DecodingOptions(chat.tokenizer, MAX_NEW_TOKENS, chat.ends)
        prompts = list(map(chat.prompt, texts))
        return generate(
            self._model, prompts, writer=writer, batch=batch, report=report, cuts=CutTexts(is_deferred=True)
        )

    def _right(self, questions: Sequence[GeneralQuestion], batch: int, report: Report) -> list[GeneralQuestion]:
        answers = self.answers([each.text for each in questions], batch, report)
        return [each for each, answer in zip(questions, answers, strict=True) if each.is_answered_by(answer)]


def _counts(questions: Sequence[GeneralQuestion]) -> tuple[int, ...]:
    return tuple(sum(each.skill == skill for each in questions) for skill in SKILLS)
