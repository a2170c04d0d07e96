"""A chat template as a function from messages to a prompt, for software that cannot read the template itself."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from raflora.worker.trainer.tasks.language.chat_templates import REFUSALS, with_fixed_date
from raflora.worker.trainer.tasks.task import ModelError, tokenizer_in


def prompt_renderer(folder: Path, chat_template: str = "") -> Callable[[Sequence[Mapping[str, str]]], str]:
    """Return the renderer of a model's template, or of `chat_template`. It gives "" for what it cannot render."""
    try:
        tokenizer = tokenizer_in(folder)
        options = with_fixed_date(chat_template or tokenizer.get_chat_template())
    except (ModelError, ValueError):
        return lambda _: ""
    adds_beginning = tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id

    def render(messages: Sequence[Mapping[str, str]]) -> str:
        try:
            text = str(tokenizer.apply_chat_template(messages, **options, tokenize=False, add_generation_prompt=True))
        except REFUSALS:
            return ""
        return text.removeprefix(tokenizer.bos_token) if adds_beginning else text  # a server adds it again

    return render
