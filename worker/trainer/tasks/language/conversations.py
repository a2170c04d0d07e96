"""Parsing of a record into the text for a language model: an instruction, a conversation or plain text.

This module is pure and uses no tokenizer, torch or file. Every error names the file, line and column, and the fix.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, TypeAlias

from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import DataError, Row, is_null, unwrapped
from raflora.worker.trainer.tasks.language.answers import choices_of
from raflora.worker.trainer.tasks.language.side_columns import HISTORY, OPTIONS, TOOLS, side_columns, side_values
from raflora.worker.trainer.tasks.language.turns import (
    ASSISTANT,
    SYSTEM,
    USER,
    Message,
    check_weight,
    read_tools,
    read_turns,
    turns_in,
)

PROMPT_RESPONSE, MESSAGES, TEXT = FORMATS = ("prompt-response", "messages", "text")
_COLUMNS = {  # the columns of each format, as named in the settings
    PROMPT_RESPONSE: ("prompt", "context", "response", "choices", "answer"),
    MESSAGES: ("messages",),
    TEXT: ("text",),
}
_AUTO = "auto"
_PLACE = "{prompt}"
_WEIGHT = "weight"  # a column in the formats of fine-tuning services
_SHOWN = 60  # characters of a value shown in a message


class AmbiguousTemplate(DataError):
    """An error for a chat template in which the assistant's turns cannot be distinguished from the rest."""


@dataclass(frozen=True)
class Instruction:
    """A prompt and the expected response."""

    prompt: str
    response: str


@dataclass(frozen=True)
class Conversation:
    """A sequence of turns. At least one turn is a training target, and the first never is."""

    messages: tuple[Message, ...]
    tools: tuple[Mapping[str, Any], ...] = ()  # JSON schemas of the tools that the assistant may call
    options: Mapping[str, Any] = field(default_factory=dict)  # variables of the chat template, such as enable_thinking
    images: tuple[Any, ...] = ()  # an ImageCell for each IMAGE_MARK in the messages

    @property
    def answers(self) -> list[int]:
        """The indices of the turns that are training targets."""
        return [n for n, message in enumerate(self.messages) if message.role == ASSISTANT and message.is_target]

    @property
    def last_answer(self) -> int:
        """The index of the last turn that is a training target."""
        return self.answers[-1]


@dataclass(frozen=True)
class PlainText:
    """A text in which every token is a training target."""

    text: str


Record: TypeAlias = Instruction | Conversation | PlainText


class ChatTemplate(Protocol):
    """A tokenizer's chat template."""

    def __call__(self, messages: Sequence[Message], *, add_generation_prompt: bool) -> str:
        """Render the turns as one text, optionally with the prompt for the assistant's next turn.

        Raises DataError if the template rejects the turns.
        """
        ...


@dataclass(frozen=True)
class RenderedConversation:
    """A conversation rendered as one text."""

    text: str
    target_spans: tuple[tuple[int, int], ...]  # character ranges of the target turns, including their end markers


def check_language_settings(config: DataConfig) -> None:
    """Raise DataError if the settings for language models contradict each other."""
    if _PLACE not in config.prompt_template:
        raise DataError(f"data.prompt_template {config.prompt_template!r:.{_SHOWN}}: must contain {_PLACE}")
    if config.chat and config.prompt_template != _PLACE:
        raise DataError("data.prompt_template is for prompts without a chat template; remove it or data.chat")


def format_of(row: Row, config: DataConfig) -> str:
    """Return one of FORMATS, as configured or inferred from the columns. Raises DataError if no format fits."""
    if config.format != _AUTO:
        return config.format
    filled = {column for column, value in row.values.items() if value is not None}
    for present in (filled, set(row.values)):  # a column may be empty in only this record
        if config.messages_column in present:
            return MESSAGES
        if config.prompt_column in present and present & {config.response_column, config.choices_column}:
            return PROMPT_RESPONSE
        if config.text_column in present:
            return TEXT
    known = ", ".join(str(column) for column in row.values)
    raise DataError(
        f"{row.where}: the columns are {known}; a language model needs {config.prompt_column!r} and "
        f"{config.response_column!r}, or {config.messages_column!r}, or {config.text_column!r}: select yours with "
        "data.prompt_column and data.response_column, data.messages_column or data.text_column"
    )


def check_columns(rows: Sequence[Row], config: DataConfig, kind: str) -> None:
    """Raise DataError if a configured optional column is missing from every record."""
    column = config.context_column
    if kind == PROMPT_RESPONSE and column is not None and all(column not in row.values for row in rows):
        _ = rows[0][column]


def columns_not_read(row: Row, config: DataConfig, kind: str) -> tuple[str, ...]:
    """Return the record's unused columns, so that a context column that is not configured does not go unnoticed."""
    read = {str(getattr(config, f"{what}_column")) for what in _COLUMNS[kind]}
    if kind == MESSAGES:
        read |= {*TOOLS, _WEIGHT, SYSTEM}
    if kind != TEXT:
        read |= side_columns_read([row], config)
    return tuple(column for column in row.values if column not in read)


def side_columns_read(rows: Sequence[Row], config: DataConfig) -> set[str]:
    """Return the side columns that have a readable value in any of the records."""
    return {
        side_columns(row, config)[name] for row in rows for name, value in side_values(row, config).items() if value
    }


def side_columns_dropped(row: Row, config: DataConfig, record: Record) -> list[str]:
    """Return the side columns that the row fills, but whose content is not in the record that was read from it."""
    if isinstance(record, PlainText):
        return []
    needs_template = (*TOOLS, OPTIONS) if isinstance(record, Instruction) else ()
    return [name for name, value in side_values(row, config).items() if value is None or name in needs_template]


