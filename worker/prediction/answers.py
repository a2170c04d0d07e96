"""Inference with a language model: greedy generation from prompts that are formatted as in training."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from raflora.common.errors import ConfigError
from raflora.worker.adapter_files.prompting import DEFAULT_NEW_TOKENS, PromptDefaults
from raflora.worker.config import DataConfig
from raflora.worker.data.records.accepted_answers import other_answers
from raflora.worker.data.records.conversations import (
    MESSAGES,
    PROMPT_RESPONSE,
    TEXT,
    Conversation,
    Instruction,
    PlainText,
    check_language_settings,
    prompt_for,
)
from raflora.worker.data.records.image_records import chat_settings, image_columns, mark_images, record_format
from raflora.worker.data.records.prompt_defaults import read_with_defaults
from raflora.worker.data.records.turns import ASSISTANT, IMAGE_MARK, PART_MARK
from raflora.worker.prediction.model import InferenceModel
from raflora.worker.prediction.tally import AnswerTally
from raflora.worker.readers.rows import Row, is_null, parse_literal
from raflora.worker.scoring.totals import AnsweredRecord
from raflora.worker.trainer.measuring.generation import (
    CutTexts,
    DecodingOptions,
    LanguageModel,
    PromptedAnswer,
    answers_at_once,
    generate_answers,
)
from raflora.worker.trainer.tasks.language.earlier_answers import EarlierAnswer, earlier_answers
from raflora.worker.trainer.tasks.language.replies import Answer
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.tasks.predictions import Prediction
from raflora.worker.trainer.tasks.task import IGNORE_INDEX, longest_input
from raflora.worker.trainer.tasks.vision.tokens import ImageTokens

_OPEN = "?"  # stands in for the answer, because the training code reads only answered records
_INPUTS = {PROMPT_RESPONSE: "prompt_column", MESSAGES: "messages_column", TEXT: "text_column"}
_LONGEST_NAME = 200  # a longer text holds the image itself


class AnswerRecords:
    """The checks of a language model's records, which need the tokenizer but no weights."""

    def __init__(
        self, tokens: Tokens, config: DataConfig, *, continues_text: bool, defaults: PromptDefaults | None = None
    ) -> None:
        """With `continues_text`, the model may have been trained on plain text, so a text column is a valid input."""
        check_language_settings(config)
        self.tokens = tokens
        self.config = config
        self.defaults = defaults or PromptDefaults()
        self._formats = (MESSAGES, PROMPT_RESPONSE, TEXT) if continues_text else (MESSAGES, PROMPT_RESPONSE)

    def inputs(self, row: Row) -> Sequence[str]:
        """See TaskRecords."""
        return (_INPUTS[self._format(row)],)

    def check(self, row: Row) -> None:
        """See TaskRecords."""
        self.prompt(row)

    def reference(self, row: Row) -> str | None:
        """See TaskRecords."""
        record, is_answered = self._record(row)
        return self.tokens.reference_text(record, row.where) if is_answered else None

    def prompt(self, row: Row) -> Sequence[int]:
        """Return the tokens before the answer. Raises DataError."""
        return self.tokens.of_prompt(self._record(row)[0], row.where)

    def earlier_answers(self, row: Row) -> list[EarlierAnswer]:
        """Return the other answers of a conversation that has a reference. Raises DataError."""
        record, is_answered = self._record(row)
        return earlier_answers(self.tokens, record, row.where) if is_answered else []

    def question(self, text: str) -> str:
        """Return what a person typed as the text of a user's turn."""
        return text

    def prompt_text(self, row: Row) -> str:
        """Return the prompt as people read it, without the chat template's markers. Raises DataError."""
        record, _ = self._record(row)
        if isinstance(record, Instruction):
            return record.prompt
        turns = record.messages[: record.last_answer]
        if len(turns) == 1:
            return turns[0].content
        return "\n".join(f"{turn.role}: {turn.content or dict(turn.more)}" for turn in turns)

    def target(self, row: Row) -> PromptedAnswer:
        """Return the trained tokens of the last answer, and those before them. Raises DataError."""
        record, _ = self._record(row)
        ids, labels = self.tokens.of_record(record, row.where)
        end = 1 + max(place for place, label in enumerate(labels) if label != IGNORE_INDEX)
        start = 1 + max(place for place in range(end) if labels[place] == IGNORE_INDEX)
        return PromptedAnswer(self.tokens.as_prompt(ids[:start], record, row.where), ids[start:end])

    def _format(self, row: Row) -> str:
        if self.config.format != "auto":
            return self.config.format
        present = (kind for kind in self._formats if not is_null(row.values.get(getattr(self.config, _INPUTS[kind]))))
        empty = (kind for kind in self._formats if getattr(self.config, _INPUTS[kind]) in row.values)
        return next(present, None) or next(empty, PROMPT_RESPONSE)

    def _record(self, row: Row) -> tuple[Instruction | Conversation, bool]:
        """Return the record, and whether it has a reference answer."""
        config = self.config
        kind = self._format(row)
        values = row.values
        if kind == MESSAGES and isinstance(turns := parse_literal(row[config.messages_column]), list) and turns:
            added = {config.messages_column: [*turns, {"role": ASSISTANT, "content": _OPEN}]}
            asked = read_with_defaults(replace(row, values={**values, **added}), config, kind, self.defaults)
            if isinstance(asked, Conversation) and all(turn.role != ASSISTANT for turn in asked.messages[-2:-1]):
                return asked, False
        is_choice = not is_null(values.get(config.choices_column)) and not is_null(values.get(config.answer_column))
        is_open = kind == PROMPT_RESPONSE and is_null(values.get(config.response_column)) and not is_choice
        answered = replace(row, values={**values, config.response_column: _OPEN}) if is_open else row
        record = read_with_defaults(answered, config, kind, self.defaults)
        return (Instruction(record.text, _OPEN), False) if isinstance(record, PlainText) else (record, not is_open)


