"""The classification tasks, and the text and image inputs that all tasks with a head share."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch.nn import functional
from transformers import (
    AutoImageProcessor,
    DataCollatorWithPadding,
    EvalPrediction,
    default_data_collator,
)

from raflora.common.reports.counting import Probabilities, count_predictions, softmax
from raflora.common.reports.counts import ClassCounts, CountLimits
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.config import DataConfig
from raflora.worker.data.data_warnings import warn_truncated, warn_unknown_tokens
from raflora.worker.data.hold_out import Fingerprint, row_fingerprints, text_fingerprint
from raflora.worker.data.images.reading import image_fingerprint, image_size_bytes, read_image
from raflora.worker.data.images.sets import ImageCell, SiteImages
from raflora.worker.data.loading import Example, ExampleStore, LazyExamples, PreparedExamples
from raflora.worker.data.progress import with_progress
from raflora.worker.data.records.targets import ClassReader, TargetReader, target_reader
from raflora.worker.data.site.summary import TextLengths
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.tasks.features import collate_features
from raflora.worker.trainer.tasks.image_scaling import scale_to
from raflora.worker.trainer.tasks.objectives import ExampleObjective, Objective
from raflora.worker.trainer.tasks.predictions import Prediction
from raflora.worker.trainer.tasks.record_scores import RecordScores
from raflora.worker.trainer.tasks.task import (
    Collator,
    ModelError,
    Preparation,
    check_known,
    first_output,
    length_limit,
    num_embeddings,
    pad_on_right,
    pad_with_eos,
    tokenizer_in,
)


class HeadTask(Protocol):
    """The additional interface of a task type with one output per label and record, for predictions."""

    def scores(self, logits: Any) -> Probabilities:
        """Return the probabilities or values for the logits [records, labels]."""

    def prediction(self, scores: Sequence[float], labels: Sequence[str]) -> Prediction:
        """Return the prediction for one record's scores."""


class ScoredTask(ABC):
    """The base class of a task type that has a loss and a score for each record."""

    objective: ExampleObjective
    evaluation_batch = 64
    labels: tuple[str, ...] = ()

    @abstractmethod
    def record_scores(self, prediction: EvalPrediction, metric: str) -> RecordScores:
        """Return scores whose mean is the federation's `metric`, or else the closest metric of which more is better."""

    def outcomes(self, prediction: EvalPrediction) -> Sequence[float]:
        """See TaskType."""
        scores: list[float] = self.record_scores(prediction, "").scores.tolist()
        return scores

    def num_classes(self, prediction: EvalPrediction) -> int | None:  # noqa: ARG002
        """See TaskType."""
        return None

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """See TaskType."""
        return self.objective.losses(live, inputs)[0]


class _Classification:
    """The base class of the classification tasks."""

    objective = Objective()
    evaluation_batch = 64

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """Return the accuracy: the fraction of examples whose label has the largest logit."""
        return {"accuracy": float(np.mean(self.outcomes(prediction)))}

    def outcomes(self, prediction: EvalPrediction) -> Sequence[float]:
        """Return 1 for each correct prediction and 0 for each wrong one."""
        right: list[float] = (np.argmax(first_output(prediction), -1) == prediction.label_ids).astype(float).tolist()
        return right

    def counts(self, prediction: EvalPrediction, limits: CountLimits) -> ClassCounts:
        """Return the confusion matrix and the score histograms."""
        return count_predictions(softmax(first_output(prediction)), np.asarray(prediction.label_ids), limits)

    def num_classes(self, prediction: EvalPrediction) -> int | None:
        """Return the number of distinct labels among the examples."""
        return len(np.unique(np.asarray(prediction.label_ids)))

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """Return the cross-entropy of each example."""
        logits = live(**{name: value for name, value in inputs.items() if name != "labels"}).logits
        return functional.cross_entropy(logits.float(), inputs["labels"], reduction="none")

    def scores(self, logits: Any) -> Probabilities:
        """See HeadTask."""
        return softmax(logits)

    def prediction(self, scores: Sequence[float], labels: Sequence[str]) -> Prediction:
        """See HeadTask."""
        return Prediction(labels[scores.index(max(scores))], dict(zip(labels, scores, strict=True)))


