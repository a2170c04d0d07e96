"""The chat format for questions that are not a site's records: those of replay and of the retention check."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import structlog

from raflora.common.tasks import CAUSAL_LM
from raflora.worker.data.records.conversations import Conversation
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, THINKING, USER, Message
from raflora.worker.prompting import PromptFormat
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.tasks.task import ModelError, longest_input, num_embeddings, tokenizer_in

_QUESTION = Message(USER, "RafloraQuestion")
_ANSWER = Message(ASSISTANT, "RafloraAnswer")
_MIN_ROOM = 48  # tokens, for a short question and its answer
_WHERE = "a general question"
_Tools = tuple[Mapping[str, Any], ...]

log = structlog.get_logger()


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


def general_chat(
    model: AdaptedModel, tokenizer: Any, system_message: str = "", tools: _Tools = ()
) -> GeneralChat | None:
    """Return the format, or None unless this is a chat model that has room for a conversation."""
    if model.task.name != CAUSAL_LM or not tokenizer.chat_template:
        return None
    chat = _rendered(Tokens(tokenizer, model.folder), system_message, tools)
    markup = chat.prompt("") if chat else []
    fits = 0 < len(markup) <= longest_input(model.base) - _MIN_ROOM and max(markup) < num_embeddings(model.base)
    return chat if fits else None


def site_chat(model: AdaptedModel, tokenizer: Any, asked: PromptFormat, base_folder: Path) -> GeneralChat | None:
    """Return the format with the site's system message and tools, unless its turns are new to the base model."""
    chat = general_chat(model, tokenizer, asked.full_system_message, asked.defaults.tools)
    if chat is None or model.folder == base_folder:
        return chat
    known = general_chat(model, tokenizer_in(base_folder))
    if known and known.before_answer == chat.before_answer:
        return chat
    log.warning("the adapter's chat template marks turns unlike the base model's, so forgetting goes unchecked")
    return None


def _rendered(tokens: Tokens, system_message: str, tools: _Tools) -> GeneralChat | None:
    system = [Message(SYSTEM, system_message)] if system_message else []
    with suppress(DataError, ModelError):
        first, second = (
            tokens.prompt_text(
                Conversation((*system, *[_QUESTION, _ANSWER] * turns), tools, options={THINKING: False}), _WHERE
            )
            for turns in (1, 2)
        )
        beginning, _, before_answer = first.partition(_QUESTION.content)
        before_question = second.partition(_ANSWER.content)[2].partition(_QUESTION.content)[0]
        if all(text.strip() for text in (beginning, before_answer, before_question)):
            return GeneralChat(tokens.tokenizer, tokens.ends, beginning, before_answer, before_question)
    return None
