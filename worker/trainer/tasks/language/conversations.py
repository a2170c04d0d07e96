"""What a language model sees of a record, as text: an instruction, a conversation or plain text.

Pure: no tokenizer, no torch, no file. Every complaint names file, line and column, and what to do.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import DataError, Row, is_nothing, unwrapped
from raflora.worker.trainer.tasks.language.answers import choices_of
from raflora.worker.trainer.tasks.language.turns import ASSISTANT, SYSTEM, Message, check_weight, read_tools, read_turns

PROMPT_RESPONSE, MESSAGES, TEXT = FORMATS = ("prompt-response", "messages", "text")
_COLUMNS = {  # of each format, as the settings name them
    PROMPT_RESPONSE: ("prompt", "context", "response", "choices", "answer"),
    MESSAGES: ("messages",),
    TEXT: ("text",),
}
_AUTO = "auto"
_PLACE = "{prompt}"
_TOOLS, _WEIGHT = ("tools", "functions"), "weight"  # columns beside the messages, as fine-tuning services call them
_SHOWN = 60  # characters of what was found, in a message


class Indistinct(DataError):
    """The chat template does not tell what the assistant says from the rest."""


@dataclass(frozen=True)
class Instruction:
    """What the model is given, and what it should answer."""

    prompt: str
    response: str


@dataclass(frozen=True)
class Conversation:
    """Turns, at least one of them to be learnt; never the first."""

    messages: tuple[Message, ...]
    tools: tuple[Mapping[str, Any], ...] = ()  # that the assistant may call, as JSON schemas

    @property
    def answers(self) -> list[int]:
        """The numbers of the turns that are to be learnt."""
        return [n for n, message in enumerate(self.messages) if message.role == ASSISTANT and message.is_learnt]

    @property
    def last_answer(self) -> int:
        """The number of the last of them."""
        return self.answers[-1]


@dataclass(frozen=True)
class PlainText:
    """A text of which every token is learnt."""

    text: str


Record: TypeAlias = Instruction | Conversation | PlainText


class ChatTemplate(Protocol):
    """A tokenizer's chat template. Raises DataError if it refuses the turns."""

    def __call__(self, messages: Sequence[Message], *, add_generation_prompt: bool) -> str:
        """The turns as one text; with the generation prompt, as the model is asked for the assistant's next turn."""
        ...


@dataclass(frozen=True)
class Rendered:
    """A conversation as one text."""

    text: str
    learnt: tuple[tuple[int, int], ...]  # characters from, to: the turns to be learnt and the ends of them


def check_reading(config: DataConfig) -> None:
    """Raises DataError if the settings for language models contradict each other."""
    if _PLACE not in config.prompt_template:
        raise DataError(f"data.prompt_template {config.prompt_template!r:.{_SHOWN}}: {_PLACE} must stand in it")
    if config.chat and config.prompt_template != _PLACE:
        raise DataError("data.prompt_template is for prompts without a chat template; leave it out, or data.chat")


def format_of(row: Row, config: DataConfig) -> str:
    """One of FORMATS: what the site names, or what the record's columns say. Raises DataError that lists them."""
    if config.format != _AUTO:
        return config.format
    filled = {column for column, value in row.values.items() if value is not None}
    for there in (filled, set(row.values)):  # a column may be empty in this record alone
        if config.messages_column in there:
            return MESSAGES
        if config.prompt_column in there and there & {config.response_column, config.choices_column}:
            return PROMPT_RESPONSE
        if config.text_column in there:
            return TEXT
    known = ", ".join(str(column) for column in row.values)
    raise DataError(
        f"{row.where}: the columns are {known}; a language model needs {config.prompt_column!r} and "
        f"{config.response_column!r}, or {config.messages_column!r}, or {config.text_column!r}: name yours with "
        "data.prompt_column and data.response_column, data.messages_column or data.text_column"
    )


