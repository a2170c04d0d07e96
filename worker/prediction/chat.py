"""A conversation with an exported language model, in the prompt format of its training."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from os.path import commonprefix
from pathlib import Path
from typing import Any

from raflora.worker.data.records.image_records import CallerRow
from raflora.worker.data.records.side_columns import OPTIONS
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, USER
from raflora.worker.prediction.answers import AnswerRecords
from raflora.worker.prediction.model import InferenceModel
from raflora.worker.readers.decoding import Verbatim
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, generate_answers
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.tasks.language.replies import Answer
from raflora.worker.trainer.tasks.task import ModelError, longest_input

Content = str | list[dict[str, str]]  # a text, or typed parts with images
Exchange = tuple[Content, str]  # a question and its answer


@dataclass(frozen=True)
class Reply:
    """The model's answer to one message."""

    text: str
    content: str  # the part that later prompts hold
    is_cut: bool  # at the limit of new tokens
    num_left_out: int  # the earliest exchanges, for which the model's context has no room
    reasoning: str = ""


@dataclass(frozen=True)
class Chat:
    """A loaded model that answers messages. The caller keeps the history."""

    model: InferenceModel
    records: AnswerRecords
    options: DecodingOptions
    system: str
    variables: Mapping[str, Any]  # of the chat template

    def reply(
        self, history: Sequence[Exchange], question: Content, *, uses_adapter: bool, write: Callable[[str], None]
    ) -> Reply:
        """Answer greedily, and pass each new piece of the text to `write`. Raises DataError or ModelError."""
        prompt, num_left_out = self._fitting_prompt(history, question)
        stream = TextStream(partial(self.records.tokens.read_answer, prompt=prompt), write)
        options = replace(self.options, on_tokens=stream.update)
        cuts = CutTexts(is_deferred=True)
        try:
            with nullcontext() if uses_adapter else adapters_off(self.model.live, with_saved=True):
                (answer,) = generate_answers(
                    self.model, [prompt], writer=options, batch=1, report=lambda *_: None, cuts=cuts
                )
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            raise ModelError(f"out of memory with a prompt of {len(prompt)} tokens; shorten the conversation") from None
        stream.extend_to(_shown(answer))
        return Reply(answer.text, answer.text, cuts.were_cut[0], num_left_out, answer.reasoning)

    def _fitting_prompt(self, history: Sequence[Exchange], question: Content) -> tuple[Sequence[int], int]:
        """Leave out whole exchanges, so that the system message and the template's markers stay intact."""
        room = longest_input(self.model.base) - self.options.max_new_tokens
        for num_left_out in range(len(history) + 1):
            prompt = self.records.prompt(self._row(history[num_left_out:], question))
            if len(prompt) <= room:
                return prompt, num_left_out
        raise DataError(
            f"your message takes {len(prompt)} tokens, but the model has room for {room}; shorten it, or lower "
            "--max-new-tokens"
        )

    def _row(self, history: Sequence[Exchange], question: Content) -> Row:
        config = self.records.config
        if not config.chat:
            return Row("your message", Path(), {config.prompt_column: Verbatim(question)})
        turns: list[tuple[str, Content]] = [(SYSTEM, self.system)] if self.system else []
        for asked, answered in history:
            if answered.strip():  # no conversation in training has an empty turn
                turns += [(USER, self._as_trained(asked)), (ASSISTANT, answered)]
        messages = [
            {"role": role, "content": content} for role, content in (*turns, (USER, self._as_trained(question)))
        ]
        return CallerRow("your message", Path(), {config.messages_column: messages, OPTIONS: self.variables})

    def _as_trained(self, question: Content) -> Content:
        if isinstance(question, str):
            return self.records.question(question)
        *images, last = question
        text = self.records.question(last["text"])
        if not images or text.count("<image>") != len(images):
            return [*images, {**last, "text": text}]
        for image in images:  # the instruction gives their places
            text = text.replace("<image>", f"<img>{image['path']}</img>", 1)
        return text


class TextStream:
    """A writer of a growing answer. It holds back a character until all of its bytes are there."""

    def __init__(self, read: Callable[[Sequence[int]], Answer], write: Callable[[str], None]) -> None:
        self._read = read
        self._write = write
        self._written = ""

    def update(self, tokens: Sequence[int]) -> None:
        """Write what the newest of these tokens add. Spaces wait, because a decoder may remove them again."""
        self.extend_to(_shown(self._read(tokens)).rstrip("\N{REPLACEMENT CHARACTER} \n"))

    def extend_to(self, text: str) -> None:
        """Write the part of the text that is not written yet. Its start may have turned out to be markup."""
        if rest := text.removeprefix(commonprefix([text, self._written])):  # noqa: RUF071 - texts, not paths
            self._write(rest if text.startswith(self._written) else f"\n{rest}")
            self._written = text


def _shown(answer: Answer) -> str:
    return f"(reasoning) {answer.reasoning}\n\n{answer.text}" if answer.reasoning else answer.text
