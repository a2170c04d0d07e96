"""Losses that need a token's whole row of logits, computed for a few tokens at a time.

trl's fused head gives only the target's log-probability. Here the model's own forward pass turns each tile of hidden
states into logits, so any scaling or soft cap after the head applies.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule
from torch.utils.checkpoint import checkpoint

from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.tasks.language.language_trainer import LOGIT_BYTES, MAX_LOGITS_BYTES, head_on_targets

GPU_TILE_BYTES = 16 << 20  # of float32 logits; a loss and its gradient take a few times as much

TileLoss = Callable[[torch.Tensor, slice], torch.Tensor]  # of logits [tokens, vocabulary], and which targets these are


def summed_over_targets(live: Any, tokens: torch.Tensor, labels: torch.Tensor, loss_of: TileLoss) -> torch.Tensor:
    """Return the sum of `loss_of` over the tiles of the logits that precede a target token."""
    base = live.get_base_model()
    head = base.get_output_embeddings()
    tile_bytes = MAX_LOGITS_BYTES if tokens.is_cpu else GPU_TILE_BYTES
    height = max(1, tile_bytes // (LOGIT_BYTES * base.config.get_text_config().vocab_size))
    is_sharded = isinstance(base, FSDPModule) or hasattr(head.weight, "ds_numel")  # its head is gathered once a pass
    with head_on_targets(base, labels) as targets:
        if is_sharded or targets.shape[1] - 1 <= height:
            return loss_of(live(input_ids=tokens, use_cache=False).logits[0, :-1].float(), slice(None))
        states, outputs = _states_before_head(live, tokens)

    def of_tile(rows: slice, tile: torch.Tensor) -> torch.Tensor:
        with (
            override_attributes(base.base_model, {"forward": lambda *_, **__: outputs}),  # they ran already
            head.register_forward_pre_hook(lambda *_: (tile[None],)),
        ):
            return loss_of(base(input_ids=tokens[:1, :1], use_cache=False).logits[0].float(), rows)

    tiles = [slice(start, start + height) for start in range(0, len(states), height)]
    return torch.stack([checkpoint(partial(of_tile, rows), states[rows], use_reentrant=False) for rows in tiles]).sum()


def _states_before_head(live: Any, tokens: torch.Tensor) -> tuple[torch.Tensor, Any]:
    """Within `head_on_targets`, return the head's input for the targets, and the outputs of the layers below it."""
    base = live.get_base_model()
    states: list[torch.Tensor] = []
    outputs: list[Any] = []

    def keep(_head: Any, given: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        states.append(given[0][0, :-1])
        return (given[0][:, -1:],)

    with (
        base.base_model.register_forward_hook(lambda _, __, found: outputs.append(found)),
        base.get_output_embeddings().register_forward_pre_hook(keep),
    ):
        live(input_ids=tokens, use_cache=False)
    return states[0], outputs[0] if outputs else None  # OPT, for one, calls a module inside its `base_model`
