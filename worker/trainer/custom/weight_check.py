"""A check that the model in memory matches its weight files, whose digest identifies it in the federation.

Only a few adapted layers are compared: merging an adapter or full fine-tuning would change at least those.
"""

import logging
from collections.abc import Iterator
from pathlib import Path

import torch
from safetensors import safe_open

from raflora.worker.trainer.model.adapter import LiveAdapter, lora_layers

log = logging.getLogger(__name__)


def warn_if_modified(model: LiveAdapter, folder: Path) -> None:
    """Warn if the weights differ from the files: the adapter would later be loaded onto a different base model."""
    layers = lora_layers(model.live)
    for name in sorted({min(layers), max(layers)}):
        weight = layers[name].get_base_layer().weight.detach()
        in_files = list(_stored(folder, f"{name}.weight"))
        if not weight.is_floating_point() or len(in_files) != 1 or in_files[0].shape != weight.shape:
            continue  # quantized, or stored under another name or shape, so it cannot be compared
        if not any(torch.equal(form, weight.cpu()) for form in _forms(in_files[0], weight.dtype)):
            log.warning(
                "join: %s differs from the weights in %s, which identify this model in the federation; if you trained "
                "it or merged an adapter into it, save the model and load that copy at every site",
                name,
                folder,
            )
            return


def _stored(folder: Path, name: str) -> Iterator[torch.Tensor]:
    """Yield the stored tensors with this name. A key in a file may have a shorter or longer dotted prefix."""
    for path in sorted(folder.glob("*.safetensors")):
        with safe_open(path, "pt") as file:
            for key in file.keys():  # noqa: SIM118 - not a mapping
                if f".{key}".endswith(f".{name}") or f".{name}".endswith(f".{key}"):
                    yield file.get_tensor(key)


def _forms(stored: torch.Tensor, dtype: torch.dtype) -> Iterator[torch.Tensor]:
    """Yield the values that the tensor may have in memory, where it may have passed through a lower precision."""
    for via in (stored.dtype, torch.bfloat16, torch.float16):
        yield stored.to(via).to(dtype)
