"""Preparation of an experiment's base model folder, examples and collator.

Examples get the same preprocessing as a worker's data. With a class-name head, the frozen part of the encoder is run
over every text in advance. This module does not train, partition data or sample.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import structlog
import torch
from numpy.typing import NDArray
from pydantic import ValidationError
from transformers import AutoConfig

from raflora.common.errors import ConfigError
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.tasks import Input, task_spec
from raflora.simulation.data import digits
from raflora.simulation.data.activation_cache import ActivationSource, cached_activations, with_cached_encoder
from raflora.simulation.data.contents import CONTENTS_FILE, InputDigests, claim_contents, digest_of_examples
from raflora.simulation.data.encoder import MINILM, features_of, load_encoder, minilm_folder, write_base
from raflora.simulation.data.feature_files import EncodingCallback, Features
from raflora.simulation.data.text_data import DIGITS, Corpus, DataLocator, read_test, read_train
from raflora.simulation.experiment import DataSection, ExperimentConfig, ModelSection
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import DescribesPreprocessing, Example
from raflora.worker.trainer.activation_cache import with_cache_indices
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.base_model import device_of, digest_of_weights, resolve_folder
from raflora.worker.trainer.model.frozen_part import CachedActivationCollator, top_layers
from raflora.worker.trainer.model.targets import model_class, resolve_targets
from raflora.worker.trainer.tasks.classification import FeatureClassification
from raflora.worker.trainer.tasks.features import PROJECTION, collate_features
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.task import Collator, ModelError, Preparation, TaskType
from raflora.worker.trainer_protocol import ModelOrder

TEXT_TASK = "sequence-classification"
_WORKER_DATA_SETTINGS = (
    *("text_column", "image_column", "image_size", "label_column", "spans_column"),
    *("prompt_column", "response_column", "prompt_template", "max_length"),
    *("audio_column", "chosen_column", "rejected_column"),
)

log = structlog.get_logger()


class FeatureExamples(Sequence[Example]):
    """Features with labels. Each example is built on access, so that the features stay on disk."""

    def __init__(self, features: Features, labels: NDArray[np.int64]) -> None:
        self._features = features
        self._labels: list[int] = labels.tolist()

    def __len__(self) -> int:
        return len(self._labels)

    def __getitem__(self, index: int | slice) -> Any:
        """Return an example, or a list of examples, in the collator's format."""
        if isinstance(index, slice):
            return [self[number] for number in range(*index.indices(len(self)))]
        number = range(len(self))[index]
        return {"features": self._features[number], "labels": self._labels[number]}


@dataclass(frozen=True)
class Files:
    """The folders that preparation reads and writes."""

    experiment_folder: Path  # contains the experiment file
    cache_dir: Path  # cached features; may be shared between experiments
    base_folder: Path  # the base model generated for a class-name head, and the digests of the inputs


@dataclass(frozen=True)
class PreparedExperiment:
    """The prepared model and data, which depend on neither the seed nor the method."""

    model_config: ModelConfig
    task: str
    labels: tuple[str, ...]
    target_modules: tuple[str, ...]
    modules_to_save: tuple[str, ...]
    train_examples: Sequence[Example]
    train_labels: NDArray[np.int64]
    train_groups: tuple[str, ...] | None
    test_examples: Sequence[Example]
    test_labels: NDArray[np.int64]
    contents: InputDigests
    collator_for: Callable[[AdaptedModel], Collator]  # takes the model that `load_model` returns
    preprocessing: Preprocessing | None = None

    def order(self, *, lora_rank: int, seed: int) -> ModelOrder:
        """Return the second argument of `load_model`; the first is `model_config`."""
        return ModelOrder(self.task, self.labels, self.target_modules, self.modules_to_save, lora_rank, seed)


def prepare(experiment: ExperimentConfig, files: Files, progress: EncodingCallback) -> PreparedExperiment:
    """Read and preprocess all examples. With a class-name head, also write the base model.

    `progress` receives the number of encoded records; they are encoded once and then cached. Raises ModelError,
    DataError or ConfigError, the last also if earlier results in the folder used other data or another base model.
    """
    _check(experiment)
    place = DataLocator(experiment.data, files.experiment_folder)
    offline = experiment.model.offline
    task = experiment.model.task
    train = read_train(place, experiment.clients, offline=offline, task=task)
    corpora = train, read_test(place, offline=offline, task=task)
    source = _source(experiment.model, files.experiment_folder)
    if experiment.model.class_name_head:
        return _with_class_name_head(experiment, source, corpora, files, progress)
    plain = _plain(experiment, source, corpora, files)
    if not experiment.model.trained_layers:
        return plain
    if task_spec(task).input is Input.AUDIO:
        return replace(plain, collator_for=with_cached_encoder(plain.collator_for))
    return _with_activation_cache(plain, files, progress, skip_padding=experiment.model.skip_padding)


