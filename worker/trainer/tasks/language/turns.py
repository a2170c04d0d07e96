"""The turns of a conversation, as fine-tuning services, chat exports and data sets write them.

Pure: no tokenizer, no torch, no file. What a turn says beside its text is kept for the chat template.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from raflora.worker.readers.names import as_read
from raflora.worker.readers.rows import DataError, is_nothing, listed, whole

ROLES = ("system", "user", "assistant", "tool")
SYSTEM, USER, ASSISTANT, TOOL = ROLES
THOUGHTS = ("reasoning_content", "thinking", "reasoning")  # one thing; each template knows it by one of these names
TOOL_CALLS = "tool_calls"
# OpenAI's and Mistral's, axolotl's, ms-swift's, torchtune's: what it says if the model is to learn this turn.
_IS_LEARNT = {"weight": True, "train": True, "training": True, "loss": True, "masked": False}
_YES_OR_NO = {"0": False, "0.0": False, "false": False, "1": True, "1.0": True, "true": True}
# As OpenAI calls them now and did once, and ShareGPT, LangChain and Gemini.
_OTHER_ROLES = {
    **{"developer": SYSTEM, "function": TOOL, "observation": TOOL, "human": USER},
    **{"gpt": ASSISTANT, "ai": ASSISTANT, "model": ASSISTANT},
}
_CALL = "function_call"  # once the only one of a turn
_PARTLY = "train_detail"  # axolotl's, for parts of a turn
_SHOWN = 60  # characters of what was found, in a message


@dataclass(frozen=True)
class Message:
    """One turn."""

    role: str  # one of ROLES
    content: str  # empty where a tool is called without a word, or gave nothing back
    is_learnt: bool = True  # of the assistant's turns; others never are
    more: Mapping[str, Any] = field(default_factory=dict)  # for the chat template: tool_calls, thoughts, a name

    def for_template(self) -> dict[str, Any]:
        """As chat templates read it."""
        return {"role": self.role, "content": self.content, **self.more}


class Arguments(dict[str, Any]):
    """What a tool is called with. Templates write it through `tojson`, or as the text that some data sets have."""

    def __str__(self) -> str:
        return json.dumps(self, ensure_ascii=False)

    def __add__(self, other: str) -> str:
        return str(self) + other

    def __radd__(self, other: str) -> str:
        return other + str(self)


def read_turns(value: Any, where: str) -> tuple[Message, ...]:
    """The turns of a record, at least one of them to be learnt. Raises DataError."""
    turns = listed(value)
    if not isinstance(turns, list | tuple) or not turns:
        raise DataError(
            f'{where} holds {value!r:.{_SHOWN}}; a list of {{"role": ..., "content": ...}} is expected, in csv as JSON'
        )
    every = [_turn(turn, f"{where}, message {number}") for number, turn in enumerate(turns, start=1)]
    # Many data sets give every conversation a system's turn, and leave it empty where there is none.
    messages = tuple(message for message in every if message.content or message.role != SYSTEM)
    if all(message.role != ASSISTANT for message in messages):
        raise DataError(
            f"{where} has no turn of the assistant, so there is nothing to learn from it; remove the record"
        )
    if not any(message.role == ASSISTANT and message.is_learnt for message in messages):
        raise DataError(f"{where}: every turn of the assistant is marked as not to be learnt; remove the record")
    if messages[0].role == ASSISTANT and messages[0].is_learnt:
        raise DataError(f"{where} begins with the assistant's turn; the user's or the system's is expected first")
    return messages


def check_weight(value: Any, where: str) -> None:
    """Raises DataError if a whole conversation has another weight than the others."""
    if not is_nothing(value) and _YES_OR_NO.get(str(value).strip().lower()) is not True:
        raise DataError(
            f"{where} is {value!r:.{_SHOWN}}, but conversations weigh the same here; remove the record if it is not to "
            "be learnt, and the column otherwise"
        )


def read_tools(value: Any, where: str) -> tuple[Mapping[str, Any], ...]:
    """The tools that a conversation's model may call, as JSON schemas; none if there is no value. Raises DataError."""
    tools = () if is_nothing(value) else listed(value)
    if isinstance(tools, list | tuple):
        found = [_without_nulls(listed(tool)) for tool in tools]
        if all(isinstance(tool, Mapping) for tool in found):
            # Some leave out what stands around a function; whoever serves the model will not.
            return tuple({"type": "function", "function": tool} if "name" in tool else tool for tool in found)
    raise DataError(
        f"{where} holds {value!r:.{_SHOWN}}; in conversations this column is for the tools that may be called, a list "
        "of JSON schemas; rename it if it is something else"
    )


