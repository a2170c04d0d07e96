"""Activation caching for the frozen layers below the first trained layer, which then run only once per record.

The model's own forward pass continues from the cached activations, so the loss and gradients match the full model.
All frozen modules run in evaluation mode, because dropout in only the upper layers would give a different network.
This module does no training.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.needed_tokens import NeededTokens
from raflora.worker.trainer.modes import computing_dtype, evaluation_mode
from raflora.worker.trainer.tasks.task import Collator, ModelError

RECORD = "kept_record"  # the key of an example's index in the cache
STATES = "kept_states"  # the key of a batch's input to the first trained layer, [examples, tokens, hidden]
_MAY_DIFFER = 1e-2  # relative to the largest logit; allows rounding in any dtype, but not a wrong mask or position
_BATCH_TOKENS = 2048  # per pass through the frozen layers; larger batches are no faster on a CPU


class CachedActivations(Protocol):
    """The output of the frozen layers for every record, in any kind of storage."""

    def __getitem__(self, number: int, /) -> NDArray[np.float32]:
        """Return the activations of one record, [tokens, hidden]."""


@dataclass(frozen=True)
class Layers:
    """A model's layers, split at the first trained layer."""

    frozen: Sequence[nn.Module]
    above: Sequence[nn.Module]


def list_of_layers(base: nn.Module, names: Sequence[str]) -> str:
    """Return the name of the outermost layer list that holds the most of `names`. Raises ModelError if none does."""
    held = {
        name: sum(each.startswith(f"{name}.") for each in names)
        for name, module in base.named_modules()
        if isinstance(module, nn.ModuleList)
    }
    most = max(held, key=lambda name: held[name], default="")
    if not held.get(most):
        raise ModelError(
            f"{type(base).__name__}: {', '.join(names[:3])} are not in a list of layers, so the activations below them "
            "cannot be cached"
        )
    return most


def top_layers(base: nn.Module, names: Sequence[str], count: int) -> tuple[str, ...]:
    """Return the names that belong to the model's last `count` layers. Raises ModelError if there are none."""
    layers = list_of_layers(base, names)
    num_layers = len(base.get_submodule(layers))  # type: ignore[arg-type] # a ModuleList
    inside = [name for name in names if name.startswith(f"{layers}.")]
    chosen = tuple(name for name in inside if _place(name, layers) >= num_layers - count)
    if count > num_layers or not chosen:
        raise ModelError(f"{type(base).__name__}: has {num_layers} layers; {count} of them cannot be trained")
    return chosen


def layers_of(model: AdaptedModel) -> Layers:
    """Split the layers at the first adapted one. Raises ModelError if a parameter below that layer is trained."""
    base = model.base
    adapted = [module.name for module in model.spec.modules]
    name = list_of_layers(base, adapted)
    layers = list(base.get_submodule(name))
    first = min(_place(each, name) for each in adapted if each.startswith(f"{name}."))
    for key, parameter in base.named_parameters():  # in the model's order
        if key.startswith(f"{name}.{first}."):
            break
        if parameter.requires_grad:
            raise ModelError(f"{key} is trained below the first layer with LoRA, so its output cannot be cached")
    return Layers(layers[:first], layers[first:])


def run_frozen(model: AdaptedModel, inputs: Mapping[str, Any]) -> NDArray[np.float32]:
    """Return the input of the first trained layer for a batch of equally long examples, [examples, tokens, hidden]."""
    states = _frozen_states(model, inputs)
    count = len(inputs.get("labels", states))
    if len(states) == count:
        return states
    # An example with several texts takes one row for each.
    return np.reshape(states[inputs["attention_mask"].bool().numpy()], (count, -1, states.shape[-1]))


def _frozen_states(model: AdaptedModel, inputs: Mapping[str, Any]) -> NDArray[np.float32]:
    def stop(_: nn.Module, given: tuple[Any, ...]) -> None:
        raise _StopForward(given[0])

    on_device = {key: value.to(model.device) for key, value in inputs.items() if key != "labels"}
    try:
        with layers_of(model).above[0].register_forward_pre_hook(stop), evaluation_mode(model.live):
            model.live(**on_device)
    except _StopForward as reached:
        states: NDArray[np.float32] = reached.states.float().cpu().numpy()
        return states
    raise ModelError(f"{type(model.base).__name__}: its layers do not run in order, so their outputs cannot be cached")


