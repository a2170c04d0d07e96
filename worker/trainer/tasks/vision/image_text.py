"""The task image-text-to-text, which trains a vision-language model on the answers in conversations with images.

Records are tokenized once, when the data is loaded. Pixels are computed when an example is used.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog
from PIL import Image

from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.tasks import IMAGE_TEXT
from raflora.worker.config import DataConfig
from raflora.worker.data.data_warnings import warn_changed_records
from raflora.worker.data.loading import Example, LazyExamples, PreparedExamples
from raflora.worker.data.records.conversations import PROMPT_RESPONSE, Conversation, check_columns
from raflora.worker.data.records.image_records import mark_images, read_conversation, record_format
from raflora.worker.data.records.turns import IMAGE_MARK, PART_MARK, USER
from raflora.worker.data.site.record_keys import image_text_digests
from raflora.worker.data.site.summary import TextLengths
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.modes import computing_device, evaluation_mode
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.tasks.language.causal import (
    CausalLanguageModel,
    LanguagePreparation,
    Limits,
    checked_limits,
)
from raflora.worker.trainer.tasks.language.logit_tiles import text_log_probs
from raflora.worker.trainer.tasks.language.objective import LanguageCollator
from raflora.worker.trainer.tasks.task import IGNORE_INDEX, ModelError, Preparation
from raflora.worker.trainer.tasks.vision.tokens import ImageTokens

_PROBE_SIDES = (2048, 1448, 1024, 724, 512, 362, 256, 128, 64, 32, 16)  # the probe takes the first that fits
_MAX_PROBE_IMAGES = 4
_REPEATED_TOKEN = re.compile(r"(<[^<>\s]+>|\[IMG\])\1{3,}")
_ADVICE = "raise data.max_length, or bound the resolution with data.image_size"

log = structlog.get_logger()


class ImageTextCollator(LanguageCollator):
    """A collator for examples with any number of images."""

    def __init__(self, tokens: ImageTokens) -> None:
        super().__init__(tokens.tokenizer)
        self._processor = tokens.processor

    def __call__(self, examples: list[Any]) -> dict[str, Any]:
        """Return the right-padded texts, and the images of all examples in their order."""
        batch = super().__call__(examples)
        return batch | self._processor.batch(examples, batch["input_ids"])


class ImageTextToText(CausalLanguageModel):
    """The task of answering a question about images, or of describing them."""

    name = IMAGE_TEXT

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:  # noqa: ARG002
        """Load the processor, and verify that the training code path matches the model's own forward pass."""
        if config.packing:
            raise DataError("data.packing: examples with images cannot be packed; remove it")
        if config.chat is False:
            raise DataError("data.chat = false: the chat template places the images; remove the setting")
        tokens = ImageTokens(folder, config)
        return ImageTextPreparation(tokens, config, checked_limits(model, tokens.tokenizer, config), model)


