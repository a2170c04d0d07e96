"""Muon's momentum between two rounds of recipe 5. It never leaves the site.

Each aggregation rotates and reorders the adapter's directions. The momentum is therefore kept with a short projection
of its round's directions, from which the next round estimates that rotation by least squares.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import structlog
import torch
from safetensors.torch import load, save
from torch.nn import functional

from raflora.common.errors import RafloraError
from raflora.common.recipe.adapter_steps import Role
from raflora.common.recipe.versions import Recipe
from raflora.common.system.durable import durable_file
from raflora.worker.trainer_protocol import MomentumFiles

_DIGEST_BYTES = 32

log = structlog.get_logger()


@dataclass
class KeptMomentum:
    """What a training starts from and what it leaves, each as a safetensors file. Empty: no momentum."""

    earlier: bytes = b""
    latest: bytes = b""


@dataclass(frozen=True)
class LayerMomentum:
    """The optimizer's tensors for one layer, and the `projected` directions from which the round started."""

    velocities: Mapping[Role, torch.Tensor]
    inputs: torch.Tensor
    outputs: torch.Tensor


def projected(directions: torch.Tensor, recipe: Recipe) -> torch.Tensor:
    """Shorten these rows by adding up equally spaced columns."""
    rows, width = directions.shape
    kept = min(width, int(recipe.momentum_projection) * rows)
    padded = functional.pad(directions.detach().float(), (0, -width % kept))
    return padded.reshape(rows, -1, kept).sum(dim=1).to("cpu", torch.bfloat16)


def encode_momentum(layers: Sequence[LayerMomentum]) -> bytes:
    """Return the file for the next round."""
    return save({name: each.to("cpu", torch.bfloat16).contiguous() for name, each in _by_name(layers).items()})


def restore_momentum(layers: Sequence[LayerMomentum], content: bytes, recipe: Recipe) -> None:
    """Fill the velocities from an earlier round's file, unless it has other shapes or is not finite."""
    saved = load(content)
    usable = {name: each.shape for name, each in saved.items() if each.sum().isfinite()}
    if usable != {name: each.shape for name, each in _by_name(layers).items()}:
        log.warning("the last round's momentum does not fit, so this round starts without it")
        return
    for number, layer in enumerate(layers):
        of_inputs = _rotation(layer.inputs, saved[f"{number}/inputs"], recipe)
        for role, velocity in layer.velocities.items():
            earlier = saved[f"{number}/{role.name}"].to(velocity)
            if role is Role.CORE:
                earlier = _rotation(layer.outputs, saved[f"{number}/outputs"], recipe).to(velocity) @ earlier
            rank = len(velocity) if role is Role.LORA_A else velocity.shape[1]
            rotation = of_inputs[:rank, :rank].to(velocity)  # what has left the slice is dropped
            velocity.copy_(rotation @ earlier if role is Role.LORA_A else earlier @ rotation.T)


@contextmanager
def momentum_in(files: MomentumFiles | None, *, writes: bool = True) -> Iterator[KeptMomentum | None]:
    """Yield the momentum on disk, and store the new one if the training ends. A full disk does not end the task."""
    if files is None:
        yield None
        return
    kept = KeptMomentum(_verified(Path(files.earlier).read_bytes()) if files.earlier else b"")
    yield kept
    try:
        if writes and kept.latest:
            with durable_file(Path(files.latest), mode=0o600) as file:
                file.writelines([sha256(kept.latest).digest(), kept.latest])
    except (OSError, RafloraError) as error:
        log.warning("the next round will start without momentum", why=str(error))


def _verified(stored: bytes) -> bytes:
    """Return what follows the digest, if that matches. One wrong exponent could stop a layer or make it diverge."""
    content = stored[_DIGEST_BYTES:]
    if stored.startswith(sha256(content).digest()):
        return content
    log.warning("the last round's momentum is damaged, so this round starts without it")
    return b""


def _by_name(layers: Sequence[LayerMomentum]) -> dict[str, torch.Tensor]:
    found: dict[str, torch.Tensor] = {}
    for number, layer in enumerate(layers):
        found |= {f"{number}/{role.name}": velocity for role, velocity in layer.velocities.items()}
        found |= {f"{number}/inputs": layer.inputs, f"{number}/outputs": layer.outputs}
    return found


def _rotation(now: torch.Tensor, earlier: torch.Tensor, recipe: Recipe) -> torch.Tensor:
    """Return the matrix that best maps the earlier directions to the current ones."""
    earlier = earlier.float()
    gram = earlier @ earlier.T
    gram.diagonal().add_(recipe.momentum_ridge)
    solution: torch.Tensor = torch.linalg.solve(gram, earlier @ now.float().T)
    return solution.T
