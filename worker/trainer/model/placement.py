"""Moves a model to its GPU, except for the parts that are offloaded (worker/device/offloading.py)."""

from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel

from raflora.worker.device.offloading import OffloadedParts
from raflora.worker.trainer.model.host_factors import HostFactor
from raflora.worker.trainer.model.streamed_blocks import stream_blocks, streamed_layers
from raflora.worker.trainer.modes import computing_dtype


def place_offloaded(
    base: Any, adapted: Iterable[Any], device: torch.device, parts: OffloadedParts, hooks: ExitStack
) -> None:
    """Place a model, wherever its parts are now. `adapted` are its PEFT layers. Closing `hooks` allows a new place."""
    uses = Counter(parameter for _, parameter in base.named_parameters(remove_duplicate=False))
    on_host: set[nn.Module] = set()
    if parts.embedding and (embedding := _frozen_embedding(base)) is not None and uses[embedding.weight] == 1:
        hooks.enter_context(embedding.register_forward_pre_hook(lambda _, given: (given[0].cpu(), *given[1:])))
        # Before the hook that makes the output require a gradient, which would otherwise be copied back.
        hooks.enter_context(embedding.register_forward_hook(lambda _, __, rows: rows.to(device), prepend=True))
        on_host.add(embedding)
    if parts.factors:
        for factors in (each for layer in adapted for each in (layer.lora_A, layer.lora_B)):
            factors.update({name: HostFactor(factor) for name, factor in factors.items()})
            on_host.update(factors.values())
    blocks = {name: each for name, each in streamed_layers(base).items() if parts.blocks and uses[each.weight] == 1}
    on_host.update(blocks.values())
    for module in on_host:
        module._apply(lambda tensor: tensor.to("cpu"), recurse=False)  # type: ignore[no-untyped-call]
    stream_blocks(blocks, device, hooks)
    for module in base.modules():
        if module not in on_host:
            module._apply(lambda tensor: tensor.to(device), recurse=False)
    _mark_device(base, device)


def _frozen_embedding(base: Any) -> nn.Embedding | None:
    try:
        found = base.get_input_embeddings()
    except NotImplementedError:
        return None
    return found if isinstance(found, nn.Embedding) and not found.weight.requires_grad else None


def _mark_device(base: nn.Module, device: torch.device) -> None:
    """Give each model an empty first parameter on the GPU, from which transformers takes the device to generate on."""
    marker = nn.Parameter(torch.empty(0, device=device, dtype=computing_dtype(base)), requires_grad=False)
    for module in base.modules():
        if isinstance(module, PreTrainedModel):
            module._parameters = {"device_marker": marker, **module._parameters}
