"""Tokenization of conversations with images, to the tokens that the model's own processor gives them."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path

from PIL import Image

from raflora.worker.config import DataConfig
from raflora.worker.data.images.reading import read_image
from raflora.worker.data.images.sets import ImageCell, SiteImages
from raflora.worker.data.records.conversations import Conversation, Instruction, Record
from raflora.worker.data.records.turns import ASSISTANT, IMAGE_MARK, USER, Message, content_parts
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.language.chat_templates import REFUSALS, Template, with_fixed_date
from raflora.worker.trainer.tasks.language.tokens import RenderedAnswers, TokenizedRecord, Tokens
from raflora.worker.trainer.tasks.task import IGNORE_INDEX, ModelError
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
        self._last: tuple[Sequence[ImageCell], list[tuple[int, int]]] = ((), [])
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
        token = self.tokenizer.convert_tokens_to_ids(placeholder)
        places = [place for place, each in enumerate(ids) if each == token]
        turns = record.messages if isinstance(record, Conversation) else ()
        # The tokens hold the images of whole turns. One image in tiles may have as many tokens as several without.
        count = 0
        for count in accumulate(turn.content.count(IMAGE_MARK) for turn in turns):
            text = "".join(self._expansions(cells, count))
            if text.count(placeholder) == len(places) and (
                count != 1 or places[-1] - places[0] < len(self._of_markup(text))
            ):
                break
        return ImagePrompt(ids, where, self.processor, partial(self._read, cells[:count]))

    def check_images(self, prompt: ImagePrompt) -> None:
        """Raise DataError unless the model's own processor makes as much room for the prompt's images."""
        images = prompt.read()
        ours = prompt.count(self.tokenizer.convert_tokens_to_ids(self.processor.placeholder))
        try:
            stock = self.processor.num_placeholders(images) if images else 0
        except PROCESSOR_ERRORS as error:
            raise DataError(f"{prompt.where}: this model refuses its images ({error}); remove the record") from None
        if ours != stock:
            raise DataError(
                f"{prompt.where}: this model's processor gives these {len(images)} images {stock} tokens together, but "
                f"{ours} one by one, which is not supported; use fewer images per record, or another model"
            )

    def _missing_start(self, ids: Sequence[int]) -> list[int]:
        """A processor adds the beginning-of-sequence token that a template such as LLaVA's lacks."""
        return [self._beginning] if self._adds_beginning and ids[0] != self._beginning else []

    def _read(self, cells: Sequence[ImageCell]) -> list[Image.Image]:
        return [read_image(*cell, mode="RGB", scale=self.images.range) for cell in cells]

    def _expansions(self, cells: Sequence[ImageCell], count: int) -> list[str]:
        """Return the texts of a prompt's `count` images. The last record's sizes are kept, so it is decoded once."""
        if cells is not self._last[0]:  # decoding also finds a damaged file before training does
            self._last = (cells, [self._read([cell])[0].size for cell in cells])
        return [self._expansion(*each, is_alone=count == 1) for each in zip(cells[:count], self._last[1], strict=False)]

    def _expansion(self, cell: ImageCell, size: tuple[int, int], *, is_alone: bool) -> str:
        try:
            return self.processor.expansion(size, is_alone=is_alone)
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
        expansions = self._expansions(conversation.images, wanted)
        if (rendered := found.answers[-1].prompt.count(placeholder)) != len(expansions):
            raise DataError(
                f"{where}: the chat template renders {rendered} of {len(expansions)} image(s); put images only in user "
                "messages, and use the model's chat variant"
            )
        answers = []
        for answer in found.answers:
            first, *rest = answer.prompt.split(placeholder)
            expansions = self._expansions(conversation.images, len(rest))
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
