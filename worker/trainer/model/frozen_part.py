"""The frozen layers below the first one that learns: run once for each record, recalled in every step.

The model's own forward goes on from what was kept, so loss and gradients are those of the whole model. What is frozen
computes as in evaluation, without dropout: noise above alone would make another network of it. Nothing here trains.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.needed_tokens import NeededTokens
from raflora.worker.trainer.modes import asked, computing_dtype
from raflora.worker.trainer.tasks.data import Example
from raflora.worker.trainer.tasks.task import Collator, ModelError

RECORD = "kept_record"  # an example's number among the kept ones
STATES = "kept_states"  # of a batch: [examples, tokens, hidden], what its first layer that learns is given
_MAY_DIFFER = 1e-2  # of the largest logit: rounding, in whatever precision; a wrong mask or place is far more
_BATCH_TOKENS = 2048  # of one pass through the frozen layers; larger ones are no faster on a CPU


class Kept(Protocol):
    """What the frozen layers made of every record, wherever it lies."""

    def __getitem__(self, number: int, /) -> NDArray[np.float32]:
        """One record's: [tokens, hidden]."""
        ...


@dataclass(frozen=True)
class Layers:
    """A model's layers, divided."""

    frozen: Sequence[nn.Module]
    above: Sequence[nn.Module]

    @property
    def first(self) -> nn.Module:
        """That learns."""
        return self.above[0]


def list_of_layers(base: nn.Module, names: Sequence[str]) -> str:
    """The outermost list of layers that holds most modules of these names. Raises ModelError if there is none."""
    held = {
        name: sum(each.startswith(f"{name}.") for each in names)
        for name, module in base.named_modules()
        if isinstance(module, nn.ModuleList)
    }
    most = max(held, key=lambda name: held[name], default="")
    if not held.get(most):
        raise ModelError(
            f"{type(base).__name__}: {', '.join(names[:3])} stand in no list of layers, so nothing below can be kept"
        )
    return most


def top_layers(base: nn.Module, names: Sequence[str], count: int) -> tuple[str, ...]:
    """Those of the names that stand in the model's last `count` layers. Raises ModelError if there are none."""
    layers = list_of_layers(base, names)
    num_layers = len(base.get_submodule(layers))  # type: ignore[arg-type] # a ModuleList
    inside = [name for name in names if name.startswith(f"{layers}.")]
    chosen = tuple(name for name in inside if _place(name, layers) >= num_layers - count)
    if count > num_layers or not chosen:
        raise ModelError(f"{type(base).__name__}: has {num_layers} layers; {count} of them cannot be trained")
    return chosen


def layers_of(model: AdaptedModel) -> Layers:
    """What need not be computed twice. Raises ModelError if something below the first adapted layer is trained."""
    base = model.base
    adapted = [module.name for module in model.spec.modules]
    name = list_of_layers(base, adapted)
    layers = list(base.get_submodule(name))
    first = min(_place(each, name) for each in adapted if each.startswith(f"{name}."))
    for key, parameter in base.named_parameters():  # in the model's order
        if key.startswith(f"{name}.{first}."):
            break
        if parameter.requires_grad:
            raise ModelError(f"{key} is trained below the first layer with LoRA, so what it gives cannot be kept")
    return Layers(layers[:first], layers[first:])


def run_frozen(model: AdaptedModel, inputs: Mapping[str, Any]) -> NDArray[np.float32]:
    """What a batch's first layer that learns is given: [examples, tokens, hidden]."""

    def stop(_: nn.Module, given: tuple[Any, ...]) -> None:
        raise _Reached(given[0])

    handle = layers_of(model).first.register_forward_pre_hook(stop)
    on_device = {key: value.to(model.device) for key, value in inputs.items() if key != "labels"}
    try:
        with asked(model.live):
            model.live(**on_device)
    except _Reached as reached:
        states: NDArray[np.float32] = reached.states.float().cpu().numpy()
        return states
    finally:
        handle.remove()
    raise ModelError(f"{type(model.base).__name__}: its layers are not run in their order, so none can be kept")


