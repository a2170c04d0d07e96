"""Whether the model in memory is the one in its files, by whose digest the federation knows it.

A few adapted layers are compared: an adapter that was merged into the weights, or a training of all of them, is in
those at least.
"""

import logging
from collections.abc import Iterator
from pathlib import Path

import torch
from safetensors import safe_open

from raflora.worker.trainer.model.adapter import LiveAdapter, lora_layers

log = logging.getLogger(__name__)


def tell_if_changed(model: LiveAdapter, folder: Path) -> None:
    """Warns if it is not: the result would be loaded onto another base model than it was trained on."""
    layers = lora_layers(model.live)
    for name in sorted({min(layers), max(layers)}):
        weight = layers[name].get_base_layer().weight.detach()
        in_files = list(_stored(folder, f"{name}.weight"))
        if not weight.is_floating_point() or len(in_files) != 1 or in_files[0].shape != weight.shape:
            continue  # quantised, or under another name or form in the files: nobody can tell
        if not any(torch.equal(form, weight.cpu()) for form in _forms(in_files[0], weight.dtype)):
            log.warning(
                "join: %s is not what %s has, for which the federation takes this model; were its weights trained, or "
                "an adapter merged into them? Then save it, and load it from there at every site",
                name,
                folder,
            )
            return


def _stored(folder: Path, name: str) -> Iterator[torch.Tensor]:
    """The tensor of that name; a file may leave out what stands before the first dots, or have more there."""
    for path in sorted(folder.glob("*.safetensors")):
        with safe_open(path, "pt") as file:
            for key in file.keys():  # noqa: SIM118 - it is no mapping
                if f".{key}".endswith(f".{name}") or f".{name}".endswith(f".{key}"):
                    yield file.get_tensor(key)


def _forms(stored: torch.Tensor, dtype: torch.dtype) -> Iterator[torch.Tensor]:
    """As it may lie in memory: it may have been loaded in a smaller precision than it has now."""
    for via in (stored.dtype, torch.bfloat16, torch.float16):
        yield stored.to(via).to(dtype)