def _check(experiment: ExperimentConfig) -> None:
    """Raise ConfigError for incompatible settings."""
    model = experiment.model
    data = experiment.data
    if model.class_name_head and model.task != TEXT_TASK:
        raise ConfigError(f"model.class_name_head is for task {TEXT_TASK!r}, not {model.task!r}")
    if model.class_name_head and model.modules_to_save:
        raise ConfigError(f"model.modules_to_save {list(model.modules_to_save)}: a class-name head stays frozen")
    if model.trained_layers and (spec := task_spec(model.task)).is_encoder_decoder and spec.input is not Input.AUDIO:
        raise ConfigError("model.trained_layers: an encoder-decoder has no single stack of layers; use target_modules")
    if model.trained_layers and task_spec(model.task).is_vision_language:
        raise ConfigError("model.trained_layers: is not supported for a vision-language model; use target_modules")
    if model.skip_padding and (model.class_name_head or not model.trained_layers):
        raise ConfigError("model.skip_padding needs model.trained_layers, without model.class_name_head")
    if data.train == DIGITS and model.task == TEXT_TASK:
        raise ConfigError(f"data.train {DIGITS!r} holds images, but model.task is {TEXT_TASK!r}")


def _source(model: ModelSection, experiment_folder: Path) -> ModelConfig:
    """Resolve the location of the configured base model."""
    inside = experiment_folder / Path(model.path).expanduser()
    if model.path == MINILM:
        path = minilm_folder()
    elif model.path == DIGITS:
        path = digits.BASE_FOLDER
    else:
        path = inside if inside.is_dir() else Path(model.path)
    return ModelConfig(
        path=str(path), revision=model.revision, device=model.device, dtype=model.dtype, offline=model.offline
    )


def _with_class_name_head(
    experiment: ExperimentConfig,
    source: ModelConfig,
    corpora: tuple[Corpus, Corpus],
    files: Files,
    progress: EncodingCallback,
) -> PreparedExperiment:
    train, test = corpora
    trained_layers = experiment.model.trained_layers
    folder = resolve_folder(source)
    # Hash the texts, not their features, which may take gigabytes and are determined by the texts and the encoder.
    train_texts, test_texts = (_labelled_texts(corpus, experiment.data.text_column) for corpus in corpora)
    contents = _checked_digests(files, train, (train_texts, test_texts), folder)
    encoder = load_encoder(
        folder,
        trained_layers=trained_layers,
        max_length=experiment.data.max_length,
        device=device_of(source),
    )
    write_base(encoder, train.class_names, files.base_folder)

    def examples(corpus: Corpus, already: int) -> FeatureExamples:
        texts = corpus.texts(experiment.data.text_column)
        on_progress: EncodingCallback = lambda done, _: progress(already + done, len(train) + len(test))  # noqa: E731
        return FeatureExamples(features_of(encoder, texts, files.cache_dir, on_progress), corpus.labels)

    return PreparedExperiment(
        model_config=ModelConfig(path=str(files.base_folder), device=source.device, offline=True),
        task=FeatureClassification.name,
        labels=train.class_names,
        target_modules=experiment.model.target_modules if trained_layers else (PROJECTION,),
        modules_to_save=(),
        train_examples=examples(train, 0),
        train_labels=train.labels,
        train_groups=train.groups,
        test_examples=examples(test, len(train)),
        test_labels=test.labels,
        contents=contents,
        collator_for=lambda _: collate_features,
    )


