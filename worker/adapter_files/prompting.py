"""How a language model is asked so that it answers as in training. Every way to run a model reads these values.

They are stored with the model, and a coordinator learns at most which parts a prompt has. Decoding is always greedy,
without penalties.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from raflora.common.reports.preprocessing import (
    CHAT,
    PLAIN_TEXT,
    SITE_MESSAGE,
    SYSTEM_MESSAGE,
    TOOLS,
    Preprocessing,
    with_system_message,
)

DEFAULT_NEW_TOKENS = 256
VARYING_MESSAGES = "system messages"  # this and the next are the words of `PromptDefaults.varying`
VARYING_TOOLS = "tools"


@dataclass(frozen=True)
class PromptDefaults:
    """What a site's training records have in common. A question gets it unless it has its own."""

    system_message: str = ""  # it follows the site's `data.system_message`
    tools: tuple[dict[str, Any], ...] = ()
    varying: tuple[str, ...] = ()  # in words: what most records have, but in different forms
    has_history: bool = True  # False: no record has a second question
    max_new_tokens: int = DEFAULT_NEW_TOKENS  # enough for the longest trained answer


@dataclass(frozen=True)
class PromptFormat:
    """A language model's prompt format in training."""

    chat: bool  # whether a chat template is applied
    prompt_template: str  # used if `chat` is false; {prompt} is replaced by the question
    system_message: str = ""  # of one site, in its own exports
    joins_system_message: bool = False  # to the question, as in training if the chat template has no system role
    defaults: PromptDefaults = field(default_factory=PromptDefaults)

    @property
    def full_system_message(self) -> str:
        """The system message of a question that has none."""
        usual = self.defaults.system_message
        return with_system_message(self.system_message, usual) if usual else self.system_message

    @property
    def parts(self) -> set[str]:
        """The parts of the training prompts, as in `Preprocessing.prompt_parts`."""
        usual = self.defaults
        found = {
            SITE_MESSAGE: self.system_message,
            SYSTEM_MESSAGE: usual.system_message or VARYING_MESSAGES in usual.varying,
            TOOLS: usual.tools or VARYING_TOOLS in usual.varying,
        }
        return {part for part, is_there in found.items() if is_there}

    @property
    def full_template(self) -> str:
        """The prompt template behind the system message."""
        return with_system_message(self.full_system_message, self.prompt_template)

    def messages(self, question: str) -> list[dict[str, str]]:
        """Return the messages that ask a question."""
        system = self.full_system_message
        if self.joins_system_message or not system:
            return [{"role": "user", "content": with_system_message(system, question)}]
        return [{"role": "system", "content": system}, {"role": "user", "content": question}]


@dataclass(frozen=True, kw_only=True)
class Prompting:
    """All that decides a language model's answer besides its weights and its preprocessing."""

    asked: PromptFormat | None = None  # None if unknown
    chat_template: str = ""  # which replaces the base model's; a folder also holds it as chat_template.jinja
    answer_ends: Mapping[str, int] = field(default_factory=dict)  # stop token IDs by token text; empty if unknown
    tokenizer_digest: str = ""  # of its behavior; empty if unknown

    @property
    def defaults(self) -> PromptDefaults:
        """The defaults of a question."""
        return self.asked.defaults if self.asked else PromptDefaults()


def prompt_format_of(
    used: Preprocessing | None, system_message: str = "", defaults: PromptDefaults | None = None
) -> PromptFormat | None:
    """Return the prompt format under this preprocessing, or None unless it is a language model's."""
    if used is None or not used.prompt_format:
        return None
    return PromptFormat(
        chat=used.prompt_format == CHAT,
        prompt_template=used.prompt_template or "{prompt}",
        system_message="" if used.prompt_format == PLAIN_TEXT else system_message,
        defaults=defaults or PromptDefaults(),
    )