def is_chat(kind: str, config: DataConfig) -> bool:
    """Return whether records of the format `kind` (one of FORMATS, or still undetermined) use the chat template."""
    return kind == MESSAGES or (bool(config.chat) and kind != TEXT)


def read_record(row: Row, config: DataConfig, kind: str) -> Record:
    """Parse the record in the format `kind`, one of FORMATS. Raises DataError."""
    record = read_main_columns(row, config, kind)
    if isinstance(record, PlainText) or not (beside := side_values(row, config)):
        return record
    system = [Message(SYSTEM, beside[SYSTEM])] if beside.get(SYSTEM) else []
    history: tuple[Message, ...] = beside.get(HISTORY) or ()
    if isinstance(record, Instruction):
        return replace(record, prompt=_as_text([*system, *history], config) + record.prompt)
    first = next(number for number, turn in enumerate(record.messages) if turn.role != SYSTEM)
    # Some datasets repeat in these columns what the messages hold.
    said = {(turn.role, turn.content) for turn in record.messages}
    before, earlier = (() if {(t.role, t.content) for t in each} <= said else each for each in (system, history))
    return Conversation(
        (*before, *record.messages[:first], *earlier, *record.messages[first:]),
        record.tools or tuple(tool for name in TOOLS for tool in beside.get(name) or ()),
        beside.get(OPTIONS) or {},
    )


def read_main_columns(row: Row, config: DataConfig, kind: str) -> Record:
    """Parse what identifies the record. Stored digests and test splits depend on it, so it must never read more."""
    if kind == MESSAGES:
        where = f"{row.where}: column"
        turns = read_turns(row[config.messages_column], f"{where} {config.messages_column!r}")
        if not is_null(row.values.get(SYSTEM)) and all(turn.role != SYSTEM for turn in turns):
            turns = (Message(SYSTEM, row.text(SYSTEM)), *turns)
        check_weight(row.values.get(_WEIGHT), f"{where} {_WEIGHT!r}")
        tools = (tool for column in TOOLS for tool in read_tools(row.values.get(column), f"{where} {column!r}"))
        return Conversation(turns, tuple(tools))
    if kind == TEXT:
        return PlainText(row.text(config.text_column))
    if isinstance(row.values.get(config.prompt_column), list) and (asked := turns_in(row[config.prompt_column])):
        # trl's conversational prompt and completion, of which only the completion is a training target.
        completion = turns_in(row.values.get(config.response_column))
        answer = completion or [{"role": ASSISTANT, "content": _response(row, config)}]
        turns = read_turns([*({**turn, "masked": True} for turn in asked), *answer], f"{row.where}: the conversation")
        return Conversation(turns)
    prompt = prompt_in(row, config)
    response = _response(row, config)
    if config.chat:
        return Conversation((Message("user", prompt), Message(ASSISTANT, response)))
    return Instruction(config.prompt_template.replace(_PLACE, prompt), response)


def render(conversation: Conversation, template: ChatTemplate, where: str) -> RenderedConversation:
    """Render a conversation as one text, for programs of earlier releases. Training uses `rendering.render_answers`.

    Raises AmbiguousTemplate if the template renders earlier turns differently when more turns follow.
    """
    messages = conversation.messages
    full = template(messages, add_generation_prompt=False)
    target_spans = []
    for number in conversation.answers:
        before = template(messages[:number], add_generation_prompt=True)
        is_last = number == len(messages) - 1
        until = full if is_last else template(messages[: number + 1], add_generation_prompt=False)
        if not full.startswith(before) or not full.startswith(until) or len(before) >= len(until):
            raise AmbiguousTemplate(
                f"{where}: the chat template renders message {number + 1} and earlier ones differently when more "
                "follow, so the assistant's turns cannot be identified; put a chat_template.jinja that "
                "marks them with {% generation %} and {% endgeneration %} into the model's folder, or use "
                "conversations of one question and one answer"
            )
        # The line break that many templates add after a turn is not part of the assistant's output.
        target_spans.append((len(before), max(len(before) + 1, len(until.rstrip()))))
    return RenderedConversation(full, tuple(target_spans))


def prompt_in(row: Row, config: DataConfig) -> str:
    """Return the prompt, followed by the record's context if it has one."""
    prompt = row.text(config.prompt_column)
    column = config.context_column
    if column is None or is_null(row.values.get(column), may_lack=True):  # many records have no context
        return prompt
    return f"{prompt}\n\n{row.text(column)}"


def _as_text(messages: Sequence[Message], config: DataConfig) -> str:
    """Write the turns before a prompt that has no chat template."""
    is_bare = config.prompt_template == _PLACE
    return "".join(
        f"{turn.content}\n\n" if is_bare or turn.role != USER else config.prompt_template.replace(_PLACE, turn.content)
        for turn in messages
    )


def _response(row: Row, config: DataConfig) -> str:
    """Return the response column, or the correct choice of a multiple-choice question."""
    if row.values.get(config.response_column) is None and row.values.get(config.choices_column) is not None:
        choices = choices_of(row, config)
        return choices.texts[choices.right]
    return response_in(row, config.response_column)


def response_in(row: Row, column: str) -> str:
    """Return the response as it is trained on, with an object serialized as JSON. Raises DataError."""
    response = unwrapped(row.values.get(column))
    return json.dumps(response, ensure_ascii=False) if isinstance(response, Mapping) else row.text(column)
