"""A chat template, and what it writes for any record: the date, the turn markers and the tokens that end an answer.

Templates come from the base model's author. A template that cannot be rendered contributes nothing.
"""

import datetime
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Any

from jinja2 import TemplateError
from transformers.utils.chat_template_utils import render_jinja_template

from raflora.worker.data.records.turns import ASSISTANT, IMAGE_MARK, PART_MARK, USER, Arguments, Message, content_parts

# A template that prints the current date would turn the same record into a different example every day.
_TODAY = datetime.datetime(2024, 7, 26, tzinfo=datetime.UTC)  # the default date in Llama 3's template
_TODAYS = "".join(
    f"|replace('{code}', '{_TODAY.strftime(code)}')"
    for code in ("%d", "%-d", "%b", "%B", "%Y", "%y", "%m", "%a", "%A", "%H", "%I", "%M", "%S", "%p")
)
_DATE_STRING = _TODAY.strftime("%d %b %Y")
_CLOCK = "strftime_now"  # transformers provides this function to templates and does not accept a replacement
_FIXED_DATE_MACRO = f"{{% macro {_CLOCK}(format) %}}{{{{ format{_TODAYS} }}}}{{% endmacro %}}"
_ANSWER = "Yes."
_ASKED = Message(USER, "Is it so?")
_ANSWERED = Message(ASSISTANT, _ANSWER)
_ARGUMENTS = Arguments(text=_ANSWER)
_CALLED = Message(ASSISTANT, "").with_calls(
    [{"id": "call00000", "type": "function", "function": {"name": "say", "arguments": _ARGUMENTS}}]
)
_GENERATION_MARKER = re.compile(r"\{%-?\s*generation\s*-?%\}")
_PIECE = re.compile(r"<[^<>\s]+>|\[/?[A-Z_]+\]|\w+|.", re.DOTALL)  # a tag, a word or a character
REFUSALS = (TemplateError, TypeError, ValueError)  # the errors that rendering can raise


@dataclass(frozen=True)
class Template:
    """A chat template with its variables. Rendering raises one of REFUSALS."""

    text: str
    variables: Mapping[str, Any] = field(default_factory=dict)
    tools: Sequence[Mapping[str, Any]] = ()
    needs_parts: bool = False  # it reads content only as a list of parts, as some vision-language models do
    needs_json: bool = False  # it reads a call's arguments only as a string, as DeepSeek's does
    has_images: bool = False  # the marks in a content are rendered as content parts

    def __call__(self, messages: Sequence[Message], *, add_generation_prompt: bool) -> str:
        """Render the turns as one text, optionally with the prompt for the assistant's next turn."""
        return self.with_spans(messages, add_generation_prompt=add_generation_prompt)[0]

    def with_spans(
        self, messages: Sequence[Message], *, add_generation_prompt: bool
    ) -> tuple[str, Sequence[tuple[int, int]]]:
        """Render the turns, and also return the character ranges inside `{% generation %}` markers."""
        turns = [(_with_json_arguments(message) if self.needs_json else message).for_template() for message in messages]
        turns = [{**turn, "content": self._content(turn["content"])} for turn in turns]
        dated = with_fixed_date(self.text)
        render: Any = render_jinja_template
        texts, spans = render(
            [turns],
            tools=list(self.tools) or None,
            chat_template=dated.pop("chat_template"),
            add_generation_prompt=add_generation_prompt,
            return_assistant_tokens_mask=bool(_GENERATION_MARKER.search(self.text)),
            **{**dated, **self.variables},
        )
        return texts[0], spans[0] if spans else ()

    def _content(self, text: str) -> str | list[dict[str, str]]:
        if self.has_images and (IMAGE_MARK in text or PART_MARK in text):
            return content_parts(text)
        return [{"type": "text", "text": text}] if self.needs_parts else text


def template_of(tokenizer: Any, tools: Sequence[Mapping[str, Any]] = ()) -> Template:
    """Return the tokenizer's template for records with or without tools. Raises ValueError if there is none."""
    template = Template(str(tokenizer.get_chat_template(tools=tools or None)), dict(tokenizer.special_tokens_map))
    if _ANSWER not in _probe(template, _ANSWERED) and _ANSWER in _probe(replace(template, needs_parts=True), _ANSWERED):
        template = replace(template, needs_parts=True)
    called = _probe(template, _CALLED)
    is_misread = not called or repr(_ARGUMENTS) in called
    with_json = replace(template, needs_json=True)
    return with_json if is_misread and str(_ARGUMENTS) in _probe(with_json, _CALLED) else template


def shared_start(one: str, other: str) -> str:
    """Return the beginning that two rendered texts share, without dividing a tag or a word."""
    pairs = zip(_PIECE.finditer(one), _PIECE.finditer(other), strict=False)
    return "".join(piece[0] for piece, _ in takewhile(lambda pair: pair[0][0] == pair[1][0], pairs))