class ImageAnswerRecords(AnswerRecords):
    """The checks of a vision-language model's records, which need the processor but no weights."""

    def __init__(self, tokens: ImageTokens, config: DataConfig, defaults: PromptDefaults | None = None) -> None:
        super().__init__(tokens, chat_settings(config), continues_text=False, defaults=defaults)
        self._images = tokens.images
        self._settings = config

    def inputs(self, row: Row) -> Sequence[str]:
        """See TaskRecords. A table needs an image or a question."""
        if self._format(row) == MESSAGES:
            return ("messages_column",)
        columns = (*image_columns(self.config), self.config.prompt_column)
        return ("image_column",) if all(is_null(row.values.get(name)) for name in columns) else ()

    def question(self, text: str) -> str:
        """Return what a person typed as the question of a table's record, with the instruction of training."""
        return prompt_for(Row("your message", Path(), {self.config.prompt_column: text}), self._settings, may_lack=True)

    def prompt_text(self, row: Row) -> str:
        """Return the prompt as people read it, with the names of its images. Raises DataError."""
        text = super().prompt_text(row).replace(PART_MARK, "")
        for image, _, _ in mark_images(row, self._settings).images:
            is_name = isinstance(image, str) and len(image) < _LONGEST_NAME
            text = text.replace(IMAGE_MARK, f"[{image if is_name else 'image'}] ", 1)
        return text

    def _format(self, row: Row) -> str:
        return record_format(row, self.config)

    def _record(self, row: Row) -> tuple[Instruction | Conversation, bool]:
        marked = mark_images(row, self._settings)
        self._images.require_range(marked.images)
        record, is_answered = super()._record(marked.row)
        return replace(record, images=marked.images) if isinstance(record, Conversation) else record, is_answered


def decoding_options(
    model: LanguageModel, tokens: Tokens, max_new_tokens: int | None, *, usual: int = DEFAULT_NEW_TOKENS
) -> DecodingOptions:
    """Return where answers end. Raises ConfigError if they would leave no room for a prompt."""
    longest = longest_input(model.base)
    most = max_new_tokens or min(usual, longest // 2)
    if most >= longest:
        raise ConfigError(f"max_new_tokens {most}: this model handles at most {longest} tokens in total; lower it")
    return DecodingOptions(tokens.tokenizer, most, tokens.ends)


class AnswerWriter:
    """A loaded language model."""

    def __init__(
        self, model: InferenceModel, records: AnswerRecords, max_new_tokens: int | None, *, grows_batches: bool = False
    ) -> None:
        """Raises ConfigError if the answers would leave no room for a prompt."""
        self._grows_batches = grows_batches
        self._model = model
        self._records = records
        self._options = decoding_options(model, records.tokens, max_new_tokens, usual=records.defaults.max_new_tokens)
        self.cuts = CutTexts(is_deferred=True)

    def predict(self, rows: Sequence[Row], batch_size: int, tally: AnswerTally | None = None) -> list[Prediction]:
        """See TaskModel."""
        prompts = [self._records.prompt(row) for row in rows]
        known = [text for row in rows if tally is not None and (text := self._records.reference(row))]
        answers = self._generate(prompts, known, batch_size)
        if tally is not None:
            self._score(rows, answers, batch_size, tally)
        room = longest_input(self._model.base) - self._options.max_new_tokens
        return [
            Prediction(
                text=answer.text,
                reasoning=answer.reasoning,
                is_input_truncated=len(prompt) > room,
                is_text_truncated=answer.is_cut,
            )
            for prompt, answer in zip(prompts, answers, strict=True)
        ]

    def _score(self, rows: Sequence[Row], last: Sequence[Answer], batch_size: int, tally: AnswerTally) -> None:
        """Add the records that have a reference, for which the model also writes their earlier answers."""
        by_row = [self._records.earlier_answers(row) for row in rows]
        asked = [each for own in by_row for each in own]
        written = iter(self._generate([each.prompt for each in asked], [each.reference for each in asked], batch_size))
        for row, answer, own in zip(rows, last, by_row, strict=True):
            earlier = tuple(AnsweredRecord((each.reference,), _whole_text(next(written))) for each in own)
            if (wanted := self._records.reference(row)) is not None:
                accepted = (wanted, *other_answers(row, self._records.config))
                tally.add(AnsweredRecord(accepted, _whole_text(answer), earlier=earlier))

    def _generate(self, prompts: Sequence[Sequence[int]], references: Sequence[str], batch_size: int) -> list[Answer]:
        longest = max(map(len, prompts), default=0) + self._options.max_new_tokens
        return generate_answers(
            self._model,
            prompts,
            writer=self._options,
            batch=answers_at_once(self._model, longest, batch_size) if self._grows_batches else batch_size,
            report=lambda *_: None,
            references=references,
            cuts=self.cuts,
        )


def _whole_text(answer: Answer) -> str | None:
    return None if answer.is_cut else answer.text
