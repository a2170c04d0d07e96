"""Token layers: the adapted layers whose input depends on the token alone, or on the token and its position.

A sum over such inputs is linear in the token counts, so anyone who has the base model can solve it for the tokens.
A site therefore collects no statistics of their inputs, and in a new federation does not train them.

The base model itself shows which layers these are. It reads two fixed texts that share only their last token, and a
token layer gets the same input for that token both times. No record and no global random number is involved.
"""

from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import structlog
import torch
from torch import nn

from raflora.common.tasks import Input, TaskSpec
from raflora.worker.trainer.model.precision import sample_input
from raflora.worker.trainer.modes import adapters_off, evaluation_mode
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.tasks.task import num_embeddings

_NUM_TOKENS = 4  # in each text; the fewer, the more the last token's context weighs
_MAX_TOKEN = 8192  # the end of a vocabulary holds untrained tokens, which are all alike
_MIN_CHANGE = 0.02  # of an input's norm. With 8-bit weights, the other tokens affect the rounding.
_LOUDER = 8.0  # the second noise; attention would average two of the same level to the same vector

log = structlog.get_logger()


def find_token_layers(live: Any, layers: Mapping[str, nn.Module], task: TaskSpec, device: torch.device) -> set[str]:
    """Return the names of the token layers. A layer that the texts say nothing about counts as one.

    All processes of a sharded model must call this together.
    """
    if task.input in (Input.IMAGE, Input.FEATURES):
        return set()
    base = live.get_base_model()
    first, second = (_last_inputs(live, layers, device, is_second=is_second) for is_second in (False, True))
    found = {name for name in layers if not _reads_context(first[name], second[name])}
    if task.is_vision_language:  # no text passes through the vision tower and the projector
        decoder = set(base.get_decoder().modules())
        found = {name for name in found if first[name] or layers[name] in decoder}
    return found


def _last_inputs(
    live: Any, layers: Mapping[str, nn.Module], device: torch.device, *, is_second: bool
) -> dict[str, list[torch.Tensor | None]]:
    """Return each layer's input for the last token, once per call. None: the call had only some of the tokens."""
    found: dict[str, list[torch.Tensor | None]] = {name: [] for name in layers}

    def keep(name: str, _: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        rows = inputs[0].reshape(-1, inputs[0].shape[-1])
        found[name].append(rows[-1].to("cpu", torch.float32, copy=True) if len(rows) >= _NUM_TOKENS else None)

    with ExitStack() as hooks, evaluation_mode(live), adapters_off(live):
        for name, layer in layers.items():
            hooks.enter_context(layer.register_forward_pre_hook(partial(keep, name)))
        try:
            live(**{key: value.to(device) for key, value in _batch(live.get_base_model(), is_second=is_second).items()})
        except (AttributeError, TypeError, ValueError, IndexError, RuntimeError) as error:
            if is_out_of_memory(error):
                raise
            if is_second and (unknown := sum(not calls for calls in found.values())):
                why = str(error).partition("\n")[0]
                log.warning("some layers could not be tried, and count as token layers", layers=unknown, why=why)
    return found


def _batch(base: Any, *, is_second: bool) -> dict[str, torch.Tensor]:
    """Return one of the two texts for every stack that reads tokens, with different noise for one that hears audio."""
    settings = base.config.to_dict() | base.config.get_text_config().to_dict()
    # A padding token can shift the positions, and an image token stands for an image.
    special = [value for key, value in settings.items() if key.endswith(("_token_id", "_token_index"))]
    ordinary = [token for token in range(min(num_embeddings(base), _MAX_TOKEN)) if token not in special]
    picked = [ordinary[len(ordinary) * place // (2 * _NUM_TOKENS)] for place in range(1, 2 * _NUM_TOKENS)]
    text = torch.tensor([[*picked[is_second:-1:2], picked[-1]]])
    noise = {key: each + _LOUDER * is_second for key, each in sample_input(base).items() if each.is_floating_point()}
    return (noise or {"input_ids": text}) | ({"decoder_input_ids": text} if base.config.is_encoder_decoder else {})


def _reads_context(first: list[torch.Tensor | None], second: list[torch.Tensor | None]) -> bool:
    """Return whether the input has changed in every call. Blocks may share a layer, and an expert may get no token."""
    return len(first) == len(second) > 0 and all(
        one is not None and other is not None and (one - other).norm() > _MIN_CHANGE * one.norm()
        for one, other in zip(first, second, strict=True)
    )
