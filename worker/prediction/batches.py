"""Batching and the forward pass, shared by the classifiers of records and of tokens."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raflora.worker.data.loading import Example
from raflora.worker.prediction.model import InferenceModel
from raflora.worker.trainer.tasks.task import ModelError


def by_length(examples: Sequence[Example], batch_size: int) -> list[list[int]]:
    """Batch the examples' indices, longest first, so that there is little padding."""
    lengths = [len(example.get("input_ids", example.get("features", ()))) for example in examples]
    order = sorted(range(len(examples)), key=lambda number: -lengths[number])
    return [order[start : start + batch_size] for start in range(0, len(order), batch_size)]


def logits_of(model: InferenceModel, batch: Mapping[str, Any]) -> NDArray[np.float32]:
    """Return the logits of a collated batch. Raises ModelError if they are not finite."""
    inputs = {name: value.to(model.device) for name, value in batch.items() if name != "labels"}
    logits: NDArray[np.float32] = model.live(**inputs).logits.float().cpu().numpy()
    if not np.isfinite(logits).all():
        raise ModelError(f"{model.folder}: the model's output is not finite in {model.base.dtype}; try --dtype float32")
    return logits
