"""The prompts of training, for servers that render a chat template in their own way."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from raflora.worker.trainer.tasks.language.chat_templates import REFUSALS, THINKING, Template, printed_date, template_of
from raflora.worker.trainer.tasks.language.turns import USER, Message
from raflora.worker.trainer.tasks.task import ModelError, tokenizer_in


@dataclass(frozen=True)
class PromptRenderer:
    """A chat template with the defaults that it has in training."""

    template: Template
    beginning: str = ""  # the token that a server adds itself

    def __call__(self, messages: Sequence[Mapping[str, str]], **variables: Any) -> str:
        """Return the prompt for the next answer, or "" if the template refuses the messages."""
        template = replace(self.template, variables={**self.template.variables, **variables})
        turns = [Message(turn["role"], turn["content"]) for turn in messages]
        try:
            return template(turns, add_generation_prompt=True).removeprefix(self.beginning)
        except REFUSALS:
            return ""

    @property
    def date(self) -> str:
        """The template's `date_string`, or "" if it takes none."""
        return printed_date(self.template.text)

    @property
    def is_thinking_off(self) -> bool:
        """Whether the template has a reasoning mode that it does not use by default."""
        asked = [{"role": USER, "content": "Why?"}]
        return self(asked) != self(asked, **{THINKING: True})


def prompt_renderer(folder: Path, chat_template: str = "") -> PromptRenderer:
    """Return the renderer of a model's template, or of `chat_template`. Without either, it renders ""."""
    try:
        tokenizer = tokenizer_in(folder)
        tokenizer.chat_template = chat_template or tokenizer.chat_template
        template = template_of(tokenizer)
    except (ModelError, ValueError):
        return PromptRenderer(Template(""))
    adds_beginning = tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id
    return PromptRenderer(template, tokenizer.bos_token if adds_beginning else "")
