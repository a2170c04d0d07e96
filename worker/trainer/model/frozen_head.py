"""Training below a closed-form head, which stays frozen."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn

from raflora.common.lora.head_statistics import OutputLayer
from raflora.worker.trainer.model.adapter import LiveAdapter


def output_module(model: LiveAdapter, layer: OutputLayer) -> nn.Module:
    """Return the adapter's copy of the head's output layer."""
    head = next(name for name in model.heads if f"{layer.name}.".startswith(f"{name}."))
    return model.heads[head].get_submodule(layer.name.removeprefix(head).removeprefix("."))


@contextmanager
def head_frozen(model: LiveAdapter) -> Iterator[None]:
    """Within the context, freeze the `modules_to_save` and switch off the base model's dropout layers.

    The head was computed from features without dropout. It gives large weights to directions in which they hardly vary,
    so dropout's noise would drown the signal. LoRA dropout still follows the plan.
    """
    heads = [parameter for head in model.heads.values() for parameter in head.parameters() if parameter.requires_grad]
    layers = [layer for name, layer in model.live.named_modules() if "lora_" not in name]
    rates: list[tuple[Any, float]] = [(layer, layer.p) for layer in layers if isinstance(layer, nn.Dropout)]
    for parameter in heads:
        parameter.requires_grad_(False)
    for layer, _ in rates:
        layer.p = 0.0
    try:
        yield
    finally:
        for parameter in heads:
            parameter.requires_grad_(True)
        for layer, rate in rates:
            layer.p = rate
