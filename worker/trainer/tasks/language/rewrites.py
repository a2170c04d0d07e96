"""Other ways to write a conversation, for chat templates that refuse it or would drop a part of it.

All functions are pure and keep every text. Each returns equal messages if it does not apply.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Any

from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, TOOL, USER, Message

type Rewrite = Callable[[Sequence[Message]], list[Message]]
_CALL_ID = "tool_call_id"


def _extract_reasoning(messages: Sequence[Message]) -> list[Message]:
    found = []
    for turn in messages:
        reasoning, text = turn.split_content()
        moved = replace(turn, content=text).with_reasoning(_joined(turn.reasoning, reasoning))
        found.append(moved if reasoning else turn)
    return found


def _move_text_into_reasoning(messages: Sequence[Message]) -> list[Message]:
    return [
        replace(turn, content="").with_reasoning(_joined(turn.reasoning, turn.content))
        if turn.calls and turn.reasoning
        else turn
        for turn in messages
    ]


def _separate_calls(messages: Sequence[Message]) -> list[Message]:
    found: list[Message] = []
    rest = list(messages)
    while rest:
        turn = rest.pop(0)
        if len(turn.calls) < 2:
            found.append(turn)
            continue
        results = list(takewhile(lambda each: each.role == TOOL, rest))
        rest = rest[len(results) :]
        ids = [call.get("id") for call in turn.calls]
        owners = [_call_of(result, place, ids) for place, result in enumerate(results)]
        for number, call in enumerate(turn.calls):
            found.append((Message(ASSISTANT, "", turn.is_target) if number else turn).with_calls([call]))
            found.extend(result for result, owner in zip(results, owners, strict=True) if owner == number)
    return found


def _number_calls(messages: Sequence[Message]) -> list[Message]:
    """Mistral's templates require IDs of nine letters and digits."""
    found = list(messages)
    first = 0
    for number, turn in enumerate(messages):
        if turn.calls:
            old = [call.get("id") for call in turn.calls]
            new = [f"call{first + place:05d}" for place in range(len(old))]
            first += len(old)
            found[number] = turn.with_calls([{**call, "id": own} for call, own in zip(turn.calls, new, strict=True)])
            for place, result in enumerate(takewhile(lambda each: each.role == TOOL, messages[number + 1 :])):
                more = {**result.more, _CALL_ID: new[_call_of(result, place, old)]}
                found[number + 1 + place] = replace(result, more=more)
    return found


def _call_of(result: Message, place: int, ids: Sequence[Any]) -> int:
    """Return the index of the call that a result answers, by its ID or else by its place."""
    own = result.more.get(_CALL_ID)
    return ids.index(own) if own is not None and ids.count(own) == 1 else min(place, len(ids) - 1)


def _join_neighbors(messages: Sequence[Message], roles: Sequence[str] = (SYSTEM, USER, ASSISTANT)) -> list[Message]:
    found = [messages[0]]
    for turn in messages[1:]:
        last = found[-1]
        if turn.role in roles and (turn.role, turn.is_target) == (last.role, last.is_target) and not last.calls:
            both = replace(turn, content=_joined(last.content, turn.content), more={**last.more, **turn.more})
            found[-1] = both.with_reasoning(_joined(last.reasoning, turn.reasoning))
        else:
            found.append(turn)
    return found


def _move_system_messages(messages: Sequence[Message], first: int = 0) -> list[Message]:
    moved = [replace(turn, role=USER) if turn.role == SYSTEM else turn for turn in messages[first:]]
    return list(messages) if moved == list(messages[first:]) else _join_neighbors([*messages[:first], *moved], [USER])


def _move_later_system_messages(messages: Sequence[Message]) -> list[Message]:
    return _move_system_messages(messages, first=1)


def _begin_with_user(messages: Sequence[Message]) -> list[Message]:
    first = next(number for number, turn in enumerate(messages) if turn.role != SYSTEM)
    added = [Message(USER, "")] if messages[first].role == ASSISTANT else []
    return [*messages[:first], *added, *messages[first:]]


def _joined(*texts: str) -> str:
    return "\n\n".join(filter(None, texts))


# By what the site is told, in the order in which they are preferred and applied.
REWRITES: Mapping[str, Rewrite] = {
    "reasoning in an answer's text is passed as its reasoning": _extract_reasoning,
    "text beside a tool call is appended to the reasoning": _move_text_into_reasoning,
    "parallel tool calls become one turn each": _separate_calls,
    "tool calls get new IDs": _number_calls,
    "consecutive messages of one role are joined": _join_neighbors,
    "an empty user message precedes the greeting": _begin_with_user,
    "a later system message becomes user text": _move_later_system_messages,
    "system messages become user text": _move_system_messages,
}
