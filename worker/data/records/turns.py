"""Parsing of conversation turns in the formats of fine-tuning services, chat exports and datasets.

This module is pure and uses no tokenizer, torch or file. A turn's other fields are kept for the chat template.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raflora.worker.readers.decoding import decoded, without_nulls
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, is_null, parse_literal, replace_surrogates

ROLES = ("system", "user", "assistant", "tool")
SYSTEM, USER, ASSISTANT, TOOL = ROLES
THOUGHTS = ("reasoning_content", "thinking", "reasoning")  # synonyms; each template uses one of them
THINKING = "enable_thinking"  # the variable of a chat template that turns reasoning on
TOOL_CALLS = "tool_calls"
# Unicode noncharacters that stand in a turn's content for an image, and for the border between two content parts.
IMAGE_MARK = "\ufdd0"
PART_MARK = "\ufdd1"
# What opens and what closes a reasoning block: in most families, and in Gemma 4.
REASONING_TAGS = (("<think>", "\n</think>\n\n"), ("<|channel>thought", "\n<channel|>"))
# Keys used by OpenAI, Mistral, axolotl, ms-swift and torchtune, each with the value that marks a training target.
_IS_TARGET = {"weight": True, "train": True, "training": True, "loss": True, "masked": False}
# Keys of verl, slime and others. A value that is neither yes nor no, such as a mask per token, is not read.
_MASK_KEY = re.compile(
    r"(step_)?loss_?(mask|weight|scale)|(is_)?trainable|(compute|calculate)_loss|learn", re.IGNORECASE
)
_YES_OR_NO = {"0": False, "0.0": False, "false": False, "1": True, "1.0": True, "true": True}
# Role names used by OpenAI (current and legacy), ShareGPT, LangChain and Gemini.
_OTHER_ROLES = {
    **{"developer": SYSTEM, "function": TOOL, "observation": TOOL, "human": USER},
    **{"gpt": ASSISTANT, "ai": ASSISTANT, "model": ASSISTANT},
    **{"ipython": TOOL, "tool_response": TOOL},
}
_CALL = "function_call"  # the legacy key for a turn's single tool call
_CALLING_ROLES = (_CALL, "tool_call")  # in LLaMA-Factory and ms-swift, an assistant turn whose content is its calls
_ARGUMENTS = ("arguments", "args", "parameters", "input")
_CALLS_KEY = re.compile(r"(tool|function)[-_ ]?(call|use|invocation)s?", re.IGNORECASE)
_CALL_WORD = re.compile("call|tool|function|action", re.IGNORECASE)
_NOT_CALLED = re.compile("reject|invalid|available", re.IGNORECASE)
_FOR_TEMPLATES = frozenset({"role", "content", "name", "tool_call_id", TOOL_CALLS, _CALL, *THOUGHTS})
_PARTLY = "train_detail"  # axolotl's key for training on parts of a turn
_SHOWN = 60  # characters of a value shown in a message


@dataclass(frozen=True)
class Message:
    """One turn of a conversation."""

    role: str  # one of ROLES
    content: str  # empty for a tool call without text, or for an empty tool result
    is_target: bool = True  # whether an assistant turn is a training target; other turns never are
    more: Mapping[str, Any] = field(default_factory=dict)  # for the chat template: tool_calls, reasoning, a name

    @property
    def calls(self) -> Sequence[Mapping[str, Any]]:
        """The turn's tool calls."""
        return tuple(self.more.get(TOOL_CALLS, ()))

    @property
    def reasoning(self) -> str:
        """The reasoning that the turn holds apart from its content."""
        return str(self.more.get(THOUGHTS[0], ""))

    def with_calls(self, calls: Sequence[Mapping[str, Any]]) -> Message:
        """Return the turn with these tool calls."""
        return replace(self, more={**self.more, TOOL_CALLS: list(calls)})

    def with_reasoning(self, text: str) -> Message:
        """Return the turn with this reasoning, unless that is empty."""
        return replace(self, more={**self.more, **dict.fromkeys(THOUGHTS, text)}) if text else self

    def without_reasoning(self) -> Message:
        """Return the turn without the reasoning in its content or beside it."""
        more = {key: value for key, value in self.more.items() if key not in THOUGHTS}
        return replace(self, content=self.split_content()[1], more=more)

    def with_inline_reasoning(self) -> Message:
        """Return the turn with its reasoning at the start of its content."""
        opening, closing = REASONING_TAGS[0]
        content = f"{opening}\n{self.reasoning}{closing}{self.content}"
        return replace(self.without_reasoning(), content=content) if self.reasoning else self

    def closing_tag(self) -> str:
        """Return the tag that closes a reasoning block inside an answer's content, or "" if there is none."""
        tags = (closing.strip() for _, closing in REASONING_TAGS)
        return next((tag for tag in tags if self.role == ASSISTANT and tag in self.content), "")

    def split_content(self) -> tuple[str, str]:
        """Return the reasoning inside the content, and the text after it."""
        if not (tag := self.closing_tag()):
            return "", self.content
        reasoning, _, text = self.content.partition(tag)
        for opening, _ in REASONING_TAGS:
            reasoning = reasoning.lstrip().removeprefix(opening)
        return reasoning.strip(), text.lstrip()

    def for_template(self) -> dict[str, Any]:
        """Return the turn as the dict that chat templates expect."""
        return {"role": self.role, "content": self.content, **self.more}