def _plain(
    experiment: ExperimentConfig, source: ModelConfig, corpora: tuple[Corpus, Corpus], files: Files
) -> PreparedExperiment:
    """Prepare a full transformers model, as a worker with these rows would."""
    train, test = corpora
    task = task_named(experiment.model.task)
    folder = resolve_folder(source)
    config = _data_config(experiment.data)
    # Preprocessing needs only the model's architecture; the trainers load the weights.
    targets = experiment.model.target_modules
    shape = _model_shape(folder, task, targets)
    if experiment.model.trained_layers:
        order = ModelOrder(task.name, train.class_names, targets, experiment.model.modules_to_save, 1, 0)
        targets = top_layers(shape, resolve_targets(shape, order), experiment.model.trained_layers)
    preparation = task.prepare(folder, shape, train.class_names, config)
    train_examples, train = _examples_of(train, preparation)
    test_examples, test = _examples_of(test, preparation)
    return PreparedExperiment(
        model_config=source,
        task=task.name,
        labels=train.class_names,
        target_modules=targets,
        modules_to_save=experiment.model.modules_to_save,
        train_examples=train_examples,
        train_labels=train.labels,
        train_groups=train.groups,
        test_examples=test_examples,
        test_labels=test.labels,
        contents=_checked_digests(files, train, (train_examples, test_examples), folder),
        collator_for=lambda model: model.task.prepare(model.folder, model.base, model.labels, config).collator,
        preprocessing=preparation.preprocessing() if isinstance(preparation, DescribesPreprocessing) else None,
    )


def _examples_of(corpus: Corpus, preparation: Preparation) -> tuple[list[Example], Corpus]:
    """Return the examples, and the corpus with one record for each. A conversation may become several."""
    examples_of = getattr(preparation, "examples_of", lambda row: [preparation.example(row)])
    by_record = [examples_of(row) for row in corpus.rows]
    sources = [number for number, own in enumerate(by_record) for _ in own]
    if len(sources) > len(corpus):
        log.warning("each example of a conversation counts as a record", records=len(corpus), examples=len(sources))
        corpus = replace(
            corpus,
            rows=tuple(corpus.rows[number] for number in sources),
            labels=corpus.labels[sources],
            groups=corpus.groups and tuple(corpus.groups[number] for number in sources),
        )
    return list(chain.from_iterable(by_record)), corpus


def _with_activation_cache(
    plain: PreparedExperiment, files: Files, progress: EncodingCallback, *, skip_padding: bool
) -> PreparedExperiment:
    """Return the same experiment with cached activations for the layers below the trained ones."""
    shape = (resolve_folder(plain.model_config) / "config.json").read_text(encoding="utf-8")
    shape += "" if plain.model_config.dtype == "auto" else plain.model_config.dtype
    source = ActivationSource(
        plain.model_config,
        plain.order(lora_rank=1, seed=0),
        plain.collator_for,
        f"{shape} {plain.contents.base_model} {plain.contents.train_examples} {plain.contents.test_examples}",
    )
    examples = [*plain.train_examples, *plain.test_examples]
    features = cached_activations(source, examples, files.cache_dir, progress)
    light = with_cache_indices(examples, range(len(examples)))
    from_cache = partial(CachedActivationCollator, skip_padding=skip_padding)
    return replace(
        plain,
        train_examples=light[: len(plain.train_examples)],
        test_examples=light[len(plain.train_examples) :],
        collator_for=lambda model: from_cache(model, plain.collator_for(model), features),
    )


def _labelled_texts(corpus: Corpus, column: str) -> list[Mapping[str, Any]]:
    pairs = zip(corpus.texts(column), corpus.labels.tolist(), strict=True)
    return [{"text": text, "label": label} for text, label in pairs]


def _checked_digests(
    files: Files, train: Corpus, examples: tuple[Iterable[Mapping[str, Any]], Iterable[Mapping[str, Any]]], model: Path
) -> InputDigests:
    """Compute the input digests and check them against those of earlier runs in this results folder."""
    about: Mapping[str, Any] = {"classes": list(train.class_names), "groups": list(train.groups or ())}
    contents = InputDigests(
        train_examples=digest_of_examples(chain([about], examples[0])),
        test_examples=digest_of_examples(examples[1]),
        base_model=digest_of_weights(model),
    )
    claim_contents(files.base_folder / CONTENTS_FILE, contents)
    return contents


def _data_config(data: DataSection) -> DataConfig:
    try:
        return DataConfig(train=data.train, **{name: getattr(data, name) for name in _WORKER_DATA_SETTINGS})
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        raise ConfigError(f"data.{first['loc'][0]}: {first['msg']}, found {first['input']!r}") from None


def _model_shape(folder: Path, task: TaskType, targets: Sequence[str]) -> Any:
    """Build the model on the meta device, without weights."""
    try:
        config = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        with torch.device("meta"):
            return model_class(task.name, config, targets).from_config(config)
    except (OSError, ValueError, KeyError) as error:
        raise ModelError(f"{folder}: its config.json cannot be used: {error}") from None
