"""Parsing of a record into the text for a language model: an instruction, a conversation or plain text.

Training, evaluation and inference all call `read_record`, and `prompt_for` alone puts a prompt together.
This module is pure and uses no tokenizer, torch or file. Every error names the file, line and column, and the fix.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raflora.common.reports.preprocessing import fill_template, with_system_message
from raflora.worker.config import DataConfig
from raflora.worker.data.records.accepted_answers import ACCEPTED, LIST_ADVICE, listed_answers
from raflora.worker.data.records.answers import choices_of, options_in
from raflora.worker.data.records.side_columns import HISTORY, OPTIONS, TOOLS, side_columns, side_values
from raflora.worker.data.records.turns import (
    ASSISTANT,
    SYSTEM,
    THINKING,
    USER,
    Message,
    check_weight,
    in_standard_form,
    parse_turns,
    read_tools,
    read_turns,
    turns_in,
)
from raflora.worker.readers.decoding import as_json, decoded, without_nulls
from raflora.worker.readers.rows import DataError, Row, is_null, replace_surrogates

PROMPT_RESPONSE, MESSAGES, TEXT = FORMATS = ("prompt-response", "messages", "text")
_COLUMNS = {  # the columns of each format, as named in the settings
    PROMPT_RESPONSE: ("prompt", "context", "response", "choices", "answer", "reasoning"),
    MESSAGES: ("messages", "reasoning"),
    TEXT: ("text",),
}
_AUTO = "auto"
_PLACE = "{prompt}"
_WEIGHT = "weight"  # a column in the formats of fine-tuning services
_SHOWN = 60  # characters of a value shown in a message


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
    needs_reasoning: bool = False  # if the template has no place for reasoning, it goes into the answer's text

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


type Record = Instruction | Conversation | PlainText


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
    filled = {column for column, value in row.values.items() if not is_null(value)}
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
    if kind == PROMPT_RESPONSE:
        read |= {*config.option_columns}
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
    if isinstance(record, PlainText):
        return record
    record = _with_side_columns(record, row, config)
    return _with_reasoning(_with_site_message(record, config.system_message), row, config)


def _with_site_message(record: Instruction | Conversation, text: str) -> Instruction | Conversation:
    """Put the site's system message first, unless the record already starts with it."""
    if not text:
        return record
    if isinstance(record, Instruction):
        return replace(record, prompt=with_system_message(text, record.prompt))
    first, *rest = record.messages
    if first.role != SYSTEM:
        return replace(record, messages=(Message(SYSTEM, text), *record.messages))
    return replace(record, messages=(replace(first, content=with_system_message(text, first.content)), *rest))


def _with_reasoning(record: Instruction | Conversation, row: Row, config: DataConfig) -> Record:
    reasoning = _optional_text(row, config.reasoning_column)
    if isinstance(record, Instruction):
        answer = Message(ASSISTANT, record.response).with_reasoning(reasoning)
        return Instruction(record.prompt, answer.with_inline_reasoning().content)
    if config.enable_thinking:
        record = replace(record, options={THINKING: True, **record.options})
    if not reasoning:
        return record
    messages = list(record.messages)
    messages[record.last_answer] = messages[record.last_answer].with_reasoning(reasoning)
    return replace(record, messages=tuple(messages), needs_reasoning=True)


def _with_side_columns(record: Instruction | Conversation, row: Row, config: DataConfig) -> Instruction | Conversation:
    if not (beside := side_values(row, config)):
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
    asked = turns_in(row.values.get(config.prompt_column))
    completion = turns_in(row.values.get(config.response_column))
    if asked or (completion and not _only_text(completion, row, config.response_column)):
        # trl's conversational prompt and completion, of which only the completion is a training target.
        answer = completion or [{"role": ASSISTANT, "content": _response(row, config)}]
        return Conversation(read_turns([*prompt_turns(row, config), *answer], f"{row.where}: the conversation"))
    prompt = prompt_for(row, config)
    response = _response(row, config)
    if config.chat:
        return Conversation((Message(USER, prompt), Message(ASSISTANT, response)))
    return Instruction(prompt, response)


def prompt_for(row: Row, config: DataConfig, *, may_lack: bool = False) -> str:
    """Return the question, its context and its options in the prompt template. `may_lack`: an image can stand alone."""
    question = _optional_text(row, config.prompt_column) if may_lack else row.text(config.prompt_column)
    options = options_in(row, config.option_columns) if config.option_columns else {}
    listed = "\n".join(f"{label}. {text}" for label, text in options.items())
    template = config.prompt_template
    if _PLACE not in template:  # the context follows such a question
        question = fill_template(template, question)
        template = _PLACE
    parts = (question, _optional_text(row, config.context_column), listed)
    return fill_template(template, "\n\n".join(filter(None, parts)))


