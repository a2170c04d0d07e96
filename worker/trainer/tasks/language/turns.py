"""Parsing of conversation turns in the formats of fine-tuning services, chat exports and datasets.

This module is pure and uses no tokenizer, torch or file. A turn's other fields are kept for the chat template.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, is_null, parse_literal, replace_surrogates

ROLES = ("system", "user", "assistant", "tool")
SYSTEM, USER, ASSISTANT, TOOL = ROLES
THOUGHTS = ("reasoning_content", "thinking", "reasoning")  # synonyms; each template uses one of them
TOOL_CALLS = "tool_calls"
# Keys used by OpenAI, Mistral, axolotl, ms-swift and torchtune, each with the value that marks a training target.
_IS_TARGET = {"weight": True, "train": True, "training": True, "loss": True, "masked": False}
_YES_OR_NO = {"0": False, "0.0": False, "false": False, "1": True, "1.0": True, "true": True}
# Role names used by OpenAI (current and legacy), ShareGPT, LangChain and Gemini.
_OTHER_ROLES = {
    **{"developer": SYSTEM, "function": TOOL, "observation": TOOL, "human": USER},
    **{"gpt": ASSISTANT, "ai": ASSISTANT, "model": ASSISTANT},
}
_CALL = "function_call"  # the legacy key for a turn's single tool call
_PARTLY = "train_detail"  # axolotl's key for training on parts of a turn
_SHOWN = 60  # characters of a value shown in a message


@dataclass(frozen=True)
class Message:
    """One turn of a conversation."""

    role: str  # one of ROLES
    content: str  # empty for a tool call without text, or for an empty tool result
    is_target: bool = True  # whether an assistant turn is a training target; other turns never are
    more: Mapping[str, Any] = field(default_factory=dict)  # for the chat template: tool_calls, reasoning, a name

    def for_template(self) -> dict[str, Any]:
        """Return the turn as the dict that chat templates expect."""
        return {"role": self.role, "content": self.content, **self.more}


class Arguments(dict[str, Any]):
    """The arguments of a tool call. They work with `tojson` and in templates that expect a string of JSON."""

    def __str__(self) -> str:
        return json.dumps(self, ensure_ascii=False)

    def __add__(self, other: str) -> str:
        return str(self) + other

    def __radd__(self, other: str) -> str:
        return other + str(self)


def read_turns(value: Any, where: str) -> tuple[Message, ...]:
    """Parse the turns of a record. Raises DataError if they are invalid or none is a training target."""
    turns = parse_literal(value)
    if not isinstance(turns, list | tuple) or not turns:
        raise DataError(
            f'{where} holds {value!r:.{_SHOWN}}; a list of {{"role": ..., "content": ...}} is expected, in csv as JSON'
        )
    parsed = [_turn(turn, f"{where}, message {number}") for number, turn in enumerate(turns, start=1)]
    # Many datasets give every conversation a system turn and leave it empty if there is no system prompt.
    messages = tuple(message for message in parsed if message.content or message.role != SYSTEM)
    if all(message.role != ASSISTANT for message in messages):
        raise DataError(f"{where} has no assistant turn, so there is nothing to learn from it; remove the record")
    if not any(message.role == ASSISTANT and message.is_target for message in messages):
        raise DataError(f"{where}: every assistant turn is marked as excluded from training; remove the record")
    if messages[0].role == ASSISTANT and messages[0].is_target:
        raise DataError(f"{where} begins with an assistant turn; a user or system turn is expected first")
    return messages


def turns_in(cell: Any) -> list[Any]:
    """Return the unparsed turns in a cell, which may be one turn or {"messages": [...]}, or else an empty list."""
    found = parse_literal(cell) if isinstance(cell, str) and cell.lstrip()[:1] in ("[", "{") else cell
    found = found.get("messages", found) if isinstance(found, Mapping) else found
    turns = found if isinstance(found, list) else [found]
    return turns if all(isinstance(turn, Mapping) and turn.keys() & {"role", "from"} for turn in turns) else []


def check_weight(value: Any, where: str) -> None:
    """Raise DataError if a conversation has a weight other than 1."""
    if not is_null(value) and _YES_OR_NO.get(str(value).strip().lower()) is not True:
        raise DataError(
            f"{where} is {value!r:.{_SHOWN}}, but all conversations have the same weight here; remove the record to "
            "exclude it from training, or else remove the column"
        )


def read_tools(value: Any, where: str) -> tuple[Mapping[str, Any], ...]:
    """Return the JSON schemas of the tools that the model may call, if there are any. Raises DataError."""
    tools = () if is_null(value) else parse_literal(value)
    if isinstance(tools, list | tuple):
        found = [_without_nulls(parse_literal(tool)) for tool in tools]
        if all(isinstance(tool, Mapping) for tool in found):
            # Some datasets omit the wrapper around a function, but it is present when the model is served.
            return tuple({"type": "function", "function": tool} if "name" in tool else tool for tool in found)
    raise DataError(
        f"{where} holds {value!r:.{_SHOWN}}; in conversations this column is for the tools that may be called, a list "
        "of JSON schemas; rename it if it is something else"
    )


def _turn(turn: Any, where: str) -> Message:
    if not isinstance(turn, Mapping):
        raise DataError(f'{where} is {turn!r:.{_SHOWN}}; {{"role": ..., "content": ...}} is expected')
    if turn.keys() >= {"from", "value"} and not turn.keys() & {"role", "content"}:  # ShareGPT's format
        turn = {{"from": "role", "value": "content"}.get(key, key): value for key, value in turn.items()}
    role = turn.get("role")
    content = turn.get("content")
    role = _OTHER_ROLES.get(normalize_name(role), normalize_name(role)) if isinstance(role, str) else role
    # Tabular formats give every turn every key, and most of the values are empty.
    more = {str(key): value for key, value in turn.items() if not is_null(value) and value not in ([], {}, ())}
    if _CALL in more:
        more[TOOL_CALLS] = [{"type": "function", "function": more.pop(_CALL)}]
    may_be_empty = role in (SYSTEM, TOOL) or (role == ASSISTANT and TOOL_CALLS in more)
    needed = {"role": role, "content": "" if may_be_empty else content}
    if missing := [key for key, value in needed.items() if value is None]:
        known = ", ".join(str(key) for key in turn)
        raise DataError(f"{where} has no {' and no '.join(missing)}; its keys are {known}")
    if role not in ROLES:
        raise DataError(f"{where}: role {role!r:.{_SHOWN}}; one of {', '.join(ROLES)} is expected")
    if _PARTLY in more:
        raise DataError(f"{where} has {_PARTLY}, but training on part of a turn is not supported; remove the key")
    is_missing = is_null(content) and not isinstance(content, str)  # a tool may return the string "NULL"
    text = "" if may_be_empty and is_missing else _text_of(content)
    if not isinstance(text, str):
        raise DataError(f"{where}: content is {content!r:.{_SHOWN}}; a text is expected")
    if not may_be_empty and not text.strip():
        raise DataError(f"{where}: content is empty; fill it or remove the record")
    text = replace_surrogates(text) if text.strip() else ""
    return Message(role, text, role != ASSISTANT or _is_target(more, where), _for_template(more))


def _text_of(content: Any) -> Any:
    """Join multimodal-style content into one string if all of its parts are text."""
    if isinstance(content, list | tuple) and content:
        texts = [
            part.get("text") if isinstance(part, Mapping) and part.get("type") == "text" else 0 for part in content
        ]
        if all(isinstance(text, str) for text in texts):
            return "".join(map(str, texts))
    return content


def _is_target(turn: Mapping[str, Any], where: str) -> bool:
    found = True
    for key, means_target in _IS_TARGET.items():
        if key in turn:
            flag = _YES_OR_NO.get(str(turn[key]).strip().lower())
            if flag is None:
                raise DataError(
                    f"{where}: {key} is {turn[key]!r:.{_SHOWN}}; {int(means_target)} (train on the turn) or "
                    f"{int(not means_target)} (exclude it) is expected"
                )
            found = found and flag is means_target
    return found


def _for_template(turn: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a turn other than its role, content and training flag."""
    more = {key: value for key, value in turn.items() if key not in ("role", "content", *_IS_TARGET, *THOUGHTS)}
    if thoughts := [turn[key] for key in THOUGHTS if key in turn]:
        more |= dict.fromkeys(THOUGHTS, thoughts[0])
    calls = parse_literal(more.get(TOOL_CALLS))
    if isinstance(calls, Sequence) and not isinstance(calls, str):
        more[TOOL_CALLS] = [_call(_without_nulls(call)) for call in calls]
    return more


def _call(call: Any) -> Any:
    """Parse a tool call's arguments if they are a string. Templates would otherwise render the quotation marks too."""
    if not isinstance(call, Mapping):
        return call
    if isinstance(call.get("function"), Mapping):
        return {**call, "function": _call(call["function"])}
    arguments = parse_literal(call.get("arguments"))
    return {**call, "arguments": Arguments(arguments)} if isinstance(arguments, Mapping) else call


def _without_nulls(value: Any) -> Any:
    """Drop null fields recursively. Tabular formats give every object the keys of all the others."""
    if isinstance(value, Mapping):
        return {key: _without_nulls(each) for key, each in value.items() if each is not None}
    return [_without_nulls(each) for each in value] if isinstance(value, list | tuple) else value
