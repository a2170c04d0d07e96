"""The records of a vision-language model at inference, with or without their answers."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from raflora.worker.adapter_files.prompting import PromptDefaults
from raflora.worker.config import DataConfig
from raflora.worker.data.records.conversations import MESSAGES, Conversation, Instruction, prompt_for
from raflora.worker.data.records.image_records import chat_settings, image_columns, mark_images, record_format
from raflora.worker.data.records.turns import IMAGE_MARK, PART_MARK
from raflora.worker.prediction.answers import AnswerRecords
from raflora.worker.readers.rows import Row, is_null
from raflora.worker.trainer.tasks.vision.tokens import ImageTokens

_LONGEST_NAME = 200  # a longer text holds the image itself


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
