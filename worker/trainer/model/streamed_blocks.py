"""Frozen blocks whose linear layers stay in main memory, and are copied to the GPU one block at a time.

A layer asks for its weight at each use, forward or backward, and the autograd graph never refers to the copy. No order
of calls can therefore compute with another block's weights. See docs/decisions/0052-offloading.md.

bitsandbytes' backward pass holds the tensor that its forward pass read. Freeing that weight would free nothing, and
reusing its buffer would silently give wrong gradients.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import nn


class _ResidentBlock:
    """The GPU's copy of the block that was used last. The backward pass finds the block that was just recomputed."""

    def __init__(self, blocks: Sequence[Sequence[nn.Linear]], device: torch.device) -> None:
        self._block_of = {layer: block for block in blocks for layer in block}
        self._device = device
        self._weights: dict[nn.Linear, torch.Tensor] = {}

    def weight_of(self, layer: nn.Linear) -> torch.Tensor:
        """Return the layer's weight on the GPU, as it is stored."""
        if layer not in self._weights:
            self._weights = {}  # first, so that two blocks are never held at once
            self._weights = {each: each.weight.data.to(self._device) for each in self._block_of[layer]}
        return self._weights[layer]


class _StreamedProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, *arguments: Any) -> Any:
        ctx.resident, ctx.layer, inputs = arguments
        weight = ctx.layer.weight
        on_host = weight.data
        weight.data = ctx.resident.weight_of(ctx.layer)
        try:
            outputs = type(ctx.layer).forward(ctx.layer, inputs)
        finally:
            weight.data = on_host
        return outputs.detach()  # a view could not be changed in place

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        (gradient,) = gradients
        matrix = ctx.resident.weight_of(ctx.layer)
        if state := getattr(ctx.layer.weight, "quant_state", None):
            from bitsandbytes.functional import dequantize_4bit  # noqa: PLC0415 - optional

            matrix = dequantize_4bit(matrix, state)
            gradient = gradient.to(ctx.layer.compute_dtype or gradient.dtype)
        return None, None, gradient @ matrix.to(gradient.dtype)


def streamed_layers(base: nn.Module) -> dict[str, nn.Linear]:
    """Return the frozen linear layers inside the model's blocks. Other subclasses may compute something else."""
    found: dict[str, Any] = dict(base.named_modules())
    return {
        name: layer
        for name, layer in found.items()
        if (type(layer) is nn.Linear or type(layer).__name__ == "Linear4bit")
        and _block_name(name)
        and not any(each.requires_grad for each in layer.parameters())
    }


def stream_blocks(layers: Mapping[str, nn.Linear], device: torch.device, hooks: ExitStack) -> None:
    """Make these layers compute on `device` until `hooks` closes. Only biases and quantization scales move there."""
    blocks = defaultdict(list)
    for name, layer in layers.items():
        blocks[_block_name(name)].append(layer)
    resident = _ResidentBlock(list(blocks.values()), device)
    for layer in layers.values():
        vars(layer)["forward"] = partial(_StreamedProduct.apply, resident, layer)
        hooks.callback(vars(layer).pop, "forward")
        if layer.bias is not None:
            layer.bias.data = layer.bias.data.to(device)
        if state := getattr(layer.weight, "quant_state", None):
            state.to(device)


def _block_name(name: str) -> str:
    """Return "model.layers.3" for "model.layers.3.mlp.up_proj", and "" for a layer outside any list."""
    parts = name.split(".")
    return next((".".join(parts[: place + 1]) for place, part in enumerate(parts) if part.isdigit()), "")