class Arguments(dict[str, Any]):
    """The arguments of a tool call. As a string, they are JSON."""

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
    messages = parse_turns(turns, where)
    if all(message.role != ASSISTANT for message in messages):
        raise DataError(f"{where} has no assistant turn, so there is nothing to learn from it; remove the record")
    if all(message.role != ASSISTANT for message in messages[1:]):
        raise DataError(f"{where} begins with an assistant turn and has no answer after it; remove the record")
    if not any(message.role == ASSISTANT and message.is_target for message in messages):
        raise DataError(f"{where}: every assistant turn is marked as excluded from training; remove the record")
    return messages


def parse_turns(turns: Sequence[Any], where: str, *, may_greet: bool = True) -> tuple[Message, ...]:
    """Parse turns that need not hold a training target. Raises DataError."""
    parsed = [_turn(turn, f"{where}, message {number}") for number, turn in enumerate(standard_turns(turns), start=1)]
    # Many datasets give every conversation a system turn and leave it empty if there is no system prompt.
    messages = [message for message in parsed if message.content or message.role != SYSTEM]
    if may_greet and messages and messages[0].role == ASSISTANT:  # a greeting, which follows no prompt
        messages[0] = replace(messages[0], is_target=False)
    return tuple(messages)


def turns_in(cell: Any) -> list[Any]:
    """Return the unparsed turns in a cell, which may be one turn or {"messages": [...]}, or else an empty list."""
    found = decoded(cell)
    if isinstance(found, list) and all(map(_is_plain, found)):
        return found
    found = found.get("messages", found) if isinstance(found, Mapping) else found
    turns = found if isinstance(found, list) else [found]
    have_roles = all(isinstance(turn, Mapping) and turn.keys() & {"role", "from"} for turn in turns)
    return turns if have_roles and any(map(_is_message, turns)) else []


def standard_turns(turns: Sequence[Any]) -> Sequence[Any]:
    """Return unparsed turns `in_standard_form`, with the calls that only a following tool's result reveals."""
    if all(map(_is_plain, turns)):
        return turns
    found = [in_standard_form(turn) if isinstance(turn, Mapping) else turn for turn in turns]
    for place in range(len(found)):
        match found[place : place + 2]:
            case [{"role": _} as turn, {"role": "tool"}]:
                found[place] = _with_found_calls(dict(turn), has_result=True)
    return found


