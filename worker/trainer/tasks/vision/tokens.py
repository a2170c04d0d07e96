"""Tokenization of conversations with images, to the tokens that the model's own processor gives them."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path

from PIL import Image

from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.images.reading import read_image
from raflora.worker.trainer.tasks.images.sets import ImageCell, SiteImages
from raflora.worker.trainer.tasks.language.chat_templates import REFUSALS, Template, with_fixed_date
from raflora.worker.trainer.tasks.language.conversations import Conversation, Instruction, Record
from raflora.worker.trainer.tasks.language.language_trainer import IGNORE_INDEX
from raflora.worker.trainer.tasks.language.tokens import RenderedAnswers, TokenizedRecord, Tokens
from raflora.worker.trainer.tasks.language.turns import ASSISTANT, IMAGE_MARK, USER, Message, content_parts
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer.tasks.vision.processor import PROCESSOR_ERRORS, ImagePrompt, VisionProcessor


class ImageTokens(Tokens):
    """A `Tokens` that replaces each image's placeholder with the image's tokens, which are never targets."""

    def __init__(self, folder: Path, config: DataConfig) -> None:
        """Raises ModelError if the model's prompts cannot be reproduced."""
        self.processor = VisionProcessor(folder, config.image_size)
        self.images = SiteImages(config)
        tokenizer = self.processor.stock.tokenizer
        tokenizer.chat_template = self.processor.stock.chat_template or tokenizer.chat_template
        if not tokenizer.chat_template or tokenizer.eos_token_id is None:
            raise ModelError(
                f"{folder}: has no chat template or no end-of-sequence token; use the model's chat variant"
            )
        super().__init__(tokenizer, folder)
        self._reserved = self.processor.reserved
        self._adds_beginning = tokenizer("a")["input_ids"][0] == self._beginning
        self._last: tuple[Sequence[ImageCell], list[str]] = ((), [])
        self._check_against_processor()

    def tokenize(self, record: Record, where: str) -> TokenizedRecord:
        """See Tokens."""
        found = super().tokenize(record, where)
        start = self._missing_start(found.examples[0][0])
        ignored = [IGNORE_INDEX] * len(start)
        return replace(found, examples=[(start + ids, ignored + labels) for ids, labels in found.examples])

    def of_prompt(self, record: Instruction | Conversation, where: str) -> list[int]:
        """Return the tokens before the last answer, as an ImagePrompt."""
        ids = super().of_prompt(record, where)
        return self.as_prompt(self._missing_start(ids) + ids, record, where)

    def as_prompt(self, ids: list[int], record: Instruction | Conversation, where: str) -> ImagePrompt:
        """Return the first tokens of a record together with the images among them."""
        cells = record.images if isinstance(record, Conversation) else ()
        placeholder = self.processor.placeholder
        present = ids.count(self.tokenizer.convert_tokens_to_ids(placeholder))
        totals = accumulate(text.count(placeholder) for text in self._expansions(cells))
        kept = [cell for cell, total in zip(cells, totals, strict=True) if total <= present]
        return ImagePrompt(ids, where, self.processor, partial(self._read, kept))

    def _missing_start(self, ids: Sequence[int]) -> list[int]:
        """A processor adds the beginning-of-sequence token that a template such as LLaVA's lacks."""
        return [self._beginning] if self._adds_beginning and ids[0] != self._beginning else []

    def _read(self, cells: Sequence[ImageCell]) -> list[Image.Image]:
        return [read_image(*cell, mode="RGB", scale=self.images.range) for cell in cells]

    def _expansions(self, cells: Sequence[ImageCell]) -> list[str]:
        """Return the text of each image. The last record's are kept, so that its images are decoded once."""
        if cells is not self._last[0]:
            self._last = (cells, [self._expansion(cell) for cell in cells])
        return self._last[1]

    def _expansion(self, cell: ImageCell) -> str:
        size = self._read([cell])[0].size  # decoding also finds a damaged file before training does
        try:
            return self.processor.expansion(size)
        except PROCESSOR_ERRORS as error:
            raise DataError(
                f"{cell[1]} has {size[0]} x {size[1]} pixels, which this model refuses ({error}); crop or remove it"
            ) from None

    def _render(self, conversation: Conversation, where: str) -> RenderedAnswers:
        for token in self._reserved:
            if any(token in turn.content or token in str(turn.more) for turn in conversation.messages):
                raise DataError(f"{where}: a text holds {token}, which this model reserves for media; remove it")
        found = super()._render(conversation, where)
        placeholder = self.processor.placeholder
        wanted = sum(turn.content.count(IMAGE_MARK) for turn in conversation.messages[: conversation.last_answer])
        expansions = self._expansions(conversation.images)[:wanted]
        if (rendered := found.answers[-1].prompt.count(placeholder)) != len(expansions):
            raise DataError(
                f"{where}: the chat template renders {rendered} of {len(expansions)} image(s); put images only in user "
                "messages, and use the model's chat variant"
            )
        answers = []
        for answer in found.answers:
            first, *rest = answer.prompt.split(placeholder)
            pieces = (image + text for image, text in zip(expansions, rest, strict=False))
            answers.append(replace(answer, prompt=first + "".join(pieces)))
        return replace(found, answers=answers)

    def _load_template(self, conversation: Conversation, where: str) -> Template:
        return replace(super()._load_template(conversation, where), has_images=True)

    def _check_against_processor(self) -> None:
        """Verify on a synthetic record that a prompt has the tokens that stock transformers gives it."""
        image = Image.new("RGB", (96, 64))
        question = Message(USER, f"{IMAGE_MARK}What is this?")
        record = Conversation((question, Message(ASSISTANT, "Nothing.")), images=((image, "a test image", Path),))
        picture, text = content_parts(question.content)
        asked = [{"role": USER, "content": [{**picture, "image": image}, text]}]
        template = with_fixed_date(self.tokenizer.get_chat_template())
        if "date_string" not in template["chat_template"]:
            del template["date_string"]  # a processor would take it for an option of its own
        try:
            ours = self.of_prompt(record, "a test record")
            stock = self.processor.stock.apply_chat_template(
                asked, add_generation_prompt=True, tokenize=True, return_dict=True, **template
            )
        except (DataError, *REFUSALS, *PROCESSOR_ERRORS) as error:
            raise ModelError(f"{self._folder}: {error}") from None
        if ours != list(stock["input_ids"][0]):
            raise ModelError(
                f"{self._folder}: a {type(self.processor.stock).__name__} builds its prompts in a way that is not "
                'supported; choose another model, or the task "custom"'
            )