def prompt_in(row: Row, config: DataConfig) -> str:
    """Return `prompt_for` without the prompt template."""
    return prompt_for(row, config.model_copy(update={"prompt_template": _PLACE}))


def prompt_turns(row: Row, config: DataConfig) -> list[dict[str, Any]]:
    """Return a prompt that is a text or a list of messages as unparsed turns, none of which is trained."""
    turns = turns_in(row.values.get(config.prompt_column))
    if not turns:
        return [{"role": USER, "content": prompt_in(row, config)}]
    *earlier, last = ({**in_standard_form(turn), "masked": True} for turn in turns)
    if (config.context_column or config.option_columns) and isinstance(question := last.get("content"), str):
        last["content"] = prompt_in(replace(row, values={**row.values, config.prompt_column: question}), config)
    return [*earlier, last]


def _optional_text(row: Row, column: str | None) -> str:
    return "" if column is None or is_null(row.values.get(column), may_lack=True) else row.text(column)


def _as_text(messages: Sequence[Message], config: DataConfig) -> str:
    """Write the turns before a prompt that has no chat template."""
    is_bare = config.prompt_template == _PLACE
    return "".join(
        f"{turn.content}\n\n" if is_bare or turn.role != USER else fill_template(config.prompt_template, turn.content)
        for turn in messages
    )


def _response(row: Row, config: DataConfig) -> str:
    """Return the response column, or the correct choice of a multiple-choice question."""
    if is_null(row.values.get(config.response_column)) and not is_null(row.values.get(config.choices_column)):
        choices = choices_of(row, config)
        return choices.texts[choices.right]
    return response_in(row, config.response_column, config.answer_form)


def response_in(row: Row, column: str, form: str | None = None) -> str:
    """Return the response as it is trained on, under this `data.answer_form`. Raises DataError."""
    cell = row[column]
    if turns := turns_in(cell):
        if text := _only_text(turns, row, column):
            return text
        raise DataError(f"{row.where}: column {column!r} holds messages; a text or one plain answer is expected")
    if form == ACCEPTED and (accepted := listed_answers(cell)):
        return accepted[0]
    if form == ACCEPTED and isinstance(decoded(cell), list | Mapping):
        raise DataError(
            f"{row.where}: column {column!r} holds {cell!r:.{_SHOWN}}; list an accepted text, or skip and count such "
            "records: --set data.skip_empty=true"
        )
    return _written_response(row, column, form)


def _written_response(row: Row, column: str, form: str | None) -> str:
    cell = row[column]
    if form == "text" and isinstance(cell, list | Mapping):
        return row.text(column)
    if isinstance(cell, str) and "\\u" in cell and cell == as_json(decoded(cell), is_ascii=True):
        return replace_surrogates(as_json(decoded(cell)))  # the escapes are those of the program that wrote the table
    match None if form else cell:
        case {"text": [str()]} | {"choices": [str()]} if len(cell) == 1:  # as Label Studio writes a text
            return row.text(column)
        case [{"role": role, "content": str()}, *_]:
            raise DataError(
                f"{row.where}: column {column!r} holds a message with the role {role!r:.{_SHOWN}}; an answer has the "
                f"role {ASSISTANT}, or to train such lists as JSON: --set data.answer_form=json"
            )
    if isinstance(cell, list) and not form and all(isinstance(each, str) for each in cell):
        if len(cell) == 1:  # as annotation tools write a text
            return row.text(column)
        raise DataError(f"{row.where}: column {column!r} holds {cell!r:.{_SHOWN}}; a text is expected; {LIST_ADVICE}")
    if isinstance(cell, list | Mapping):
        return replace_surrogates(as_json(without_nulls(cell) if form == "json-without-nulls" else cell))
    # True and 4.0 are refused, because each file format spells them differently.
    is_number = type(cell) is int or (type(cell) is float and not cell.is_integer())
    return str(cell) if is_number else row.text(column)


def _only_text(turns: Sequence[Any], row: Row, column: str) -> str:
    """Return the text of a completion that is a single plain answer, and otherwise ""."""
    match parse_turns(turns, f"{row.where}: column {column!r}", may_greet=False):
        case [only] if only.role == ASSISTANT and only.is_target and not (only.calls or only.reasoning):
            return only.content
    return ""