def unread_keys(turn: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of an unparsed turn that have no meaning here. Only a chat template could read them."""
    return {
        str(key): value
        for key, value in in_standard_form(turn).items()
        if key not in _FOR_TEMPLATES and key not in _IS_TARGET and _mask_in(key, value) is None
    }


def content_parts(content: str) -> list[dict[str, str]]:
    """Return a content with marks as the typed parts that chat templates read."""
    pieces = filter(None, re.split(f"({IMAGE_MARK})|{PART_MARK}", content))
    return [{"type": "image"} if piece == IMAGE_MARK else {"type": "text", "text": piece} for piece in pieces]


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
        found = [without_nulls(parse_literal(tool)) for tool in tools]
        if all(isinstance(tool, Mapping) for tool in found):
            # Some datasets omit the wrapper around a function, but it is present when the model is served.
            return tuple({"type": "function", "function": tool} if "name" in tool else tool for tool in found)
    raise DataError(
        f"{where} holds {value!r:.{_SHOWN}}; in conversations this column is for the tools that may be called, a list "
        "of JSON schemas; rename it if it is something else"
    )


def _is_plain(turn: Any) -> bool:
    """Return whether a turn is only a standard role and a text. Nearly all are, and they need no decoding."""
    return type(turn) is dict and len(turn) == 2 and turn.get("role") in ROLES and type(turn.get("content")) is str


def _is_message(turn: Mapping[str, Any]) -> bool:
    """An answer such as {"role": "nurse"} or {"from": "Oslo", "value": 3} is none."""
    turn = in_standard_form(turn)
    return turn.get("role") in ROLES and not turn.keys().isdisjoint(("content", "parts", TOOL_CALLS, _CALL))


def _turn(turn: Any, where: str) -> Message:
    if _is_plain(turn) and turn["content"].strip():
        return Message(turn["role"], replace_surrogates(turn["content"]))
    if not isinstance(turn, Mapping):
        raise DataError(f'{where} is {turn!r:.{_SHOWN}}; {{"role": ..., "content": ...}} is expected')
    role = turn.get("role")
    content = turn.get("content")
    # Tabular formats give every turn every key, and most of the values are empty.
    more = {str(key): value for key, value in turn.items() if not is_null(value) and value not in ([], {}, ())}
    if _CALL in more:
        more[TOOL_CALLS] = [{"type": "function", "function": parse_literal(more.pop(_CALL))}]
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
    if role == TOOL and isinstance(text, Mapping | list | tuple | int | float):
        text = json.dumps(text, ensure_ascii=False, default=str)
    if not isinstance(text, str):
        raise DataError(f"{where}: content is {content!r:.{_SHOWN}}; a text is expected")
    if not may_be_empty and not text.strip():
        raise DataError(f"{where}: content is empty; fill it or remove the record")
    text = replace_surrogates(text) if text.strip() else ""
    return Message(role, text, role != ASSISTANT or _is_target(more, where), _for_template(more, where))


def in_standard_form(turn: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the turn with OpenAI's keys and roles."""
    if _is_plain(turn):
        return turn
    if turn.keys() >= {"from", "value"} and not turn.keys() & {"role", "content"}:  # ShareGPT's format
        turn = {{"from": "role", "value": "content"}.get(key, key): value for key, value in turn.items()}
    if not isinstance(turn.get("role"), str):
        return turn
    role = normalize_name(turn["role"])
    if role not in _CALLING_ROLES:
        return _with_found_calls({**turn, "role": _OTHER_ROLES.get(role, role)})
    if isinstance(calls := parse_literal(turn.get("content")), Mapping | list):
        return {**turn, "role": ASSISTANT, "content": None, TOOL_CALLS: calls}
    return {**turn, "role": ASSISTANT}  # the calls are already written in the model's format


def _with_found_calls(turn: dict[str, Any], *, has_result: bool = False) -> dict[str, Any]:
    """Recognize an answer's tool calls under another key, or directly inside it.

    Metadata may have the form of a call, so the key must name calls, or else the turn has no text or has a result.
    """
    if turn["role"] != ASSISTANT or turn.get(TOOL_CALLS) or turn.get(_CALL):
        return turn
    needs_calls = has_result or not turn.get("content")
    for key in (key for key in turn if key not in _FOR_TEMPLATES and key not in ("tools", "functions")):
        whole = decoded(turn[key])
        inner = whole.items() if isinstance(whole, Mapping) else ()
        for name, value in ((key, whole), *(each for each in inner if _CALL_WORD.search(f"{key}.{each[0]}"))):
            calls = value if isinstance(value, list) else [value]
            path = f"{key}.{name}"
            may_call = (needs_calls or _CALLS_KEY.fullmatch(str(name))) and not _NOT_CALLED.search(path)
            if may_call and calls and all(_is_call(call, path) for call in calls):
                rest = None if value is whole else {**whole, name: None}
                return {**turn, key: rest, TOOL_CALLS: calls}
    return turn


def _is_call(value: Any, key: str) -> bool:
    """A tool's schema has a description, and a failed call an error. A model has a name and `parameters` too."""
    call = without_nulls(decoded(value))
    function = call.get("function", call) if isinstance(call, Mapping) else None
    if not isinstance(function, Mapping) or function.keys() & {"description", "error"}:
        return False
    names = _ARGUMENTS if _CALL_WORD.search(key) else ("arguments", "args")
    return ("name" in function or TOOL in function) and not function.keys().isdisjoint(names)


def _mask_in(key: str, value: Any) -> bool | None:
    return _YES_OR_NO.get(str(value).strip().lower()) if _MASK_KEY.fullmatch(str(key)) else None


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
    found = all(_mask_in(key, value) is not False for key, value in turn.items())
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


def _for_template(turn: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Return the fields of a turn other than its role, content and training flag."""
    more = {key: value for key, value in turn.items() if key not in ("role", "content", *_IS_TARGET, *THOUGHTS)}
    if thoughts := [turn[key] for key in THOUGHTS if key in turn]:
        more |= dict.fromkeys(THOUGHTS, thoughts[0])
    if calls := parse_literal(more.pop(TOOL_CALLS, None)):
        listed = calls if isinstance(calls, list | tuple) else [calls]
        more[TOOL_CALLS] = [_call(without_nulls(parse_literal(call)), where) for call in listed]
    return more


def _call(call: Any, where: str) -> dict[str, Any]:
    """Return a call in OpenAI's form, with parsed arguments. Templates would render a string's quotation marks too."""
    function = call.get("function", call) if isinstance(call, Mapping) else None
    if not isinstance(function, Mapping):
        raise DataError(f'{where}: a tool call is {call!r:.{_SHOWN}}; {{"name": ..., "arguments": ...}} is expected')
    if "name" not in function and TOOL in function:
        function = {"name" if key == TOOL else key: value for key, value in function.items()}
    written: Any = next((function[key] for key in _ARGUMENTS if function.get(key)), {})
    arguments = parse_literal(written)
    function = {**function, "arguments": Arguments(arguments) if isinstance(arguments, Mapping) else written}
    return {"type": "function", **(call if "function" in call else function), "function": function}
