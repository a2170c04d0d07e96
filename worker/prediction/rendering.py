"""The prompts of training, for servers that render a chat template in their own way."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raflora.worker.data.records.conversations import Conversation
from raflora.worker.data.records.turns import ASSISTANT, THINKING, USER, Message
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.language.chat_templates import printed_date
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.tasks.task import ModelError, tokenizer_in

_ASKED = ({"role": USER, "content": "Why?"},)


@dataclass(frozen=True)
class PromptRenderer:
    """The training code's prompts, with the variables that an export records."""

    tokens: Tokens
    variables: Mapping[str, Any]
    tools: tuple[Mapping[str, Any], ...] = ()

    def __call__(self, messages: Sequence[Mapping[str, str]]) -> str:
        """Return the prompt without the start token that a server adds, or "" if the template refuses the messages."""
        return self._prompt(messages).removeprefix(self.added_start)

    @property
    def added_start(self) -> str:
        """The start token that the tokenizer puts before every text, or ""."""
        tokenizer = self.tokens.tokenizer
        return tokenizer.bos_token if tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id else ""

    @property
    def omits_start(self) -> bool:
        """Whether the chat template lacks that token, so that training had none."""
        return not self._prompt(_ASKED).startswith(self.added_start)

    @property
    def date(self) -> str:
        """The template's `date_string`, or "" if it takes none."""
        return printed_date(str(self.tokens.tokenizer.chat_template))

    @property
    def is_thinking_off(self) -> bool:
        """Whether the template has a reasoning mode that training did not use."""
        return self._prompt(_ASKED) != self._prompt(_ASKED, **{THINKING: True})

    def _prompt(self, messages: Sequence[Mapping[str, str]], **variables: Any) -> str:
        turns = (*(Message(turn["role"], turn["content"]) for turn in messages), Message(ASSISTANT, "Because."))
        with suppress(DataError, ModelError):
            return self.tokens.prompt_text(Conversation(turns, self.tools, options={**self.variables, **variables}), "")
        return ""


def prompt_renderer(folder: Path, chat_template: str, variables: Mapping[str, Any]) -> PromptRenderer | None:
    """Return the renderer of a model's template, or of `chat_template`. It is None without a usable tokenizer."""
    try:
        tokenizer = tokenizer_in(folder)
    except ModelError:
        return None
    tokenizer.chat_template = chat_template or tokenizer.chat_template
    return None if tokenizer.eos_token_id is None else PromptRenderer(Tokens(tokenizer, folder), variables)
