"""A conversation with an exported language model, in the prompt format of its training."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Any

from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, generate
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.prediction.answers import AnswerRecords
from raflora.worker.trainer.prediction.model import InferenceModel
from raflora.worker.trainer.tasks.language.side_columns import OPTIONS
from raflora.worker.trainer.tasks.language.turns import ASSISTANT, SYSTEM, USER
from raflora.worker.trainer.tasks.task import ModelError, longest_input
from raflora.worker.trainer.tasks.vision.records import CallerRow

Content = str | list[dict[str, str]]  # a text, or typed parts with images
Exchange = tuple[Content, str]  # a question and its answer


@dataclass(frozen=True)
class Reply:
    """The model's answer to one message."""

    text: str
    content: str  # the part that later prompts hold
    is_cut: bool  # at the limit of new tokens
    num_left_out: int  # the earliest exchanges, for which the model's context has no room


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
        stream = TextStream(self.options.tokenizer, write)
        options = replace(self.options, on_tokens=stream.update)
        cuts = CutTexts(is_deferred=True)
        try:
            with nullcontext() if uses_adapter else adapters_off(self.model.live, with_saved=True):
                (text,) = generate(self.model, [prompt], writer=options, batch=1, report=lambda *_: None, cuts=cuts)
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            raise ModelError(f"out of memory with a prompt of {len(prompt)} tokens; shorten the conversation") from None
        stream.extend_to(text)
        return Reply(text, message_content(options.tokenizer, stream.tokens), cuts.were_cut[0], num_left_out)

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
            return Row("your message", Path(), {config.prompt_column: question})
        turns: list[tuple[str, Content]] = [(SYSTEM, self.system)] if self.system else []
        for asked, answered in history:
            if answered.strip():  # no conversation in training has an empty turn
                turns += [(USER, asked), (ASSISTANT, answered)]
        messages = [{"role": role, "content": content} for role, content in (*turns, (USER, question))]
        return CallerRow("your message", Path(), {config.messages_column: messages, OPTIONS: self.variables})


def message_content(tokenizer: Any, tokens: Sequence[int]) -> str:
    """Return the last text between the template's special tokens.

    What precedes it is reasoning or a header, such as gpt-oss's channel, which the template writes itself.
    """
    template = str(tokenizer.chat_template)
    added = tokenizer.added_tokens_decoder
    markers = {number for number, token in added.items() if token.special and token.content in template}
    runs = (list(run) for _, run in groupby(tokens, markers.__contains__))
    texts = [str(tokenizer.decode(run, skip_special_tokens=True)) for run in runs]
    return next((text for text in reversed(texts) if text.strip()), "")


class TextStream:
    """A writer of growing text. It holds back a character until all of its bytes are there."""

    def __init__(self, tokenizer: Any, write: Callable[[str], None]) -> None:
        self._tokenizer = tokenizer
        self._write = write
        self._length = 0
        self.tokens: Sequence[int] = ()

    def update(self, tokens: Sequence[int]) -> None:
        """Write what the newest of these tokens add. Spaces wait, because a decoder may remove them again."""
        self.tokens = tokens
        text = self._tokenizer.decode(tokens, skip_special_tokens=True)
        self.extend_to(text.rstrip("\N{REPLACEMENT CHARACTER} "))

    def extend_to(self, text: str) -> None:
        """Write the part of the text that is not written yet."""
        if len(text) > self._length:
            self._write(text[self._length :])
            self._length = len(text)
