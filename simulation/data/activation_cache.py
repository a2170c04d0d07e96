"""An on-disk cache of the frozen layers' activations, computed once per record and shared by all processes."""

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from transformers.modeling_outputs import BaseModelOutput

from raflora.simulation.data.feature_files import Computation, EncodingCallback, FeatureFiles, Features
from raflora.worker.config import ModelConfig
from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model
from raflora.worker.trainer.model.frozen_part import (
    CachedActivationCollator,
    batches_by_length,
    check_cached_forward,
    run_frozen,
)
from raflora.worker.trainer.tasks.task import Collator, ModelError
from raflora.worker.trainer_protocol import ModelOrder

CollatorFor = Callable[[AdaptedModel], Collator]
_FORMAT = "raflora kept 1"  # part of the digest, so that a new computation gets a new cache file


@dataclass(frozen=True)
class ActivationSource:
    """The inputs needed to run the frozen layers and to compute their cache key."""

    model: ModelConfig
    order: ModelOrder
    collator_for: CollatorFor
    contents: str  # identifies the model and the examples


def cached_activations(
    source: ActivationSource, examples: Sequence[Example], cache_dir: Path, told: EncodingCallback
) -> Features:
    """Return each example's activations below the first LoRA layer, cached if possible. Raises ModelError."""
    words = "\n".join([_FORMAT, *source.order.target_modules, source.contents])
    files = FeatureFiles(cache_dir, hashlib.sha256(words.encode()).hexdigest(), of_tokens=True)
    return files.read() or files.write(_computed(source, examples), told)


def with_cached_encoder(collator_for: CollatorFor) -> CollatorFor:
    """Return a collator factory that makes a speech model's frozen encoder run once per recording and process."""

    def cached(model: AdaptedModel) -> Collator:
        encoder = model.base.get_encoder()
        kept = dict[bytes, torch.Tensor]()
        if any(parameter.requires_grad for parameter in encoder.parameters()):
            raise ModelError("model.trained_layers: the encoder is trained; limit target_modules to the decoder")
        encode = encoder.forward

        def forward(input_features: torch.Tensor, **_: Any) -> BaseModelOutput:
            keys = [hashlib.sha256(each.float().cpu().numpy().tobytes()).digest() for each in input_features]
            for key, features in zip(keys, input_features, strict=True):
                if key not in kept:
                    with torch.no_grad():
                        kept[key] = encode(features[None]).last_hidden_state
            states: Any = torch.cat([kept[key] for key in keys])
            return BaseModelOutput(states)

        encoder.forward = forward
        return collator_for(model)

    return cached


def _computed(source: ActivationSource, examples: Sequence[Example]) -> Computation:
    model = load_model(source.model, source.order)
    collator = source.collator_for(model)
    CachedActivationCollator(model, collator, {})
    check_cached_forward(model, collator, examples[0])

    def run(numbers: Sequence[int]) -> NDArray[np.float32]:
        return run_frozen(model, collator([examples[number] for number in numbers]))

    tokens, width = run([0]).shape[1:]
    lengths = [len(example["input_ids"]) if "input_ids" in example else tokens for example in examples]
    return Computation(lengths, width, ((numbers, run(numbers)) for numbers in batches_by_length(examples)))