class TextInput:
    """The part of a task type that reads a text or a text pair."""

    name: str

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:
        """Load the tokenizer. A model without a padding token pads with its end-of-sequence token."""
        tokenizer = tokenizer_in(folder)
        pad_with_eos(tokenizer, model.config)
        pad_on_right(tokenizer, model)
        return _Texts(tokenizer, model, target_reader(self.name, labels, config), config)


class ImageInput:
    """The part of a task type that reads an image."""

    name: str

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:
        """Load the image processor from the model's folder."""
        processor = image_processor_in(folder)
        if config.image_size is not None:
            scale_to(config.image_size, processor, model)
        mode = "L" if getattr(model.config, "num_channels", 3) == 1 else "RGB"
        return _Images(processor, mode, target_reader(self.name, labels, config), config)


class SequenceClassification(TextInput, _Classification):
    """Classification of a text or a text pair."""

    name = "sequence-classification"


class ImageClassification(ImageInput, _Classification):
    """Classification of an image."""

    name = "image-classification"


class FeatureClassification(_Classification):
    """Classification of features that a frozen encoder computed in advance."""

    name = "feature-classification"

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:  # noqa: ARG002
        """Read the feature shape from the model's configuration. No other file is needed."""
        return _Features(model, ClassReader(labels, config), config)

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """Return the cross-entropy of each example, with packing disabled."""
        return super().example_losses(live, {**inputs, "may_pack": False})


def image_processor_in(folder: Path) -> Any:
    """Load the image processor from a model folder. Raises ModelError if it cannot be loaded."""
    try:
        return AutoImageProcessor.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    except (OSError, ValueError, KeyError, TypeError, ImportError) as error:
        raise ModelError(
            f"{folder}: no image processor that can be loaded; put the base model's preprocessor_config.json "
            f"into it: {error}"
        ) from None


class _HeadPreparation(ABC):
    """A preparation for a model with a head. By default it converts all rows up front, as suits small examples."""

    _target: TargetReader
    store: ExampleStore | None = None

    @abstractmethod
    def inputs(self, row: Row) -> Example:
        """Convert one record to model inputs, without its target."""

    def example(self, row: Row) -> Example:
        return {**self.inputs(row), "labels": self._target.value(row)}

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        self._target.look_at(rows)
        each = map(self.example, with_progress(rows, "tokenizing"))
        examples = self.store.keep(each, is_training=is_training) if self.store else self._convert(rows)
        found = PreparedExamples(examples, len(rows))
        counts = self._target.count(rows, is_training=is_training)
        has_classes = isinstance(self._target, ClassReader)
        return replace(found, class_counts=counts) if has_classes else replace(found, entity_counts=counts)

    def _convert(self, rows: Sequence[Row]) -> Sequence[Example]:
        return [self.example(row) for row in rows]


class _Texts(_HeadPreparation):
    def __init__(self, tokenizer: Any, model: Any, target: TargetReader, config: DataConfig) -> None:
        self._tokenizer = tokenizer
        self._num_known = num_embeddings(model)
        self._target = target
        self._columns = [c for c in (config.text_column, config.text_pair_column) if c is not None]
        self._max_length, self._limit = length_limit(config.max_length, tokenizer, model)
        self.collator: Collator = DataCollatorWithPadding(tokenizer)

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        """Return a fingerprint of each record's texts."""
        return row_fingerprints(rows, lambda row: text_fingerprint(*self._read(row)))

    def inputs(self, row: Row) -> Example:
        tokens = self._tokenizer(*self._read(row), truncation=True, max_length=self._max_length)
        check_known(tokens["input_ids"], self._num_known, row.where)
        return dict(tokens)

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        found = super().examples(rows, is_training=is_training)
        tokens = [self._full_length(one["input_ids"], row) for one, row in zip(found.examples, rows, strict=True)]
        num_cut = sum(length > self._max_length for length in tokens)
        num_special = self._tokenizer.num_special_tokens_to_add(pair=len(self._columns) > 1)
        lengths = TextLengths(tokens, self._max_length, num_cut, sum(length <= num_special for length in tokens))
        warn_truncated(num_cut=num_cut, num_records=len(rows), max_length=self._max_length, limit=self._limit)
        # A tokenizer that covers all characters uses the same token for both.
        if self._tokenizer.unk_token_id != self._tokenizer.eos_token_id:
            warn_unknown_tokens((example["input_ids"] for example in found.examples), self._tokenizer.unk_token_id)
        return replace(found, lengths=lengths)

    def preprocessing(self) -> Preprocessing:
        """See DescribesPreprocessing."""
        return Preprocessing(max_length=self._max_length, text_pair=len(self._columns) > 1)

    def is_truncated(self, row: Row, example: Example) -> bool:
        """Return whether the example lacks a part of the record's text."""
        return bool(self._full_length(example["input_ids"], row) > self._max_length)

    def _full_length(self, ids: Sequence[int], row: Row) -> int:
        if len(ids) < self._max_length:
            return len(ids)
        return len(self._tokenizer(*self._read(row), verbose=False)["input_ids"])

    def _read(self, row: Row) -> list[str]:
        return [row.text(column) for column in self._columns]