class ImageTextPreparation(LanguagePreparation):
    """The preparation for vision-language models. An example also holds the processor's tensors for its images."""

    def __init__(self, tokens: ImageTokens, config: DataConfig, limits: Limits, model: Any) -> None:
        super().__init__(tokens, config, limits)
        self._model = model
        self.tokens = tokens
        self.collator = ImageTextCollator(tokens)

    def examples_of(self, row: Row) -> list[Example]:
        """Return a record's examples with their pixels. Raises DataError if none fits."""
        self.tokens.images.require_range(mark_images(row, self._config).images)
        examples, _, length = self._fit(row)
        if not examples:
            raise DataError(self._too_long(row, length))
        return [self._with_pixels(example) for example in examples]

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        """Convert the records that fit, and count the others. Raises DataError if no record with an image fits."""
        self._kind = self._kind or record_format(rows[0], self._config)
        if is_training or not self._config.train:
            self._check_columns(rows)
        cells = [mark_images(row, self._config).images for row in rows]
        pictures = [cell for own in cells for cell in own]
        for cell in pictures:
            self.tokens.images.check(cell)
        self.tokens.images.measure(pictures)
        fitted, notes, lengths = zip(*map(self._fit, rows), strict=True)
        needed = [number for number, own in enumerate(cells) if own and is_training] or range(len(rows))
        if not any(fitted[number] for number in needed):
            raise DataError(f"{self._too_long(rows[needed[0]], lengths[needed[0]])}; no other record with images fits")
        self._try_most_demanding(fitted, list(map(len, cells)))
        kept = [example for own in fitted for example in own]
        most = self._limits.max_length
        return PreparedExamples(
            LazyExamples(kept, check=lambda _: None, prepare=self._with_pixels),
            sum(map(bool, fitted)),
            lengths=TextLengths(lengths, most, sum(length > most for length in lengths)),
            sources=[number for number, own in enumerate(fitted) for _ in own],
            notes=warn_changed_records(rows, notes, is_training=is_training) + self._resolution_note(is_training),
            shown=tuple((_REPEATED_TOKEN.sub(_counted, text), is_trained) for text, is_trained in self.shown(kept[0])),
        )

    def preprocessing(self) -> Preprocessing:
        """See DescribesPreprocessing."""
        config = self._config
        options = self.tokens.processor.options
        has_prompts = self._kind == PROMPT_RESPONSE
        return replace(
            self._with_chat(self.tokens.images.preprocessing("RGB")),
            max_length=self._limits.max_length,
            prompt_template=config.prompt_template if has_prompts and config.prompt_template != "{prompt}" else "",
            has_context=has_prompts and config.context_column is not None,
            has_options=has_prompts and bool(config.option_columns),
            processor_options=json.dumps(options) if options else "",
        )

    def answer(self, row: Row, text: str) -> Sequence[int]:
        """Tokenize a choice with the space that a template such as SmolVLM's writes before an answer."""
        return super().answer(row, " " + text.lstrip() if self.response(row).startswith(" ") else text)

    def longest_example(self, tokens: list[int]) -> Example:
        """Return an example of this many tokens that begins with the largest images that fit. Raises ModelError."""
        processor = self.tokens.processor
        reserved = self.tokenizer.added_tokens_decoder
        plain = self.tokens.of_answer("a")[-1]
        text = [plain if token in reserved else token for token in tokens]
        for side in _PROBE_SIDES:
            image = [*processor.tokens_of((side, side)), plain]
            if count := min(_MAX_PROBE_IMAGES, (len(text) - 1) // len(image)):
                image = [*processor.tokens_of((side, side), is_alone=count == 1), plain]
                prompt = image * count
                answer = text[len(prompt) :]
                pixels = processor.pixels([Image.new("RGB", (side, side), "white")] * count)
                return {"input_ids": prompt + answer, "labels": [IGNORE_INDEX] * len(prompt) + answer, **pixels}
        raise ModelError(f"one image takes {len(image) - 1} of an example's {len(text)} tokens; {_ADVICE}")

    def _try_most_demanding(self, fitted: Sequence[Sequence[Example]], num_images: Sequence[int]) -> None:
        """Try the longest record with each number of images. Raises DataError."""
        longest: dict[int, Example] = {}
        for own, count in zip(fitted, num_images, strict=True):
            for example in own:
                longest[count] = max(longest.get(count, example), example, key=lambda each: len(each["input_ids"]))
        for count, example in longest.items():
            self.tokens.check_images(example["input_ids"])
            if self._model.device.type != "meta" and count in (0, 1, max(longest)):
                self._try_forward_pass(example)

    def _try_forward_pass(self, example: Example) -> None:
        model = self._model
        device = computing_device(model)
        batch = self.collator([self._with_pixels(example)])
        try:
            with evaluation_mode(model):
                text_log_probs(model, {name: value.to(device) for name, value in batch.items()})
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            if is_out_of_memory(error):
                raise
            raise DataError(
                f"{example['input_ids'].where}: the model fails on this record ({error!s:.200}); remove records of "
                "this kind, or use another model"
            ) from error

    def _resolution_note(self, is_training: bool) -> tuple[str, ...]:
        tile = self.tokens.processor.tile
        if not is_training or (self._config.image_size or tile) >= tile:
            return ()
        note = f"data.image_size is below the {tile} pixels of this model's pretraining, so it recognizes much less"
        log.warning("small images", why=note)
        return (note,)

    def _check_columns(self, rows: Sequence[Row]) -> None:
        """A record may lack a question or an image, so a misspelled column would otherwise go unnoticed."""
        check_columns(rows, self._config, self._kind)
        named = self._config.model_dump(include={"image_column", "prompt_column"}, exclude_defaults=True)
        for key, column in named.items():
            if all(column not in row.values for row in rows):
                raise DataError(f"data.{key}: column {column!r} {rows[0].why_missing(column)}")

    def _fit(self, row: Row) -> tuple[list[Example], list[str], int]:
        """Return a record's examples without pixels, the notes about it, and its length before truncation."""
        record = self._prompted_record(row)
        full = self._tokenize_record(row, record)
        examples: list[Example] = []
        for cut in self._truncate(full):
            # An example ends with a target, so no image is divided.
            end = 1 + max(place for place, label in enumerate(cut["labels"]) if label != IGNORE_INDEX)
            ids = self.tokens.as_prompt(cut["input_ids"][:end], record, row.where)
            examples.append({"input_ids": ids, "labels": cut["labels"][:end]})
        length = max(len(ids) for ids, _ in full.examples)
        most = self._limits.max_length
        questions = (turn.content.strip(IMAGE_MARK + PART_MARK) for turn in record.messages if turn.role == USER)
        notes = {
            "there is no image, so only the text is read": not record.images,
            "there is no question, so the model gets only the image": not any(questions),
            f"left out, because the images and the question fill all {most} tokens; {_ADVICE}": not examples,
            f"the end is cut off at {most} tokens; {_ADVICE}": bool(examples) and length > most,
            "answers become separate examples, because a later prompt renders them differently": len(examples) > 1,
        }
        return examples, [*full.notes, *(note for note, applies in notes.items() if applies)], length

    def _with_pixels(self, example: Example) -> Example:
        ids = example["input_ids"]
        return {**example, "input_ids": list(ids), **self.tokens.processor.pixels(ids.read())}

    def _too_long(self, row: Row, length: int) -> str:
        most = self._limits.max_length
        return f"{row.where}: takes {length} tokens with its images, but an example has at most {most}; {_ADVICE}"

    def _pair_fingerprints(self, row: Row) -> tuple[bytes, bytes]:
        return image_text_digests(row, self._config)[:2]

    def _prompted_record(self, row: Row) -> Conversation:
        return read_conversation(row, self._config)


def _counted(run: re.Match[str]) -> str:
    return f"({len(run[0]) // len(run[1])} x {run[1]})"
