"""The interface of a task type: its model class, the conversion of rows to examples and batches, and its metrics.

common/tasks.py names the implementation of each task.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch import nn
from torch.utils.data import Subset
from transformers import AutoTokenizer, EvalPrediction

from raflora.common.errors import RafloraError
from raflora.worker.config import DataConfig
from raflora.worker.data.data_warnings import OWN_LIMIT
from raflora.worker.data.loading import Example, PreparedExamples
from raflora.worker.readers.rows import Row

IGNORE_INDEX = -100  # the label of a token that is excluded from the loss, as everywhere in transformers
_UNBOUNDED = 1 << 30
_POSITIONS = ("position_embeddings", "embed_positions", "wpe")  # transformers' names for learned position embeddings

Collator = Callable[[list[Any]], dict[str, Any]]


class ModelError(RafloraError):
    """A base model that cannot be used as the federation requires. The message says why and what to do."""

    code = "FAILED_PRECONDITION"
    reason = "model_error"


class Preparation(Protocol):
    """The converter from this site's rows to model inputs, created once per model load."""

    def example(self, row: Row) -> Example:
        """Convert one row to model inputs and `labels`. Raises a DataError that names the file, row and column."""

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        """Convert all rows of a file or dataset. Raises DataError."""

    @property
    def collator(self) -> Collator:
        """The function that collates a list of examples into a batch."""


class TaskType(Protocol):
    """The interface of a task type."""

    name: str
    objective: Any  # see objectives.py
    evaluation_batch: int  # the maximum batch size; without gradients, more examples fit than in training

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:
        """Return the preparation for the model in `folder`. Raises ModelError if its files are missing."""

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """Return the metrics other than the loss."""

    def outcomes(self, prediction: EvalPrediction) -> Sequence[float]:
        """Return a score for each example, of which more is better, for paired comparisons of two adapters."""

    def num_classes(self, prediction: EvalPrediction) -> int | None:
        """Return the number of classes among these examples, or None for a task without classes."""

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """Return the mean loss of each example in a labeled batch, [examples], independent of the other examples."""


def first_output(prediction: EvalPrediction) -> Any:
    """Return the array of logits or tags, whether or not other outputs follow it."""
    found = prediction.predictions
    return np.asarray(found[0] if isinstance(found, tuple) else found)


def longest_input(model: Any) -> int:
    """Return the model's maximum sequence length, input and output together, or 2^30 if it has no limit.

    RoBERTa-style models number their positions starting after the padding index, so fewer positions are usable.
    """
    stated = int(getattr(model.config.get_text_config(), "max_position_embeddings", None) or 0)
    most = stated if stated > 0 else _UNBOUNDED  # XLNet states -1
    for name, module in model.named_modules():
        is_table = isinstance(module, nn.Embedding) and name.rpartition(".")[2] in _POSITIONS
        if is_table and module.padding_idx is not None:
            most = min(most, module.num_embeddings - module.padding_idx - 1)
    return most


def length_limit(max_length: int, tokenizer: Any, model: Any) -> tuple[int, str]:
    """Return the most tokens of an example, and the name of the limit that applies."""
    limits = (
        (longest_input(model), "the model's positions"),
        (tokenizer.model_max_length, "the tokenizer's model_max_length in tokenizer_config.json"),
        (max_length, OWN_LIMIT),
    )
    most, name = min(limits, key=lambda limit: limit[0])
    return int(most), name


def num_embeddings(model: Any) -> int:
    """Return the model's vocabulary size, or 2^30 if it has no embedding table."""
    try:
        table = model.get_input_embeddings()
    except NotImplementedError:  # raised by character-level models
        return _UNBOUNDED
    return int(getattr(table, "num_embeddings", _UNBOUNDED))  # not the weight's shape: a sharded weight may be empty


def check_known(ids: Sequence[int], known: int, where: str) -> None:
    """Raise ModelError if a token ID is outside the model's vocabulary."""
    if max(ids, default=0) >= known:
        raise ModelError(
            f"{where}: the tokenizer gives token {max(ids)}, but the model knows only {known}: the tokenizer belongs "
            "to another model; put the base model's tokenizer into the model folder"
        )


def pad_with_eos(tokenizer: Any, config: Any) -> None:
    """Pad with the end-of-sequence token if the tokenizer has no padding token in the model's vocabulary.

    The padding token is also set in the model's configuration: some classifiers read the last non-padding token.
    """
    inner = config.get_text_config()
    known = range(getattr(inner, "vocab_size", None) or _UNBOUNDED)
    if tokenizer.pad_token_id not in known and tokenizer.eos_token_id in known:
        tokenizer.pad_token = tokenizer.eos_token
    if tokenizer.pad_token_id is None:
        return
    for each in (config, inner):
        if getattr(each, "pad_token_id", None) != tokenizer.pad_token_id:
            each.pad_token_id = tokenizer.pad_token_id


def pad_on_right(tokenizer: Any, model: Any) -> None:
    """Pad on the right if positions are learned. Left padding would shift a text by an amount that varies by batch."""
    if any(name.rpartition(".")[2] in _POSITIONS for name, _ in model.named_modules()):
        tokenizer.padding_side = "right"


def tokenizer_in(folder: Path) -> Any:
    """Load the tokenizer from a folder. Raises ModelError if it cannot be loaded or has an empty vocabulary."""
    advice = f"put the tokenizer of the base model (tokenizer.json, tokenizer_config.json) into {folder}"
    try:
        tokenizer = AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    except (OSError, ValueError, KeyError, TypeError, ImportError) as error:
        raise ModelError(f"{folder}: no tokenizer that can be loaded; {advice}: {error}") from None
    # Without a vocabulary file, transformers builds an empty tokenizer that treats every word as unknown.
    if len(tokenizer) <= len(set(tokenizer.all_special_ids)):
        raise ModelError(f"{folder}: the tokenizer has an empty vocabulary; {advice}")
    return tokenizer


def subset_of[Item](examples: Sequence[Item], indices: Sequence[int]) -> Sequence[Item]:
    """Return a view of some examples. A list would prepare all of their images at once."""
    return Subset(examples, indices)  # type: ignore[arg-type, return-value] # any indexable object works
