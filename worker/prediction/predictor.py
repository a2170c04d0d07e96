"""The predictor, which takes records through an exported model in windows of a fixed size."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import islice
from os import PathLike, fspath
from os.path import isfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, overload

import numpy as np
from PIL import Image

from raflora.common.errors import ConfigError
from raflora.common.lora.target_range import output_names
from raflora.common.reports.counts import entity_types
from raflora.common.tasks import IMAGE_TEXT, Input, Target, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.contents import is_media
from raflora.worker.data.columns.detection import usual_conventions, usual_settings
from raflora.worker.data.loading import columns_of
from raflora.worker.data.records.answers import options_in
from raflora.worker.data.records.image_records import CallerRow
from raflora.worker.data.records.labels import Labels
from raflora.worker.prediction.compared import ComparedRecord
from raflora.worker.prediction.model import ExportedModel, InferenceModel, load_for_inference, verified_folder
from raflora.worker.prediction.records import (
    TaskRecords,
    check_record,
    is_skipped,
    recordings_in,
    rows_in,
    warn_unread_files,
)
from raflora.worker.prediction.tally import AnswerTally, ClassTally, EntityTally, TermTally
from raflora.worker.readers.names import Columns
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions
from raflora.worker.trainer.model.base_model import checkpoint_labels
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.tasks.predictions import Prediction
from raflora.worker.trainer.tasks.registry import checked_name, task_named
from raflora.worker.trainer.tasks.task import ModelError, tokenizer_in

if TYPE_CHECKING:
    from raflora.worker.prediction.answers import AnswerRecords
    from raflora.worker.prediction.chat import Chat

Tally = ClassTally | EntityTally | AnswerTally | TermTally
# Batches per window. A window is sorted by length, which saves padding. Images have one size and take much memory.
_WINDOWS = {Input.IMAGE: 1, Input.AUDIO: 1, Input.PROMPT: 4}
_TEXT_WINDOW = 32
_BATCH_SIZE = 32


class TaskModel(Protocol):
    """A loaded model of any task."""

    def predict(self, rows: Sequence[Row], batch_size: int, tally: Any = None) -> list[Prediction]:
        """Return a prediction for each record, and add those of the labeled records to the task's tally."""