def with_fixed_date(template: str) -> dict[str, str]:
    """Return arguments for apply_chat_template that render `template` with a fixed date."""
    pinned = _FIXED_DATE_MACRO + template.removeprefix(_FIXED_DATE_MACRO) if _CLOCK in template else template
    return {"chat_template": pinned, "date_string": _DATE_STRING}


def printed_date(template: str) -> str:
    """Return the fixed date if the template takes a `date_string`, and otherwise an empty string."""
    return with_fixed_date(template)["date_string"] if "date_string" in template else ""


def answer_ends(tokenizer: Any) -> tuple[int, ...]:
    """Return the stop tokens: the end-of-sequence token and those that end an answer and a tool call in the template.

    They can differ. A base model with the ChatML template ends a turn with <|im_end|> but a sequence with
    <|endoftext|>, so generation that stops only at the end-of-sequence token would never stop.
    """
    ends = {tokenizer.eos_token_id} if tokenizer.eos_token_id is not None else set()
    known = set(tokenizer.all_special_ids) | set(tokenizer.added_tokens_decoder)
    answer, call = (
        tokenizer(_after_answer(tokenizer, turn).rstrip(), add_special_tokens=False)["input_ids"]
        for turn in (_ANSWERED, _CALLED)
    )
    ends.update([token for token in answer if token in known][:1])
    if ends.intersection(answer) and ends.isdisjoint(call):
        ends.update(known.intersection(call[-1:]))
    return tuple(sorted(ends))


def conversation_end(tokenizer: Any, ends: Sequence[str]) -> str:
    """Return what the template writes after the stop token of the last turn, such as Phi's end of sequence."""
    last = _after_answer(tokenizer, _ANSWERED)
    always = shared_start(last, _after_answer(tokenizer, _ANSWERED, _ASKED))
    return last[max((always.rindex(end) + len(end) for end in ends if end in always), default=len(last)) :]


@dataclass(frozen=True)
class TurnMarks:
    """The text that a template writes around a user turn and before an answer. All fields are empty if unknown."""

    before_user: str = ""
    after_user: str = ""
    before_answer: str = ""

    def unwrapped(self, text: str, *, is_answer: bool) -> str:
        """Strip these markers from the text of a turn, if the text already contains them."""
        if is_answer:
            return text.removeprefix(self.before_answer)
        for after in (self.after_user + self.before_answer, self.after_user):
            ending = after.rstrip()
            if self.before_user and ending and text.startswith(self.before_user) and text.rstrip().endswith(ending):
                return text.rstrip().removeprefix(self.before_user).removesuffix(ending)
        return text


def turn_marks(tokenizer: Any) -> TurnMarks:
    """Return the turn markers of a tokenizer's chat template, without the beginning-of-sequence token."""
    if not tokenizer.chat_template:
        return TurnMarks()
    question = _ASKED.content
    try:
        template = template_of(tokenizer)
        plain, prompted = (template([_ASKED], add_generation_prompt=each) for each in (False, True))
    except REFUSALS:
        return TurnMarks()
    before, _, after = plain.partition(question)
    if not prompted.startswith(plain) or question not in plain:
        return TurnMarks()
    return TurnMarks(before.removeprefix(tokenizer.bos_token or ""), after, prompted[len(plain) :])


def text_before_space(tokenizer: Any) -> str:
    """Return the end of a prompt if the template writes a space between it and the answer, and otherwise ""."""
    with suppress(*REFUSALS):
        template = template_of(tokenizer)
        prompt = template([_ASKED], add_generation_prompt=True)
        if _probe(template, _ANSWERED).startswith(f"{prompt} {_ANSWER}"):
            return prompt.rpartition(_ASKED.content)[2].strip()
    return ""


def _with_json_arguments(turn: Message) -> Message:
    calls = [
        {**call, "function": {**call["function"], "arguments": str(call["function"]["arguments"])}}
        for call in turn.calls
    ]
    return turn.with_calls(calls) if calls else turn


def _probe(template: Template, answer: Message) -> str:
    """Render a question and this answer, or return "" if the template refuses them."""
    with suppress(*REFUSALS):
        return template([_ASKED, answer], add_generation_prompt=False)
    return ""


def _after_answer(tokenizer: Any, *turns: Message) -> str:
    """Return what the template writes after the answer in these turns, or "" if there is nothing or it is unknown."""
    try:
        text = template_of(tokenizer)([_ASKED, *turns], add_generation_prompt=False)
    except REFUSALS:
        return ""
    return text.rpartition(_ANSWER)[2] if _ANSWER in text else ""