class _Images(_HeadPreparation):
    def __init__(self, processor: Any, mode: str, target: TargetReader, config: DataConfig) -> None:
        self._processor = processor
        self._mode = mode
        self._target = target
        self._column = config.image_column
        self._images = SiteImages(config)
        self.collator: Collator = default_data_collator

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        """Return a fingerprint of each image's bytes. An image with a unique size is not read."""
        sizes = row_fingerprints(rows, lambda row: image_size_bytes(*self._image_cell(row)))
        size_counts = Counter(sizes)
        return [
            image_fingerprint(*self._image_cell(row)) if size is not None and size_counts[size] > 1 else None
            for row, size in zip(rows, sizes, strict=True)
        ]

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        found = super().examples(rows, is_training=is_training)
        self._images.measure([self._image_cell(row) for row in rows])
        # Test images are read in full, so that sites with the same test split can be recognized.
        marks = () if is_training else row_fingerprints(rows, lambda row: image_fingerprint(*self._image_cell(row)))
        return replace(found, fingerprints=marks)

    def _convert(self, rows: Sequence[Row]) -> Sequence[Example]:
        # A large dataset fits in memory as encoded files, but not as decoded pixels.
        return LazyExamples(rows, check=self._check, prepare=self.example)

    def preprocessing(self) -> Preprocessing:
        """See DescribesPreprocessing."""
        used = self._images.preprocessing(self._mode)
        return replace(used, image_crop=bool(used.image_size and getattr(self._processor, "do_center_crop", None)))

    def _check(self, row: Row) -> None:
        self._target.value(row)
        self._images.check(self._image_cell(row))

    def inputs(self, row: Row) -> Example:
        image = read_image(*self._image_cell(row), mode=self._mode, scale=self._images.range)
        pixels = self._processor(images=image, return_tensors="pt")["pixel_values"][0]
        return {"pixel_values": pixels}

    def _image_cell(self, row: Row) -> ImageCell:
        """Return the image cell, its location for messages, and a function that resolves a path in the cell."""
        return row[self._column], f"{row.where}: column {self._column!r}", row.file


class _Features(_HeadPreparation):
    def __init__(self, model: Any, target: TargetReader, config: DataConfig) -> None:
        self._width = model.config.hidden_size
        self._of_tokens = model.config.num_hidden_layers > 0
        self._target = target
        self._column = config.feature_column
        self.collator: Collator = collate_features

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        """Return a fingerprint of each record's feature values."""
        return row_fingerprints(rows, lambda row: blake2b(self._numbers(row).tobytes(), digest_size=16).digest())

    def inputs(self, row: Row) -> Example:
        return {"features": self._numbers(row)}

    def _numbers(self, row: Row) -> np.ndarray[Any, np.dtype[np.float32]]:
        value = row[self._column]
        where = f"{row.where}: column {self._column!r}"
        try:
            with np.errstate(over="ignore"):  # infinite values are rejected below
                numbers = np.asarray(value, dtype=np.float32)
        except TypeError, ValueError, OverflowError:
            numbers = np.empty(0, dtype=np.float32)
        axes = 2 if self._of_tokens else 1
        if isinstance(value, str) or numbers.ndim != axes or not numbers.size or numbers.shape[-1] != self._width:
            shape = f"rows of {self._width} numbers, one per token," if self._of_tokens else f"{self._width} numbers"
            raise DataError(f"{where} holds {value!r:.60}; {shape} are expected")
        if not np.isfinite(numbers).all():
            raise DataError(f"{where} holds numbers that are not finite")
        return numbers