class Inference:
    """An export with verified weights, which are loaded on first use so that records can be checked before."""

    def __init__(
        self, exported: ExportedModel, config: DataConfig, *, batch_size: int | None, max_new_tokens: int | None = None
    ) -> None:
        """Raises ModelError if the base model is not the export's."""
        self.task = checked_name(exported.task)
        self.config = config
        self.spec = task_spec(self.task)
        self._exported = exported
        self._batch_size = batch_size or _BATCH_SIZE
        self._grows_batches = batch_size is None
        self._max_new_tokens = max_new_tokens
        self._folder = verified_folder(exported)
        self.labels = exported.labels or (checkpoint_labels(self._folder) if self.spec.has_head else ())

    @property
    def notes(self) -> Sequence[str]:
        """The reasons why this copy of the base model may answer differently."""
        if not self.spec.is_language_model:
            return ()
        from raflora.worker.prediction.pinning import tokenizer_warnings  # noqa: PLC0415 - slow to import

        return tokenizer_warnings(self._exported.prompting, self._folder)

    @cached_property
    def records(self) -> TaskRecords:
        """The task's view of a record. Each task's modules take up to a second to import."""
        defaults = self._exported.prompting.defaults
        if self.spec.is_vision_language:
            from raflora.worker.prediction.answers import ImageAnswerRecords  # noqa: PLC0415
            from raflora.worker.trainer.tasks.vision.tokens import ImageTokens  # noqa: PLC0415

            return ImageAnswerRecords(ImageTokens(self._folder, self.config), self.config, defaults)
        if self.spec.is_language_model:
            from raflora.worker.prediction.answers import AnswerRecords  # noqa: PLC0415
            from raflora.worker.trainer.tasks.language.tokens import Tokens  # noqa: PLC0415

            is_plain = not self.config.chat and self.config.prompt_template == DataConfig().prompt_template
            tokens = Tokens(tokenizer_in(self._folder), self._folder)
            return AnswerRecords(tokens, self.config, continues_text=is_plain, defaults=defaults)
        if self.spec.target is Target.TAGS:
            from raflora.worker.prediction.entities import EntityRecords  # noqa: PLC0415
            from raflora.worker.trainer.tasks.entities.recognition import EntityPreparation  # noqa: PLC0415

            tokenizer = tokenizer_in(self._folder)
            longest = self.config.max_length
            preparation = EntityPreparation(tokenizer, longest, Labels(self.labels), self.config)
            return EntityRecords(preparation, self.labels, self.config)
        if self.spec.is_encoder_decoder:
            from raflora.worker.prediction.texts import TextRecords  # noqa: PLC0415

            return TextRecords(self.task, self.config, self.labels)
        from raflora.worker.prediction.classes import ClassRecords  # noqa: PLC0415

        return ClassRecords(self.task, self.labels, self.config)

    @cached_property
    def model(self) -> TaskModel:
        """The loaded model. Raises ModelError, AdapterMismatch or ConfigError."""
        records: Any = self.records
        loaded = load_for_inference(self._exported, self._folder)
        if self.spec.is_language_model:
            from raflora.worker.prediction.answers import AnswerWriter  # noqa: PLC0415

            return AnswerWriter(loaded, records, self._max_new_tokens, grows_batches=self._grows_batches)
        if self.spec.target is Target.TAGS:
            from raflora.worker.prediction.entities import EntityFinder  # noqa: PLC0415

            preparation: Any = task_named(self.task).prepare(self._folder, loaded.base, self.labels, self.config)
            return EntityFinder(loaded, records, preparation)
        if self.spec.is_encoder_decoder:
            from raflora.worker.prediction.texts import TextWriter  # noqa: PLC0415

            return TextWriter(loaded, records, self.labels, self._max_new_tokens)
        from raflora.worker.prediction.classes import Classifier  # noqa: PLC0415

        return Classifier(loaded, records)

    def rows_in(self, path: Path) -> Iterator[Row]:
        """Yield the records of a file or a folder of images or recordings. Raises DataError."""
        if self.spec.input is Input.AUDIO and (recordings := recordings_in(path, self.config)):
            return iter(recordings)
        has_images = self.spec.input is Input.IMAGE or self.spec.is_vision_language
        return rows_in(path, self.config, has_images=has_images, task=self.task)

    def new_tally(self, match: str) -> Tally:
        """Return an empty tally of the task's metrics."""
        records: Any = self.records
        if self.spec.is_language_model:
            return AnswerTally(match)
        if self.spec.target is Target.TAGS:
            return EntityTally(len(entity_types(self.labels)))
        if self.spec.is_encoder_decoder:
            return TermTally(lambda terms: records.task.text_scores(terms).others, records.reference)
        tally: ClassTally = records.new_tally()
        return tally

    def run(self, rows: Iterable[Row], tally: Tally | None = None) -> Iterator[tuple[Row, Prediction | None]]:
        """Yield each checked record with its prediction, or with None if it is skipped. Raises DataError."""
        model = self.model
        yield from self._in_windows(rows, lambda kept: model.predict(kept, self._batch_size, tally))
        if hasattr(model, "warn_truncated"):
            model.warn_truncated()
        elif isinstance(cuts := getattr(model, "cuts", None), CutTexts):
            cuts.warn()

    def compare(self, rows: Iterable[Row], *, reads_references: bool) -> Iterator[tuple[Row, ComparedRecord | None]]:
        """Like `run`, but with a language model's answers both without and with its adapter."""
        from raflora.worker.prediction.comparison import compare_answers, question_in  # noqa: PLC0415

        model, records, options = self._switchable()

        def compared(kept: Sequence[Row]) -> list[ComparedRecord]:
            questions = [question_in(row, records, reads_reference=reads_references) for row in kept]
            return compare_answers(model, questions, options, batch=self._batch_size, report=lambda *_: None)

        return self._in_windows(rows, compared)

    def chat(self, system: str, variables: Mapping[str, Any]) -> Chat:
        """Load a language model for a conversation. Raises ConfigError if its chat template lacks a variable."""
        from raflora.worker.prediction.chat import Chat  # noqa: PLC0415

        records: Any = self.records
        known = re.findall(r"\w+", str(records.tokens.tokenizer.chat_template))
        if unknown := sorted(variables.keys() - known):
            raise ConfigError(f"--chat-template-kwargs: this model's chat template has no variable {unknown[0]!r}")
        return Chat(*self._switchable(), system, variables)

    def _switchable(self) -> tuple[InferenceModel, AnswerRecords, DecodingOptions]:
        from raflora.worker.prediction.answers import decoding_options  # noqa: PLC0415

        records: Any = self.records
        model = load_for_inference(self._exported, self._folder, is_switchable=True)
        options = decoding_options(model, records.tokens, self._max_new_tokens, usual=records.defaults.max_new_tokens)
        return model, records, options

    def _in_windows[Output](
        self, rows: Iterable[Row], predict: Callable[[Sequence[Row]], Sequence[Output]]
    ) -> Iterator[tuple[Row, Output | None]]:
        remaining = iter(rows)
        while window := list(islice(remaining, self._batch_size * _WINDOWS.get(self.spec.input, _TEXT_WINDOW))):
            skips = [is_skipped(row, self.records) for row in window]
            kept = [row for row, skip in zip(window, skips, strict=True) if not skip]
            try:
                found = iter(predict(kept) if kept else ())
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error):
                    raise
                raise ModelError(f"out of memory with batches of {self._batch_size}; lower the batch size") from None
            yield from ((row, None if skip else next(found)) for row, skip in zip(window, skips, strict=True))


