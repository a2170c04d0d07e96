"""The chat format for questions that are not a site's records: those of replay and of the retention check."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import structlog

from raflora.common.reports.preprocessing import PLAIN_TEXT, Preprocessing, with_system_message
from raflora.common.tasks import CAUSAL_LM
from raflora.worker.adapter_files.prompting import PromptDefaults, prompt_format_of
from raflora.worker.data.records.conversations import Conversation
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, THINKING, USER, Message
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
    """The texts around the turns, as `raflora chat` writes them, but with reasoning turned off."""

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

    def tokens_after(self, start: str, text: str) -> list[int]:
        """Tokenize a text's rest in its context, since some tokenizers put a space before a first word."""
        return self.tokens(text)[len(self.tokens(start)) :]

    @cached_property
    def question_ends(self) -> Sequence[int]:
        """The tokens that end a question. Mistral's and gpt-oss's templates have no stop token there."""
        return (*self.ends, *self.tokens_after("a", "a" + self.before_answer)[:1])


def general_chat(
    model: AdaptedModel, tokenizer: Any, system_message: str = "", tools: _Tools = (), prompt_template: str = ""
) -> GeneralChat | None:
    """Return the format, or None unless this is a chat model that has room for a conversation.

    A `prompt_template` takes the place of the chat template, for a site whose records are trained without that.
    """
    if model.task.name != CAUSAL_LM or not tokenizer.chat_template:
        return None
    tokens = Tokens(tokenizer, model.folder)
    chat: GeneralChat | None
    if prompt_template:
        chat = _templated(tokens, with_system_message(system_message, prompt_template))
    else:
        chat = _rendered(tokens, system_message, tools)
    markup = chat.prompt("a") if chat else []
    fits = 0 < len(markup) <= longest_input(model.base) - _MIN_ROOM and max(markup) < num_embeddings(model.base)
    return chat if fits else None


def site_chat(
    model: AdaptedModel,
    tokenizer: Any,
    used: Preprocessing | None,
    system_message: str = "",
    defaults: PromptDefaults | None = None,
) -> GeneralChat | None:
    """Return the format in which a site's model is asked. Plain texts have no questions, so they keep the chat's."""
    if used is None or (asked := prompt_format_of(used, system_message, defaults)) is None:
        return None
    template = "" if asked.chat or used.prompt_format == PLAIN_TEXT else asked.prompt_template
    return general_chat(model, tokenizer, asked.full_system_message, asked.defaults.tools, template)


def can_be_checked(model: AdaptedModel, tokenizer: Any, base_folder: Path) -> bool:
    """Return whether the base model knows the turns of the tokenizer's chat template, and warn if it does not."""
    if model.folder == base_folder:
        return True
    own, known = (general_chat(model, each) for each in (tokenizer, tokenizer_in(base_folder)))
    if own and known and own.before_answer == known.before_answer:
        return True
    log.warning("the adapter's chat template marks turns unlike the base model's, so forgetting goes unchecked")
    return False


def _templated(tokens: Tokens, template: str) -> GeneralChat:
    tokenizer = tokens.tokenizer
    start = tokenizer.bos_token if tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id else ""
    beginning, _, before_answer = f"{start}{template}".partition("{prompt}")
    return GeneralChat(tokenizer, tokens.ends, beginning, before_answer, tokenizer.eos_token + beginning)


def _rendered(tokens: Tokens, system_message: str, tools: _Tools) -> GeneralChat | None:
    system = [Message(SYSTEM, system_message)] if system_message else []
    with suppress(DataError, ModelError):
        short, long = (
            Conversation((*system, *[_QUESTION, _ANSWER] * turns), tools, options={THINKING: False}) for turns in (1, 2)
        )
        beginning, _, before_answer = tokens.prompt_text(short, _WHERE).partition(_QUESTION.content)
        before_answer += tokens.tokenizer.decode(tokens.of_header(short, _WHERE))  # such as gpt-oss's final channel
        second = tokens.prompt_text(long, _WHERE)
        before_question = second.partition(_ANSWER.content)[2].partition(_QUESTION.content)[0]
        if all(text.strip() for text in (beginning, before_answer, before_question)):
            return GeneralChat(tokens.tokenizer, tokens.ends, beginning, before_answer, before_question)
    return None
