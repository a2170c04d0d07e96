"""Tokenization of records, with labels that mark the tokens a model is trained on.

A record gives the same tokens on any date and on any machine. This module does not truncate.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import structlog
from jinja2 import TemplateError
from trl.chat_template_utils import get_training_chat_template, has_generation_markers

from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.language.chat_templates import REFUSALS, answer_ends, turn_marks, with_fixed_date
from raflora.worker.trainer.tasks.language.conversations import (
    AmbiguousTemplate,
    Conversation,
    Instruction,
    PlainText,
    Record,
    render,
)
from raflora.worker.trainer.tasks.language.language_trainer import IGNORE_INDEX
from raflora.worker.trainer.tasks.language.turns import ASSISTANT, THOUGHTS, TOOL_CALLS, USER, Message
from raflora.worker.trainer.tasks.task import ModelError

_TOOLS = "tools"

log = structlog.get_logger()


class Tokens:
    """A tokenizer wrapper that converts records to token IDs and labels."""

    def __init__(self, tokenizer: Any, folder: Path) -> None:
        self.tokenizer = tokenizer
        self._folder = folder
        # Cache the special tokens, because a lookup takes as long as tokenizing a line.
        self._end = int(tokenizer.eos_token_id)
        self._beginning = tokenizer.bos_token_id
        self._written_end = str(tokenizer.eos_token)
        self._written_beginning = tokenizer.bos_token
        self._variant: str | None = None  # None until looked up
        self.ends = answer_ends(tokenizer)  # the stop tokens; every training answer ends with one of them
        self._written_ends = tuple(map(str, tokenizer.convert_ids_to_tokens(list(self.ends))))
        self._marks = turn_marks(tokenizer)
        self._written: set[str] = set()  # the non-text parts of a conversation that the template is known to render

    @property
    def appends_eos(self) -> bool:
        """Whether the tokenizer ends every text with the end-of-sequence token, which a prompt must not have."""
        return list(self.tokenizer("a")["input_ids"])[-1:] == [self._end] != self.of_answer("a")[-1:]

    def of_record(self, record: Record, where: str) -> tuple[list[int], list[int]]:
        """Return token IDs and labels of equal length. The first token has no context, so it is never a target."""
        ids, labels = self._of_record(record, where)
        return ids, [IGNORE_INDEX, *labels[1:]]

    def of_prompt(self, record: Instruction | Conversation, where: str) -> list[int]:
        """Return the tokens before the (last) answer."""
        if isinstance(record, Instruction):
            return self._start_tokens(record.prompt)
        record = self._without_markers(record)
        text = self._template(record, where)(record.messages[: record.last_answer], add_generation_prompt=True)
        return self.of_answer(text)

    def reference_text(self, record: Instruction | Conversation, where: str) -> str:
        """Return the (last) answer as trained, including tool calls and reasoning but not the stop token."""
        if isinstance(record, Instruction):
            text = record.response
        else:
            record, last = self._without_markers(record), record.last_answer
            template = self._template(record, where)
            before = template(record.messages[:last], add_generation_prompt=True)
            until = template(record.messages[: last + 1], add_generation_prompt=False)
            text = until[len(before) :] if until.startswith(before) else record.messages[last].content
        ids = self.of_answer(text)
        end = next((place for place, token in enumerate(ids) if token in self.ends), len(ids))
        return str(self.tokenizer.decode(ids[:end], skip_special_tokens=True))

    def of_answer(self, text: str) -> list[int]:
        """Tokenize a text without adding special tokens."""
        return list(self.tokenizer(text, add_special_tokens=False)["input_ids"])

    def _start_tokens(self, text: str) -> list[int]:
        """Tokenize the start of a sequence, without the end-of-sequence token that some tokenizers append."""
        ids = list(self.tokenizer(text)["input_ids"])
        if ids[-1:] == [self._end] and (ids[-2:-1] == [self._end] or not text.endswith(self._written_end)):
            ids.pop()
        # A pre-rendered text already starts with the beginning-of-sequence token, and the tokenizer adds another.
        begins_twice = len(ids) > 1 and ids[0] == ids[1] == self._beginning
        return ids[1:] if begins_twice else ids

    def _with_eos(self, ids: list[int], text: str) -> list[int]:
        """Append the end-of-sequence token, unless the text already ends with a stop token."""
        return ids if text.rstrip().endswith(self._written_ends) else [*ids, self._end]

    def _without_markers(self, conversation: Conversation) -> Conversation:
        """Strip the turn markers that some datasets include in their texts, since the template adds its own."""
        messages = tuple(replace(turn, content=self._strip_markers(turn)) for turn in conversation.messages)
        return replace(conversation, messages=messages)

    def _strip_markers(self, turn: Message) -> str:
        beginning = self._written_beginning
        text = turn.content
        if beginning and text.lstrip().startswith(beginning):
            text = text.lstrip().removeprefix(beginning)
        if turn.role in (USER, ASSISTANT):
            text = self._marks.unwrapped(text, is_answer=turn.role == ASSISTANT)
        while end := next((each for each in self._written_ends if text.rstrip().endswith(each)), ""):
            text = text.rstrip().removesuffix(end)
        return text if text.strip() else turn.content

    def _of_record(self, record: Record, where: str) -> tuple[list[int], list[int]]:
        match record:
            case Instruction():
                # Tokenize separately, as in generation, where no token spans both the prompt and the answer.
                before = self.of_prompt(record, where)
                answer = self._with_eos(self.of_answer(record.response), record.response)
                return before + answer, [IGNORE_INDEX] * len(before) + answer
            case PlainText():
                ids = self._with_eos(self._start_tokens(record.text), record.text)
                return ids, ids
            case Conversation():
                record = self._without_markers(record)
                self._check_written(record, where)
                return self._of_conversation(record, where)

    def _of_conversation(self, conversation: Conversation, where: str) -> tuple[list[int], list[int]]:
        text = self._template_text(conversation, where)
        if has_generation_markers(text):
            ids, loss_mask = self._mask_by_markers(conversation, text, where)
        else:
            ids, loss_mask = self._mask_by_rendering(conversation, where)
        # Some templates mark the line break after a turn as the assistant's, but it is not part of the answer.
        last = max(n for n, is_target in enumerate(loss_mask) if is_target and self.tokenizer.decode(ids[n]).strip())
        if conversation.last_answer == len(conversation.messages) - 1 and ids[last] not in self.ends:
            # This template ends the turn without a stop token. Append one, or generation would never stop.
            ids = [*ids[: last + 1], self._end]
            loss_mask = [*loss_mask[: last + 1], True]
        labels = [token if is_target else IGNORE_INDEX for token, is_target in zip(ids, loss_mask, strict=True)]
        return ids, labels

    def _mask_by_markers(self, conversation: Conversation, template: str, where: str) -> tuple[list[int], list[bool]]:
        """Return token IDs and a target mask from the template's generation markers, without the excluded turns."""
        with _refusals(where):
            found = self.tokenizer.apply_chat_template(
                [message.for_template() for message in conversation.messages],
                tools=list(conversation.tools) or None,
                **with_fixed_date(template),
                tokenize=True,
                return_dict=True,
                return_assistant_tokens_mask=True,
                tokenizer_kwargs={"return_offsets_mapping": True},
            )
        left_out = self._excluded_ranges(conversation, template, where)
        loss_mask = [
            bool(number) and not any(start < until and since < end for since, until in left_out)
            for number, (start, end) in zip(found["assistant_masks"], found["offset_mapping"], strict=True)
        ]
        if not any(loss_mask):
            raise DataError(f"{where}: the chat template marks nothing as the assistant's with {{% generation %}}")
        return list(found["input_ids"]), loss_mask

    def _excluded_ranges(self, conversation: Conversation, template: str, where: str) -> list[tuple[int, int]]:
        """Return the character ranges of the assistant turns that are excluded from training."""
        messages = conversation.messages
        write = _Template(self.tokenizer, template, conversation.tools, where)
        full = ""
        places = []
        for number, message in enumerate(messages):
            if message.is_target:
                continue
            full = full or write(messages, add_generation_prompt=False)
            before, until = (write(messages[:end], add_generation_prompt=False) for end in (number, number + 1))
            if not full.startswith(until) or not until.startswith(before):
                raise DataError(
                    f"{where}: message {number + 1} is marked as excluded from training, but the chat template renders "
                    "it differently when more follow, so it cannot be located; remove the mark or the record"
                )
            places.append((len(before), len(until)))
        return places

    def _mask_by_rendering(self, conversation: Conversation, where: str) -> tuple[list[int], list[bool]]:
        """Return token IDs and a target mask, locating the assistant turns by rendering turn by turn."""
        try:
            rendered = render(conversation, self._template(conversation, where), where)
        except AmbiguousTemplate:
            known = self._marked_variant()
            if not known:
                raise
            return self._mask_by_markers(conversation, known, where)
        try:
            found = self.tokenizer(rendered.text, add_special_tokens=False, return_offsets_mapping=True)
        except NotImplementedError:
            raise ModelError(
                f"{self._folder}: the tokenizer does not provide token offsets; put tokenizer.json into the folder"
            ) from None
        spans = rendered.target_spans
        loss_mask = [
            any(start < until and since < end for since, until in spans) for start, end in found["offset_mapping"]
        ]
        return list(found["input_ids"]), loss_mask

    def _marked_variant(self) -> str:
        """Return trl's variant of the template, which renders every turn as if it were the last, or "" if none."""
        if self._variant is None:
            try:
                self._variant = get_training_chat_template(self.tokenizer) or ""
            except (ValueError, TemplateError):
                self._variant = ""
            if self._variant:
                log.info("chat template", why="using trl's variant, which renders every turn as if it were the last")
        return self._variant

    def _template(self, conversation: Conversation, where: str) -> "_Template":
        return _Template(self.tokenizer, self._template_text(conversation, where), conversation.tools, where)

    def _check_written(self, conversation: Conversation, where: str) -> None:
        """Raise DataError if the template drops something that is a training target or that an answer depends on."""
        for what, rich, bare in _with_and_without(conversation):
            place = "the conversation" if what == _TOOLS else f"message {len(rich.messages)}"
            if what in self._written:
                continue
            text = self._template(rich, where)(rich.messages, add_generation_prompt=False)
            if text == self._try_render(bare, where):
                raise DataError(
                    f"{where}: {place} has {what}, which this model's chat template does not render; "
                    f"write them into the content, or put a chat_template.jinja that does into {self._folder}"
                )
            self._written.add(what)

    def _try_render(self, conversation: Conversation, where: str) -> str:
        """Render the conversation, or return an empty string if the template rejects it."""
        try:
            return self._template(conversation, where)(conversation.messages, add_generation_prompt=False)
        except DataError:
            return ""

    def _template_text(self, conversation: Conversation, where: str) -> str:
        if not self.tokenizer.chat_template:
            raise ModelError(
                f"{self._folder}: the tokenizer has no chat template, which messages and data.chat need ({where}); "
                "put the chat_template.jinja of the model's chat variant into the folder, or use prompt and response "
                "columns with data.chat = false"
            )
        try:
            return str(self.tokenizer.get_chat_template(tools=conversation.tools or None))
        except ValueError as error:
            raise ModelError(f"{self._folder}: none of its chat templates can be chosen: {error}") from None