def batches_by_length(examples: Sequence[Example]) -> Iterator[list[int]]:
    """Yield batches of indices of equally long examples, so that no padding affects the activations."""
    by_length: dict[int, list[int]] = {}
    for number, example in enumerate(examples):
        by_length.setdefault(len(example.get("input_ids", ())), []).append(number)
    for length, numbers in sorted(by_length.items()):
        size = max(1, _BATCH_TOKENS // (length or 64))
        for start in range(0, len(numbers), size):
            yield numbers[start : start + size]


def check_cached_forward(model: AdaptedModel, collator: Collator, example: Example) -> None:
    """Raise ModelError if cached activations change the logits. The cache hooks must already be installed."""
    batch = {key: value.to(model.device) for key, value in collator([example]).items() if key != "labels"}
    states = torch.from_numpy(_frozen_states(model, batch)).to(model.device)
    try:
        with evaluation_mode(model.live):
            uncached, kept = (model.live(**batch, **more).logits.float() for more in ({}, {STATES: states}))
        off = float((uncached - kept).abs().max() / uncached.abs().max())
    except (TypeError, ValueError, RuntimeError) as error:
        raise ModelError(f"{type(model.base).__name__}: its frozen layers cannot be cached: {error}") from None
    if not off <= _MAY_DIFFER:
        raise ModelError(
            f"{type(model.base).__name__}: cached activations change its output (by {off:.1g}), because its layers "
            "need more than the previous layer's output; run the full model"
        )


class CachedActivationCollator:
    """A wrapper around a task's collator that adds cached activations to each batch and makes the model use them."""

    def __init__(
        self, model: AdaptedModel, collator: Collator, kept: CachedActivations, *, skip_padding: bool = False
    ) -> None:
        self.tokenizer = getattr(collator, "tokenizer", None)
        self._collator = collator
        self._kept = kept
        _CacheHooks(model, skip_padding=skip_padding)

    def __call__(self, examples: list[Any]) -> dict[str, Any]:
        """Return the task's batch with the cached activations added, unless its examples are not the site's records."""
        batch = self._collator([{key: one[key] for key in one if key != RECORD} for one in examples])
        if RECORD not in examples[0]:
            return batch
        states = [self._kept[one[RECORD]] for one in examples]
        mask = batch.get("attention_mask")
        if mask is None:
            return batch | {STATES: torch.from_numpy(np.stack(states))}
        padded = torch.zeros(*mask.shape, states[0].shape[1])
        padded[mask.bool()] = torch.from_numpy(np.concatenate(states))
        return batch | {STATES: padded}


class _CacheHooks:
    """Hooks that make the embeddings and frozen layers return a batch's cached activations, if it has any."""

    def __init__(self, model: AdaptedModel, *, skip_padding: bool) -> None:
        self._states: torch.Tensor | None = None
        self._dtype = computing_dtype(model.live)
        embeddings = getattr(model.base.base_model, "embeddings", None)  # for images, these cost half a layer
        for module in (*layers_of(model).frozen, *([embeddings] if embeddings is not None else [])):
            module.forward = self._cached_forward(module.forward)
        self._needed = NeededTokens(model.base, layers_of(model).above, in_adapters=skip_padding)
        # LoRA dropout still follows the plan. Its modules are recreated in every round.
        self._frozen = [module for name, module in model.base.named_modules() if "lora_" not in name]
        model.live.register_forward_pre_hook(self._before_forward, with_kwargs=True)
        model.live.register_forward_hook(self._after_forward, always_call=True)

    def _cached_forward(self, original: Any) -> Any:
        def forward(*given: Any, **named: Any) -> Any:
            return original(*given, **named) if self._states is None else self._states

        return forward

    def _before_forward(self, _: nn.Module, given: Any, named: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        self._states = named.pop(STATES, None)
        if self._states is not None:
            self._states = self._states.to(self._dtype)
            self._needed.begin(self._states, named.get("attention_mask"))
            for module in self._frozen:
                module.training = False
        return given, named

    def _after_forward(self, *_: Any) -> None:
        self._states = None
        self._needed.end()


class _StopForward(Exception):  # not an error: it ends the forward pass early
    def __init__(self, states: torch.Tensor) -> None:
        super().__init__()
        self.states = states


def _place(name: str, layers: str) -> int:
    """Return the index of the layer that contains a module."""
    return int(name.removeprefix(f"{layers}.").partition(".")[0])
