"""Which parts of a conversation a chat template renders, and the rewrites with which it renders the most.

A copy of the conversation gets a unique word in each part, and the rendered text is searched for these words. The
result depends only on the record and the template, never on another record, as a privacy budget requires.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import combinations
from typing import Any

from raflora.worker.data.records.conversations import Conversation
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, TOOL, TOOL_CALLS, USER, Message
from raflora.worker.trainer.tasks.language.chat_templates import REFUSALS, Template
from raflora.worker.trainer.tasks.language.rendering import RenderedAnswer, render_answers
from raflora.worker.trainer.tasks.language.rewrites import REWRITES

_MAX_REMEMBERED = 1024  # sequences of roles
_TEXTS = {SYSTEM: "a system message", USER: "a user message", ASSISTANT: "an answer", TOOL: "a tool result"}


@dataclass(frozen=True)
class Part:
    """Something that a conversation holds."""

    name: str  # as the site is told
    message: int = 0  # counted from 1
    is_target: bool = False

    @property
    def is_essential(self) -> bool:
        """Whether the model would learn an empty or a wrong answer without it."""
        return self.is_target and self.name in (_TEXTS[ASSISTANT], TOOL_CALLS)


@dataclass(frozen=True)
class Coverage:
    """A conversation in the form that suits a template best."""

    conversation: Conversation
    rewrites: tuple[str, ...]  # keys of REWRITES
    dropped: tuple[Part, ...]


def best_coverage(conversation: Conversation, template: Template) -> Coverage:
    """Return the form that drops the fewest parts, with the fewest rewrites. Raises one of REFUSALS if none renders."""
    marker = _Marker()
    marked = marker.conversation(conversation)
    template = replace(template, tools=marked.tools)
    found: list[Coverage] = []
    refusals: list[Exception] = []
    for names in _rewrites_to_try(conversation.messages):
        try:
            answers = render_answers(_rewritten(marked, names), template)
        except REFUSALS as error:
            refusals.append(error)
            continue
        dropped = tuple(
            part
            for word, part in marker.parts.items()
            if not any(word in (one.given + one.text if part.is_target else one.prompt) for one in reversed(answers))
        )
        found.append(Coverage(_rewritten(conversation, names), names, dropped))
        if not dropped:
            break
    if not found:
        raise refusals[0]
    return min(found, key=lambda one: len(one.dropped))


class PlainConversations:
    """A shortcut for conversations of nothing but texts, which saves rendering a marked copy of each."""

    def __init__(self, template: Template) -> None:
        self._template = template
        self._renders_roles = lru_cache(_MAX_REMEMBERED)(self._try_roles)

    def answers(self, conversation: Conversation) -> list[RenderedAnswer]:
        """Return the answers if the template renders these roles, and each text is in its place. Otherwise none."""
        messages = conversation.messages
        if conversation.tools or conversation.options or any(turn.more or turn.closing_tag() for turn in messages):
            return []
        if not self._renders_roles(tuple((turn.role, turn.is_target) for turn in messages)):
            return []
        try:
            answers = render_answers(conversation, self._template)
        except REFUSALS:
            return []
        targets = {number: one.given + one.text for number, one in zip(conversation.answers, answers, strict=True)}
        is_whole = all(turn.content.strip() in targets.get(n, answers[-1].prompt) for n, turn in enumerate(messages))
        return answers if is_whole else []

    def _try_roles(self, roles: tuple[tuple[str, bool], ...]) -> bool:
        example = Conversation(tuple(Message(role, "Text", is_target) for role, is_target in roles))
        try:
            found = best_coverage(example, self._template)
        except REFUSALS:
            return False
        return not (found.rewrites or found.dropped)


def _rewrites_to_try(messages: Sequence[Message]) -> Iterator[tuple[str, ...]]:
    yield ()
    applicable = [name for name, rewrite in REWRITES.items() if rewrite(messages) != list(messages)]
    for count in range(1, len(applicable) + 1):
        yield from combinations(applicable, count)


def _rewritten(conversation: Conversation, names: Sequence[str]) -> Conversation:
    for name in names:
        conversation = replace(conversation, messages=tuple(REWRITES[name](conversation.messages)))
    return conversation


class _Marker:
    """The writer of the unique words, which remembers the part that each stands for."""

    def __init__(self) -> None:
        self.parts: dict[str, Part] = {}

    def conversation(self, conversation: Conversation) -> Conversation:
        messages = tuple(self._message(turn, number) for number, turn in enumerate(conversation.messages, start=1))
        tools = tuple(self._function(tool, Part("the list of tools")) for tool in conversation.tools)
        return replace(conversation, messages=messages, tools=tools)

    def _message(self, turn: Message, number: int) -> Message:
        is_target = turn.role == ASSISTANT and turn.is_target
        reasoning = Part("reasoning" if is_target else "the reasoning of an untrained turn", number, is_target)
        inline, text = turn.split_content()
        content = turn.content
        if inline:
            content = content.replace(turn.closing_tag(), self._word(reasoning) + turn.closing_tag(), 1)
        if text:
            name = "text beside a tool call" if turn.calls else _TEXTS[turn.role]
            content += self._word(Part(name, number, is_target))
        turn = replace(turn, content=content)
        if turn.reasoning:
            turn = turn.with_reasoning(turn.reasoning + self._word(reasoning))
        if turn.role == USER and "name" in turn.more:
            turn = replace(turn, more={**turn.more, "name": self._word(Part("a user's name", number))})
        calls = [
            self._function(call, Part("a further tool call" if place else TOOL_CALLS, number, is_target))
            for place, call in enumerate(turn.calls)
        ]
        return turn.with_calls(calls) if calls else turn

    def _function(self, holder: Mapping[str, Any], part: Part) -> Mapping[str, Any]:
        """Mark the name in a tool's schema or in a call. A built-in tool has only a type."""
        if not isinstance(holder.get("function"), Mapping):
            return holder
        name = {"name": self._word(part)}
        return {**holder, **(name if "name" in holder else {}), "function": {**holder["function"], **name}}

    def _word(self, part: Part) -> str:
        word = f"RafloraPart{len(self.parts)}x"
        self.parts[word] = part
        return word