def check_columns(rows: Sequence[Row], config: DataConfig, kind: str) -> None:
    """Raises DataError if a column is in no record at all that any one of them may lack."""
    column = config.context_column
    if kind == PROMPT_RESPONSE and column is not None and all(column not in row.values for row in rows):
        _ = rows[0][column]


def columns_not_read(row: Row, config: DataConfig, kind: str) -> tuple[str, ...]:
    """What else a record has: a context that nobody named would be missed in silence."""
    read = {str(getattr(config, f"{what}_column")) for what in _COLUMNS[kind]}
    if kind == MESSAGES:
        read |= {*_TOOLS, _WEIGHT, SYSTEM}
    return tuple(column for column in row.values if column not in read)


def is_chat(kind: str, config: DataConfig) -> bool:
    """Whether records of a format, one of FORMATS or not told yet, go through the chat template."""
    return kind == MESSAGES or (config.chat and kind != TEXT)


def read_record(row: Row, config: DataConfig, kind: str) -> Record:
    """The record as one of FORMATS. Raises DataError."""
    if kind == MESSAGES:
        where = f"{row.where}: column"
        turns = read_turns(row[config.messages_column], f"{where} {config.messages_column!r}")
        if not is_nothing(row.values.get(SYSTEM)) and all(turn.role != SYSTEM for turn in turns):
            turns = (Message(SYSTEM, row.text(SYSTEM)), *turns)
        check_weight(row.values.get(_WEIGHT), f"{where} {_WEIGHT!r}")
        tools = (tool for column in _TOOLS for tool in read_tools(row.values.get(column), f"{where} {column!r}"))
        return Conversation(turns, tuple(tools))
    if kind == TEXT:
        return PlainText(row.text(config.text_column))
    prompt, response = _prompt(row, config), _response(row, config)
    if config.chat:
        return Conversation((Message("user", prompt), Message(ASSISTANT, response)))
    return Instruction(config.prompt_template.replace(_PLACE, prompt), response)


def render(conversation: Conversation, template: ChatTemplate, where: str) -> Rendered:
    """The conversation through the template, and where the turns to be learnt stand in it.

    A turn begins where the text ends that would ask for it, so that training and generation see the same text
    before it. Raises Indistinct if the template renders the beginning differently when more follows.
    """
    messages = conversation.messages
    whole = template(messages, add_generation_prompt=False)
    learnt = []
    for number in conversation.answers:
        before = template(messages[:number], add_generation_prompt=True)
        is_last = number == len(messages) - 1
        until = whole if is_last else template(messages[: number + 1], add_generation_prompt=False)
        if not whole.startswith(before) or not whole.startswith(until) or len(before) >= len(until):
            raise Indistinct(
                f"{where}: the chat template renders message {number + 1} and what is before it differently when more "
                "follows, so what the assistant says cannot be told from the rest; put a chat_template.jinja that "
                "marks it with {% generation %} and {% endgeneration %} into the model's folder, or give "
                "conversations of one question and one answer"
            )
        # The line break that many templates put after a turn is not said by the assistant.
        learnt.append((len(before), max(len(before) + 1, len(until.rstrip()))))
    return Rendered(whole, tuple(learnt))


def _prompt(row: Row, config: DataConfig) -> str:
    """The prompt column and, below it, what the record has in the context column."""
    prompt, column = row.text(config.prompt_column), config.context_column
    if column is None or is_nothing(row.values.get(column), may_lack=True):  # which many records of a data set have not
        return prompt
    return f"{prompt}\n\n{row.text(column)}"


def _response(row: Row, config: DataConfig) -> str:
    """The response column, or of a question with choices the right one."""
    if row.values.get(config.response_column) is None and row.values.get(config.choices_column) is not None:
        choices = choices_of(row, config)
        return choices.texts[choices.right]
    return response_in(row, config.response_column)


def response_in(row: Row, column: str) -> str:
    """As it is learnt: an object is written as JSON. Raises DataError."""
    response = unwrapped(row.values.get(column))
    return json.dumps(response, ensure_ascii=False) if isinstance(response, Mapping) else row.text(column)