class Predictor:
    """An exported model that is ready to predict. `raflora.load` creates it.

    Examples:
        >>> model = raflora.load("adapter")
        >>> model.task, model.labels
        ('sequence-classification', ('sad', 'happy', 'neither'))
    """

    def __init__(self, inference: Inference) -> None:
        self._inference = inference
        self._columns = Columns(columns_of(inference.config))
        _ = inference.model

    @property
    def task(self) -> str:
        """The federation's task, such as "sequence-classification"."""
        return self._inference.task

    @property
    def labels(self) -> tuple[str, ...]:
        """The class names or NER tags, or the name of a regression's target. Empty for a model that writes text."""
        return output_names(self.task, self._inference.labels)

    @overload
    def predict(self, inputs: str | bytes | Path | Image.Image | Mapping[str, Any]) -> Prediction: ...
    @overload
    def predict(self, inputs: Iterable[Any]) -> list[Prediction]: ...
    def predict(self, inputs: Any) -> Prediction | list[Prediction]:
        """Predict one input or many.

        Args:
            inputs: One text, image or record, or an iterable of inputs, or a pandas DataFrame. An input is a text or
                a prompt, a pair of texts, a list of tokens, a list of chat messages, an image (a path, bytes, a
                Pillow image or an array), a recording (a path or bytes), a list of features, or a mapping with the
                columns of a data file, such as {"image": "scan.png", "prompt": "Any fracture?"}.

        Returns:
            One prediction for a single text, image or record, and otherwise a list in the order of the inputs.

        Raises:
            RafloraError: With the reason "data_error", if an input is empty or does not fit the task.

        Examples:
            >>> model = raflora.load("adapter")
            >>> len(model.predict(["a good film", {"text": "a bad book"}]))
            2
        """
        if isinstance(inputs, str | bytes | PathLike | Image.Image | Mapping):
            return next(self.stream([inputs]))
        return list(self.stream(inputs))

    def stream(self, inputs: Iterable[Any]) -> Iterator[Prediction]:
        """Predict any number of inputs in constant memory.

        Args:
            inputs: An iterable of inputs as for `predict`. It is read a few batches ahead.

        Returns:
            An iterator over the predictions, in the order of the inputs.

        Raises:
            ConfigError: `inputs` is a single input.
            RafloraError: With the reason "data_error", if an input is empty or does not fit the task.

        Examples:
            >>> texts = ("a good film" for _ in range(100))
            >>> len({each.label for each in raflora.load("adapter").stream(texts)})
            1
        """
        if isinstance(inputs, str | bytes | Mapping):
            raise ConfigError("stream: expected an iterable of inputs; use predict for a single one")
        items = inputs.to_dict("records") if hasattr(inputs, "iterrows") and hasattr(inputs, "to_dict") else inputs
        return self._predictions(
            CallerRow(f"input {number}", Path(), self._values(item)) for number, item in enumerate(items)
        )

    def predict_file(self, path: str | PathLike[str]) -> Iterator[Prediction]:
        """Predict the records of a file in constant memory.

        Args:
            path: A file in any format that a worker reads or, for an image model, a folder of images.

        Returns:
            An iterator over the predictions, in the order of the records.

        Raises:
            RafloraError: With the reason "data_error", if the file or a record cannot be used.

        Examples:
            >>> labels = [each.label for each in raflora.load("adapter").predict_file("reviews.csv")]
        """
        source = Path(path).expanduser()
        if source.is_dir():
            warn_unread_files(source, self._inference.rows_in(source))
        return self._predictions(self._inference.rows_in(source))

    def _predictions(self, rows: Iterable[Row]) -> Iterator[Prediction]:
        return (found or Prediction() for _, found in self._inference.run(map(self._checked, rows)))

    def _checked(self, row: Row) -> Row:
        config = self._inference.config
        if len(config.option_columns) == 1:  # an export does not record the names of the options
            named = usual_conventions(Table(self.task, (), [row], config)).get("option_columns", config.option_columns)
            row = replace(row, values={config.option_columns[0]: options_in(row, named), **row.values})
        if not is_skipped(row, self._inference.records):
            check_record(row, self._inference.records)
        return row

    def _values(self, item: Any) -> Mapping[str, Any]:
        """Return an input as the columns of a record."""
        config = self._inference.config
        spec = self._inference.spec
        is_list = isinstance(item, list | tuple)
        if isinstance(item, Mapping):
            values = self._columns.record({str(name): value for name, value in item.items()})
            return _with_usual_columns(values, config) if spec.is_vision_language else values
        is_text = is_list or (isinstance(item, str) and not isfile(item) and not is_media(item))
        if spec.input is Input.IMAGE or (spec.is_vision_language and not is_text):
            image = Image.fromarray(item) if isinstance(item, np.ndarray) and item.dtype == np.uint8 else item
            return {config.image_column: fspath(image) if isinstance(image, PathLike) else image}
        if spec.input is Input.FEATURES or spec.is_encoder_decoder:
            return {getattr(config, spec.input.value): fspath(item) if isinstance(item, PathLike) else item}
        if spec.is_language_model:
            plain = config.text_column if config.format == "text" else config.prompt_column
            return {config.messages_column: list(item)} if is_list else {plain: item}
        if spec.target is Target.TAGS:
            return {config.tokens_column: list(item)} if is_list else {config.text_column: item}
        if config.text_pair_column is None:
            return {config.text_column: item}
        if not is_list or len(item) != 2:
            raise DataError(f"{item!r:.60}: this model reads two texts; a pair is expected")
        return dict(zip((config.text_column, config.text_pair_column), item, strict=True))


def _with_usual_columns(values: Mapping[str, Any], config: DataConfig) -> Mapping[str, Any]:
    """Also accept a key such as "question". An image and a question are optional, so neither would be missed."""
    found = dict(usual_settings(Table(IMAGE_TEXT, (), [Row("", Path(), values)], config)))
    if "text" in values and config.response_column != "text":  # the question's name in a pipeline of transformers
        found.setdefault("prompt_column", "text")
    if (context := found.get("context_column")) and not config.context_column:
        raise DataError(f"the model would not see {context!r}; add it to the question")
    return {**{getattr(config, key): values[name] for key, name in found.items() if getattr(config, key)}, **values}
