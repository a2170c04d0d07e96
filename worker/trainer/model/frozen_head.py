"""Training below a closed-form head, which stays frozen."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from raflora.common.lora.head_statistics import OutputLayer
from raflora.worker.trainer.model.adapter import LiveAdapter

# The names under which layers and configurations hold a rate of dropout, stochastic depth, LayerDrop or router noise.
_RATE = re.compile(r"^p$|drop|jitter")


def output_module(model: LiveAdapter, layer: OutputLayer) -> nn.Module:
    """Return the adapter's copy of the head's output layer."""
    head = next(name for name in model.heads if f"{layer.name}.".startswith(f"{name}."))
    return model.heads[head].get_submodule(layer.name.removeprefix(head).removeprefix("."))


@contextmanager
def head_frozen(model: LiveAdapter) -> Iterator[None]:
    """Within the context, freeze the `modules_to_save` and switch off all of the base model's dropout.

    The head was computed from features without dropout. It gives large weights to directions in which they hardly vary,
    so dropout's noise would drown the signal. LoRA dropout still follows the plan.
    """
    heads = [parameter for head in model.heads.values() for parameter in head.parameters() if parameter.requires_grad]
    for parameter in heads:
        parameter.requires_grad_(False)
    try:
        with dropout_off(model):
            yield
    finally:
        for parameter in heads:
            parameter.requires_grad_(True)


@contextmanager
def dropout_off(model: LiveAdapter) -> Iterator[None]:
    """Within the context, the base model has no dropout even in training mode."""
    layers = [layer for name, layer in model.live.named_modules() if "lora_" not in name]
    # Many models pass a number to `functional.dropout`, from the layer or from its configuration.
    holders = {id(each): each for layer in layers for each in (layer, vars(layer).get("config", layer))}
    rates = [
        (holder, name, rate)
        for holder in holders.values()
        for name, rate in getattr(holder, "__dict__", {}).items()
        if isinstance(rate, float) and 0 < rate < 1 and _RATE.search(name)
    ]
    for holder, name, _ in rates:
        setattr(holder, name, 0.0)
    try:
        yield
    finally:
        for holder, name, rate in rates:
            setattr(holder, name, rate)
