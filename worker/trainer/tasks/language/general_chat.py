"""The chat format for questions that are not a site's records: those of replay and of the retention check."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raflora.worker.data.records.conversations import Conversation
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, THINKING, USER, Message
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.tasks.task import ModelError

_QUESTION = Message(USER, "RafloraQuestion")
_ANSWER = Message(ASSISTANT, "RafloraAnswer")
_WHERE = "a general question"


@dataclass(frozen=True)
class GeneralChat:
    """The texts that a chat template writes around the turns, with reasoning turned off."""

    tokenizer: Any
    ends: Sequence[int]  # the stop tokens
    beginning: str  # up to the first question, with any system message
    before_answer: str
    before_question: str  # of a later turn

    def tokens(self, text: str) -> list[int]:
        """Tokenize a text without adding special tokens."""
        return list(self.tokenizer(text, add_special_tokens=False)["input_ids"])

    def prompt(self, question: str) -> list[int]:
        """Return the tokens before the answer to a first question."""
        return self.tokens(self.beginning + question + self.before_answer)


def general_chat(tokenizer: Any, folder: Path, system_message: str = "") -> GeneralChat | None:
    """Return the format, or None if the tokenizer has no chat template that marks these turns."""
    if not getattr(tokenizer, "chat_template", None):
        return None
    tokens = Tokens(tokenizer, folder)
    system = [Message(SYSTEM, system_message)] if system_message else []
    with suppress(DataError, ModelError):
        first, second = (
            tokens.prompt_text(
                Conversation((*system, *[_QUESTION, _ANSWER] * turns), options={THINKING: False}), _WHERE
            )
            for turns in (1, 2)
        )
        beginning, _, before_answer = first.partition(_QUESTION.content)
        before_question = second.partition(_ANSWER.content)[2].partition(_QUESTION.content)[0]
        if all(text.strip() for text in (beginning, before_answer, before_question)):
            return GeneralChat(tokenizer, tokens.ends, beginning, before_answer, before_question)
    return None