@dataclass(frozen=True)
class _Template:
    """An implementation of `conversations.ChatTemplate` for a tokenizer."""

    tokenizer: Any
    text: str
    tools: Sequence[Mapping[str, Any]]
    where: str  # the record's location, for messages

    def __call__(self, messages: Sequence[Message], *, add_generation_prompt: bool) -> str:
        with _refusals(self.where):
            text = self.tokenizer.apply_chat_template(
                [message.for_template() for message in messages],
                tools=list(self.tools) or None,
                **with_fixed_date(self.text),
                tokenize=False,
                add_generation_prompt=add_generation_prompt,
            )
        return str(text)


def _with_and_without(conversation: Conversation) -> Iterator[tuple[str, Conversation, Conversation]]:
    """Yield the name of each non-text part, the conversation up to that part, and the same conversation without it."""
    if conversation.tools:
        yield _TOOLS, conversation, replace(conversation, tools=())
    for number, message in enumerate(conversation.messages):
        for what, keys in ((TOOL_CALLS, {TOOL_CALLS}), ("thoughts", set(THOUGHTS))):
            if keys & message.more.keys():
                *before, last = conversation.messages[: number + 1]
                bare = replace(last, more={key: value for key, value in last.more.items() if key not in keys})
                yield (
                    what,
                    replace(conversation, messages=(*before, last)),
                    replace(conversation, messages=(*before, bare)),
                )


@contextmanager
def _refusals(where: str) -> Iterator[None]:
    try:
        yield
    except REFUSALS as error:
        raise DataError(f"{where}: the chat template refuses these messages: {error}") from None
