"""An in-memory cache of the frozen layers' activations for a site's records.

If only the last layers are adapted, the cache makes a step several times faster. Nothing is written to disk. A decoder
on a CPU gets one unasked. Other models need model.keep_frozen, which also turns off their frozen modules' dropout.
"""

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import structlog
from datasets import Dataset
from numpy.typing import NDArray

from raflora.common.tasks import CAUSAL_LM, task_spec
from raflora.worker.data.loading import Example, LocalData
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.frozen_part import (
    RECORD,
    CachedActivationCollator,
    batches_by_length,
    check_cached_forward,
    layers_of,
    run_frozen,
)
from raflora.worker.trainer.model.frozen_states import FrozenStates
from raflora.worker.trainer.model.shared_tokens import can_share
from raflora.worker.trainer.tasks.task import Collator, ModelError, Preparation

MAX_BYTES = 4 << 30  # size limit of the cached activations
UNASKED_BYTES = 256 << 20  # and without model.keep_frozen
_PIXELS = "pixel_values"
_LOG_SECONDS = 10.0  # interval between progress log lines; filling the cache can take minutes

log = structlog.get_logger()


def frozen_states_of(model: AdaptedModel, data: LocalData, max_bytes: int) -> FrozenStates | None:
    """Return the states of the site's texts, if they fit, and if reusing them changes only the rounding."""
    if model.task.name != CAUSAL_LM or not can_share(model.base):
        return None
    try:
        num_frozen = len(layers_of(model).frozen)
    except ModelError:
        return None
    if not num_frozen:
        return None
    states = FrozenStates(model.base, num_frozen, max_bytes)
    is_packed = bool(data.train) and "seq_lengths" in data.train[0]
    if is_packed or not states.add(example["input_ids"] for example in data.train):
        return None
    states.add(example["input_ids"] for example in data.test)
    return states


def keep_frozen(
    model: AdaptedModel, preparation: Preparation, data: LocalData, processes: int = 1
) -> tuple[Preparation, LocalData]:
    """Fill the cache and return a preparation and data that skip the frozen layers. Raises ModelError."""
    if processes > 1:
        raise ModelError(f"model.keep_frozen: {processes} processes train for this worker; use one, or set it to false")
    if task_spec(model.task.name).is_encoder_decoder:
        raise ModelError("model.keep_frozen: an encoder-decoder model has no single stack of layers; set it to false")
    if task_spec(model.task.name).is_vision_language:
        raise ModelError("model.keep_frozen: is not supported for a vision-language model; set it to false")
    if data.num_packed and not data.train_units.records:
        raise ModelError("model.keep_frozen: packed examples cannot be cached; set data.packing = false")
    if not layers_of(model).frozen:
        log.warning("nothing to keep", why="LoRA is on the first layer (adapter.target_modules, the operator's)")
        return preparation, data
    kept: dict[int, NDArray[np.float32]] = {}
    train, test = (_cache_examples(model, preparation.collator, examples, kept) for examples in (data.train, data.test))
    log.info("frozen layers were run once", records=len(kept), bytes=sum(states.nbytes for states in kept.values()))
    recalling = CachedActivationCollator(model, preparation.collator, kept)
    check_cached_forward(model, preparation.collator, (data.train or data.test)[0])
    return _CachedPreparation(preparation, recalling), replace(data, train=train, test=test)


def with_cache_indices(examples: Sequence[Example], numbers: Iterable[int]) -> Sequence[Example]:
    """Return the examples with their cache indices. Images become placeholders, since only their shape is needed."""
    if isinstance(examples, Dataset):
        with_numbers: Any = examples.add_column(RECORD, list(numbers))
        return with_numbers  # type: ignore[no-any-return]
    return [{**_without_pixels(example), RECORD: number} for example, number in zip(examples, numbers, strict=True)]


def _cache_examples(
    model: AdaptedModel, collator: Collator, examples: Sequence[Example], kept: dict[int, NDArray[np.float32]]
) -> Sequence[Example]:
    """Add the examples' activations to the cache and return the examples with their cache indices."""
    first = len(kept)
    logged_at = -math.inf
    for batch in batches_by_length(examples):
        if time.monotonic() - logged_at >= _LOG_SECONDS:
            logged_at = time.monotonic()
            log.info("running the frozen layers once for each record", done=len(kept) - first, records=len(examples))
        states = run_frozen(model, collator([examples[number] for number in batch]))
        if states[0].nbytes * len(examples) > MAX_BYTES:
            raise ModelError(
                f"model.keep_frozen: {len(examples)} records would take {states[0].nbytes * len(examples) >> 20} MiB, "
                f"more than {MAX_BYTES >> 20}; set it to false, or lower data.max_examples"
            )
        kept.update(zip((first + number for number in batch), states, strict=True))
    return with_cache_indices(examples, range(first, first + len(examples)))


def _without_pixels(example: Example) -> Mapping[str, Any]:
    pixels = example.get(_PIXELS)
    return example if pixels is None else {**example, _PIXELS: pixels.new_zeros(1).expand(pixels.shape)}


class _CachedPreparation:
    """A task's preparation whose collator supplies the cached activations."""

    def __init__(self, preparation: Preparation, collator: Collator) -> None:
        self.collator = collator
        self._preparation = preparation

    def __getattr__(self, name: str) -> Any:
        return getattr(self._preparation, name)
