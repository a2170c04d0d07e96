"""Temporary modes of a model, and the precision in which a model computes."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn


@contextmanager
def evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Put the model in evaluation mode without gradients within the context, then restore every layer's mode."""
    modes = [(module, module.training) for module in model.modules()]
    device = computing_device(model)
    dtype = computing_dtype(model)
    model.eval()
    try:
        # Not inference_mode: tensors that the model caches here (a position table) could not be used in training.
        # Autocast as in training, so that a float32 head accepts the output of a bfloat16 base model.
        with torch.no_grad(), torch.autocast(device.type, dtype, enabled=dtype != torch.float32):
            yield
    finally:
        for module, was_training in modes:
            module.training = was_training


@contextmanager
def adapters_off(model: nn.Module, *, with_saved: bool = False) -> Iterator[None]:
    """Switch the LoRA layers off within the context. `with_saved` also restores the fully trained modules.

    PEFT's own switch would also replace the head with the base model's and change which parameters are trainable.
    """
    kinds = {"lora_A", "modules_to_save"} if with_saved else {"lora_A"}
    adapted: list[Any] = [module for module in model.modules() if not kinds.isdisjoint(module._modules)]
    for each in adapted:
        each._disable_adapters = True
    try:
        yield
    finally:
        for each in adapted:
            each._disable_adapters = False


def computing_device(model: nn.Module) -> torch.device:
    """Return the device on which the model computes. Frozen or trainable weights may be offloaded to the CPU."""
    return next((p.device for p in model.parameters() if p.device.type != "cpu"), torch.device("cpu"))


def computing_dtype(model: nn.Module) -> torch.dtype:
    """Return the dtype of the frozen floating-point weights, if any, else of the trainable ones.

    Quantized weights are integers, so the unquantized weights next to them determine the result.
    """
    return min((p for p in model.parameters() if p.is_floating_point()), key=lambda p: p.requires_grad).dtype


def is_quantized(base: Any) -> bool:
    """Return whether the weights are quantized, by the site or in the checkpoint. Only offloading moves them."""
    return bool(getattr(base, "is_quantized", False))
