"""Tokenization of records, with labels that mark the tokens a model is trained on.

A record gives the same tokens on any date and on any machine. This module does not truncate.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

from transformers import TokenizersBackend

from raflora.worker.data.records.conversations import Conversation, Instruction, PlainText, Record
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, THINKING, USER, Message
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.language.chat_templates import (
    REFUSALS,
    Template,
    answer_ends,
    conversation_end,
    template_of,
    turn_marks,
)
from raflora.worker.trainer.tasks.language.coverage import Part, PlainConversations, best_coverage
from raflora.worker.trainer.tasks.language.rendering import RenderedAnswer, render_answers
from raflora.worker.trainer.tasks.language.replies import AnswerReader
from raflora.worker.trainer.tasks.language.untrained_tokens import untrained_tokens
from raflora.worker.trainer.tasks.task import IGNORE_INDEX, ModelError

type Labeled = tuple[list[int], list[int]]  # token IDs, and labels of equal length

_MAX_REMEMBERED = 64
_ANSWER = "RafloraAnswer"


@dataclass(frozen=True)
class TokenizedRecord:
    """The examples of one record."""

    examples: Sequence[Labeled]
    notes: Sequence[str] = ()  # what was changed or dropped, in words that hold none of the record's content


@dataclass(frozen=True)
class RenderedAnswers:
    """The answers of a conversation, and what the template changed or dropped."""

    answers: Sequence[RenderedAnswer]
    dropped: Sequence[Part]
    notes: Sequence[str]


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
        self.ends = answer_ends(tokenizer)  # the stop tokens; every training answer ends with one of them
        self._written_ends = tuple(map(str, tokenizer.convert_ids_to_tokens(list(self.ends))))
        self.read_answer = AnswerReader(tokenizer)
        self._marks = turn_marks(tokenizer)
        self._conversation_end = conversation_end(tokenizer, self._written_ends)
        self._templates: dict[bool, Template] = {}  # by whether a record has tools
        self._plain: PlainConversations | None = None
        self._backend = _plain_backend(tokenizer)
        self._of_markup = lru_cache(_MAX_REMEMBERED)(self.of_answer)  # for the texts that every record repeats

    @property
    def appends_eos(self) -> bool:
        """Whether the tokenizer ends every text with the end-of-sequence token, which a prompt must not have."""
        return list(self.tokenizer("a")["input_ids"])[-1:] == [self._end] != self.of_answer("a")[-1:]

    def tokenize(self, record: Record, where: str) -> TokenizedRecord:
        """Return the record's examples. The first token has no context, so it is never a target. Raises DataError."""
        found = self._of_record(record, where)
        return replace(found, examples=[(ids, [IGNORE_INDEX, *labels[1:]]) for ids, labels in found.examples])

    def of_record(self, record: Record, where: str) -> Labeled:
        """Return the example that holds the record's last answer."""
        return self.tokenize(record, where).examples[-1]

    def of_prompt(self, record: Instruction | Conversation, where: str) -> list[int]:
        """Return the tokens before the (last) answer."""
        if isinstance(record, Instruction):
            return self._start_tokens(record.prompt)
        return self.of_answer(self.prompt_text(record, where))

    def prompt_text(self, conversation: Conversation, where: str) -> str:
        """Return the text before the last answer. Raises DataError."""
        return self._render(conversation, where).answers[-1].prompt

    def of_header(self, record: Instruction | Conversation, where: str) -> list[int]:
        """Return the tokens between the prompt and the text of an answer without reasoning."""
        if isinstance(record, Instruction):
            return []
        messages = (*record.messages[: record.last_answer], Message(ASSISTANT, _ANSWER))
        answer = self._render(replace(record, messages=messages), where).answers[-1]
        return self._tokens_after("\n", (answer.given + answer.text).partition(_ANSWER)[0].rstrip(" "))

    def as_prompt(self, ids: list[int], record: Instruction | Conversation, where: str) -> list[int]:  # noqa: ARG002
        """Return the first tokens of a record as a prompt. A vision-language model's also carries its images."""
        return ids

    def reference_text(self, record: Instruction | Conversation, where: str) -> str:
        """Return the (last) answer as it is read if the model writes exactly what it was trained to."""
        text = record.response if isinstance(record, Instruction) else self._render(record, where).answers[-1].text
        ids = self.of_answer(text)
        end = next((place for place, token in enumerate(ids) if token in self.ends), len(ids))
        return self.read_answer(ids[:end]).text

    def of_answer(self, text: str) -> list[int]:
        """Tokenize a text without adding special tokens."""
        backend = self._backend
        if backend is not None and backend.truncation is None and backend.padding is None:
            return list(backend.encode_batch_fast([text], add_special_tokens=False)[0].ids)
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
        texts = list(map(self._strip_markers, conversation.messages))
        if texts == [turn.content for turn in conversation.messages]:
            return conversation
        messages = tuple(replace(turn, content=text) for turn, text in zip(conversation.messages, texts, strict=True))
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

    def _of_record(self, record: Record, where: str) -> TokenizedRecord:
        match record:
            case Instruction():
                # Tokenize separately, as in generation, where no token spans both the prompt and the answer.
                before = self.of_prompt(record, where)
                answer = self._with_eos(self.of_answer(record.response), record.response)
                return TokenizedRecord([(before + answer, [IGNORE_INDEX] * len(before) + answer)])
            case PlainText():
                ids = self._with_eos(self._start_tokens(record.text), record.text)
                return TokenizedRecord([(ids, ids)])
            case Conversation():
                return self._of_conversation(record, where)

    def _of_conversation(self, conversation: Conversation, where: str) -> TokenizedRecord:
        rendered = self._render(conversation, where)
        for part in rendered.dropped:
            if part.is_essential:
                raise DataError(
                    f"{where}: message {part.message} has {part.name}, which this model's chat template does not "
                    f"render; remove such records, write that into the content, or put a chat_template.jinja that "
                    f"renders it into {self._folder}"
                )
        notes = [*rendered.notes, *(f"the chat template drops {part.name}" for part in rendered.dropped)]
        first = next(turn for turn in conversation.messages if turn.role != SYSTEM)
        if first.role == ASSISTANT and not first.is_target:
            notes.append("the greeting is context and is not trained")
        if conversation.messages[conversation.last_answer + 1 :]:
            notes.append("messages after the last trained answer are left out")
        if any(
            end in turn.content for turn in self._without_markers(conversation).messages for end in self._written_ends
        ):
            notes.append("a message spells out a stop token, which is read as that token")
        answers = []
        for answer in rendered.answers:
            text, note = self._with_stop_token(answer.text)
            answers.append(replace(answer, text=text))
            notes.append(note)
        return TokenizedRecord(self._examples(answers), tuple(dict.fromkeys(filter(None, notes))))

    def _render(self, conversation: Conversation, where: str) -> RenderedAnswers:
        messages = conversation.messages[: conversation.last_answer + 1]
        conversation = self._without_markers(replace(conversation, messages=messages))
        if not conversation.tools and not conversation.options:
            self._plain = self._plain or PlainConversations(self._template(conversation, where))
            if answers := self._plain.answers(conversation):
                return RenderedAnswers(answers, (), ())
        usual = self._template(conversation, where)
        has_reasoning = any(messages[n].reasoning or messages[n].split_content()[0] for n in conversation.answers)
        template = replace(usual, variables={THINKING: True, **usual.variables}) if has_reasoning else usual
        try:
            found = best_coverage(conversation, template)
            if conversation.needs_reasoning and any(part.name == "reasoning" for part in found.dropped):
                inline = tuple(turn.with_inline_reasoning() for turn in conversation.messages)
                found = best_coverage(replace(conversation, messages=inline), template)
            answers = render_answers(found.conversation, template)
            notes = list(found.rewrites)
            context = found.conversation.messages[:-1]
            if has_reasoning and usual(context, add_generation_prompt=True) != answers[-1].prompt:
                notes.append(f"reasoning is trained with {THINKING}, which must also be set at inference")
        except REFUSALS as error:
            raise DataError(f"{where}: the chat template refuses these messages: {error}") from None
        return RenderedAnswers(answers, found.dropped, notes)

    def _with_stop_token(self, text: str) -> tuple[str, str]:
        """Return the answer up to a stop token, and a note if the base model cannot write the template's."""
        turn = text.removesuffix(self._conversation_end).rstrip()  # a line break after a turn is not the model's
        text = turn if turn.endswith(self._written_ends) else text.rstrip()
        end = next((each for each in self._written_ends if text.endswith(each)), self._written_end)
        text = text.removesuffix(end)
        if end not in self._untrained_ends:
            return text + end, ""
        found = f"the base model never learned the stop token {end}"
        if self._written_end in self._untrained_ends:
            return text + end, f"{found}, so answers may not stop; use its chat variant, or lm_head in modules_to_save"
        return text + self._written_end, f"{found}, so answers end with {self._written_end}"

    @cached_property
    def _untrained_ends(self) -> list[str]:
        found = untrained_tokens(self._folder, self.tokenizer, self.ends)
        return [text for token, text in zip(self.ends, self._written_ends, strict=True) if token in found]

    def _examples(self, answers: Sequence[RenderedAnswer]) -> list[Labeled]:
        """Tokenize the answers. One continues the previous example if its prompt begins with all of that example."""
        examples: list[Labeled] = []
        written = ""  # the text of the last example, if a later prompt would have the same tokens for it
        for answer in answers:
            prompt = answer.prompt + answer.given
            if not (written and prompt.startswith(written)):
                examples.append(([], []))
                written = ""
            ids, labels = examples[-1]
            # No token spans a stop token, so the text before it need not be tokenized again.
            end = next((each for each in self._written_ends if written.endswith(each)), "")
            context, both = self._without_and_with(end, prompt[len(written) :], answer.text)
            is_divided = both[: len(context)] == context  # else a token spans both, which generation cannot produce
            target = both[len(context) :] if is_divided else self._tokens_after("\n", answer.text)
            ids += context + target
            labels += [IGNORE_INDEX] * len(context) + target
            written = prompt + answer.text if is_divided else ""
        return examples

    def _without_and_with(self, before: str, prompt: str, answer: str) -> tuple[list[int], list[int]]:
        """Tokenize a prompt without and with its answer. They share all up to the prompt's last stop token."""
        both = self._tokens_after(before, prompt + answer)
        for token, end in zip(self.ends, self._written_ends, strict=True):
            count = prompt.count(end)
            if count and both.count(token) == count + answer.count(end):
                header = self._of_markup(prompt[prompt.rindex(end) :])
                place = -1
                for _ in range(count):
                    place = both.index(token, place + 1)
                if both[place : place + len(header)] == header:
                    return both[: place + len(header)], both
        return self._tokens_after(before, prompt), both

    def _tokens_after(self, before: str, text: str) -> list[int]:
        """Tokenize a text that continues another, without the space that SentencePiece puts before a first word."""
        start = self._of_markup(before) if before else []
        ids = self.of_answer(before + text)
        return ids[len(start) :] if ids[: len(start)] == start else self.of_answer(text)

    def _template(self, conversation: Conversation, where: str) -> Template:
        has_tools = bool(conversation.tools)
        if has_tools not in self._templates:
            self._templates[has_tools] = self._load_template(conversation, where)
        template = self._templates[has_tools]
        return replace(template, variables={**template.variables, **conversation.options}, tools=conversation.tools)

    def _load_template(self, conversation: Conversation, where: str) -> Template:
        if not self.tokenizer.chat_template:
            raise ModelError(
                f"{self._folder}: the tokenizer has no chat template, which conversations need ({where}). Ask the "
                "operator for a federation on the model's chat variant, often named -Instruct. To keep this model, "
                "all sites add the same chat_template.jinja to a copy of it, and pass that folder with --model. "
                "Only records with a prompt and a response column need no chat template; data.prompt_template "
                "separates them"
            )
        try:
            return template_of(self.tokenizer, conversation.tools)
        except ValueError as error:
            raise ModelError(f"{self._folder}: none of its chat templates can be chosen: {error}") from None


def _plain_backend(tokenizer: Any) -> Any:
    """Return the Rust tokenizer, which is faster without offsets, unless the class adds steps of its own."""
    steps = ("__call__", "_encode_plus", "_switch_to_input_mode")
    is_plain = all(getattr(type(tokenizer), name, None) is getattr(TokenizersBackend, name, None) for name in steps)
    return tokenizer.backend_tokenizer if is_plain else None