def equally_long(examples: Sequence[Example]) -> Iterator[list[int]]:
    """The examples' numbers in batches without padding, so that nothing leaks in."""
    by_length: dict[int, list[int]] = {}
    for number, example in enumerate(examples):
        by_length.setdefault(len(example.get("input_ids", ())), []).append(number)
    for length, numbers in sorted(by_length.items()):
        size = max(1, _BATCH_TOKENS // (length or 64))
        for start in range(0, len(numbers), size):
            yield numbers[start : start + size]


def check_recall(model: AdaptedModel, collator: Collator, example: Example) -> None:
    """Raises ModelError if the model does not come to the same from what is kept; it must be made to recall before."""
    batch = {key: value.to(model.device) for key, value in collator([example]).items() if key != "labels"}
    states = torch.from_numpy(run_frozen(model, batch)).to(model.device)
    try:
        with asked(model.live):
            whole, kept = (model.live(**batch, **more).logits.float() for more in ({}, {STATES: states}))
        off = float((whole - kept).abs().max() / whole.abs().max())
    except (TypeError, ValueError, RuntimeError) as error:
        raise ModelError(f"{type(model.base).__name__}: its frozen layers cannot be kept: {error}") from None
    if not off <= _MAY_DIFFER:
        raise ModelError(
            f"{type(model.base).__name__}: on what was kept it computes something else ({off:.1g} off), for its layers "
            "need more than what the one before gives; run it whole"
        )


class Recalling:
    """A task's collator, whose batches bring what was kept of their records; the model is made to go on from it."""

    def __init__(self, model: AdaptedModel, collator: Collator, kept: Kept) -> None:
        self.tokenizer = getattr(collator, "tokenizer", None)  # that trl asks for
        self._collator = collator
        self._kept = kept
        _Recall(model)

    def __call__(self, examples: list[Any]) -> dict[str, Any]:
        """The task's own batch, and the states."""
        batch = self._collator([{key: one[key] for key in one if key != RECORD} for one in examples])
        states = [self._kept[one[RECORD]] for one in examples]
        mask = batch.get("attention_mask")
        if mask is None:
            return batch | {STATES: torch.from_numpy(np.stack(states))}
        padded = torch.zeros(*mask.shape, states[0].shape[1])
        padded[mask.bool()] = torch.from_numpy(np.concatenate(states))
        return batch | {STATES: padded}


class _Recall:
    """Embeddings and frozen layers give a batch's states, if it brings any, and compute as ever if it does not."""

    def __init__(self, model: AdaptedModel) -> None:
        self._states: torch.Tensor | None = None
        self._dtype = computing_dtype(model.live)
        embeddings = getattr(model.base.base_model, "embeddings", None)  # of pictures they are worth half a layer
        for module in (*layers_of(model).frozen, *([embeddings] if embeddings is not None else [])):
            module.forward = self._instead_of(module.forward)
        self._needed = NeededTokens(model.base, layers_of(model).above)
        # LoRA's own dropout stays what the plan says; it is made anew for every round.
        self._frozen = [module for name, module in model.base.named_modules() if "lora_" not in name]
        model.live.register_forward_pre_hook(self._take, with_kwargs=True)
        model.live.register_forward_hook(self._let_go, always_call=True)

    def _instead_of(self, own: Any) -> Any:
        def forward(*given: Any, **named: Any) -> Any:
            return own(*given, **named) if self._states is None else self._states

        return forward

    def _take(self, _: nn.Module, given: Any, named: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        self._states = named.pop(STATES, None)
        if self._states is not None:
            self._states = self._states.to(self._dtype)
            self._needed.begin(self._states, named.get("attention_mask"))
            for module in self._frozen:
                module.training = False
        return given, named

    def _let_go(self, *_: Any) -> None:
        self._states = None
        self._needed.end()


class _Reached(Exception):  # no error: the way out of a model that need not go on
    def __init__(self, states: torch.Tensor) -> None:
        super().__init__()
        self.states = states


def _place(name: str, layers: str) -> int:
    """In which of the layers a module stands."""
    return int(name.removeprefix(f"{layers}.").partition(".")[0])