def _turn(turn: Any, where: str) -> Message:
    if not isinstance(turn, Mapping):
        raise DataError(f'{where} is {turn!r:.{_SHOWN}}; {{"role": ..., "content": ...}} is expected')
    if turn.keys() >= {"from", "value"} and not turn.keys() & {"role", "content"}:  # ShareGPT's
        turn = {{"from": "role", "value": "content"}.get(key, key): value for key, value in turn.items()}
    role, content = turn.get("role"), turn.get("content")
    role = _OTHER_ROLES.get(as_read(role), as_read(role)) if isinstance(role, str) else role
    # Tables and data sets have every key in every turn, and nothing in most of them.
    more = {str(key): value for key, value in turn.items() if not is_nothing(value) and value not in ([], {}, ())}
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
        raise DataError(f"{where} has {_PARTLY}, but a turn is learnt whole or not at all; take it out")
    is_missing = is_nothing(content) and not isinstance(content, str)  # a tool may say "NULL"
    text = "" if may_be_empty and is_missing else _text_of(content)
    if not isinstance(text, str):
        raise DataError(f"{where}: content is {content!r:.{_SHOWN}}; a text is expected")
    if not may_be_empty and not text.strip():
        raise DataError(f"{where}: content is empty; fill it or remove the record")
    text = whole(text) if text.strip() else ""
    return Message(role, text, role != ASSISTANT or _is_learnt(more, where), _for_template(more))


def _text_of(content: Any) -> Any:
    """The text of a list of nothing but texts, which is how content that may hold pictures is written."""
    if isinstance(content, list | tuple) and content:
        texts = [
            part.get("text") if isinstance(part, Mapping) and part.get("type") == "text" else 0 for part in content
        ]
        if all(isinstance(text, str) for text in texts):
            return "".join(map(str, texts))
    return content


def _is_learnt(turn: Mapping[str, Any], where: str) -> bool:
    found = True
    for key, learnt in _IS_LEARNT.items():
        if key in turn:
            said = _YES_OR_NO.get(str(turn[key]).strip().lower())
            if said is None:
                raise DataError(
                    f"{where}: {key} is {turn[key]!r:.{_SHOWN}}; {int(learnt)} (to be learnt) or {int(not learnt)} "
                    "(not to be learnt) is expected"
                )
            found = found and said is learnt
    return found


def _for_template(turn: Mapping[str, Any]) -> dict[str, Any]:
    """What a turn has beside role, content and whether it is learnt."""
    more = {key: value for key, value in turn.items() if key not in ("role", "content", *_IS_LEARNT, *THOUGHTS)}
    if thoughts := [turn[key] for key in THOUGHTS if key in turn]:
        more |= dict.fromkeys(THOUGHTS, thoughts[0])
    calls = listed(more.get(TOOL_CALLS))
    if isinstance(calls, Sequence) and not isinstance(calls, str):
        more[TOOL_CALLS] = [_call(_without_nulls(call)) for call in calls]
    return more


def _call(call: Any) -> Any:
    """A call whose arguments are no text but what that text says: templates would write the quotation marks, too."""
    if not isinstance(call, Mapping):
        return call
    if isinstance(call.get("function"), Mapping):
        return {**call, "function": _call(call["function"])}
    arguments = listed(call.get("arguments"))
    return {**call, "arguments": Arguments(arguments)} if isinstance(arguments, Mapping) else call


def _without_nulls(value: Any) -> Any:
    """Tables give every object the keys of all the others."""
    if isinstance(value, Mapping):
        return {key: _without_nulls(each) for key, each in value.items() if each is not None}
    return [_without_nulls(each) for each in value] if isinstance(value, list | tuple) else value
