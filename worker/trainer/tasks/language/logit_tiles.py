"""Losses over the logits that precede a target token, computed for a few tokens at a time.

The model's own forward pass turns each tile of hidden states into logits, so any scaling or soft cap after the head
applies. Unlike with trl's fused head, a loss can read a token's whole row of logits.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.tasks.task import IGNORE_INDEX

LOGIT_BYTES = 4  # losses are computed in float32
# The most logits at once. A loss and its gradient take a few times as much.
MAX_LOGITS_BYTES = 256 << 20
# A GPU reads the whole head for each tile, so a large batch gets as many logits at once as with trl's fused head.
GPU_TILE_BYTES = 16 << 20
_GPU_TILE_BYTES_PER_TOKEN = 16 << 10
_MAX_GPU_TILE_BYTES = 64 << 20
CPU_TILE_TOKENS = 128  # more are no faster

type Inputs = Mapping[str, torch.Tensor]  # a batch with its `labels`
type TileLoss = Callable[[torch.Tensor, slice], torch.Tensor]  # of logits [tokens, vocabulary] and their targets


def summed_loss(live: Any, inputs: Inputs) -> torch.Tensor:
    """Return the sum of the targets' cross-entropies."""
    targets = _targets_of(inputs)
    return summed_over_targets(
        live, inputs, lambda logits, rows: functional.cross_entropy(logits, targets[rows], reduction="sum")
    )


@torch.no_grad()
def scores_of_targets(live: Any, inputs: Inputs) -> tuple[torch.Tensor, torch.Tensor]:
    """Return each target's loss, and whether it is the most likely token, in the order of the batch."""
    targets = _targets_of(inputs)
    losses: list[torch.Tensor] = []
    hits: list[torch.Tensor] = []

    def score(logits: torch.Tensor, rows: slice) -> torch.Tensor:
        losses.append(functional.cross_entropy(logits, targets[rows], reduction="none"))
        hits.append(logits.argmax(dim=-1).eq(targets[rows]))
        return losses[-1].sum()

    summed_over_targets(live, inputs, score)
    return torch.cat(losses), torch.cat(hits)


def summed_over_targets(live: Any, inputs: Inputs, loss_of: TileLoss) -> torch.Tensor:
    """Return the sum of `loss_of` over the tiles of the logits that precede a target token."""
    base = live.get_base_model()
    head = base.get_output_embeddings()
    tokens = inputs["input_ids"]
    forward = partial(live, **{name: inputs[name] for name in inputs if name != "labels"}, use_cache=False)
    height = _tile_height(LOGIT_BYTES * base.config.get_text_config().vocab_size, tokens)
    with head_on_targets(base, inputs["labels"]) as targets:
        if is_sharded(base) or targets.shape[1] - 1 <= height:
            return loss_of(forward().logits[0, :-1].float(), slice(None))
        states, outputs = _states_before_head(base, forward)

    def of_tile(rows: slice, tile: torch.Tensor) -> torch.Tensor:
        with (
            override_attributes(base.base_model, {"forward": lambda *_, **__: outputs}),  # they ran already
            head.register_forward_pre_hook(lambda *_: (tile[None],)),
        ):
            return loss_of(base(input_ids=tokens[:1, :1], use_cache=False).logits.squeeze(0).float(), rows)

    # In float16, a gradient needs the loss's scale, which only the backward pass has.
    recomputes = head.weight.dtype == torch.float16 or any(each.requires_grad for each in head.parameters())
    without_logits: Any = partial(checkpoint, use_reentrant=False) if recomputes else _with_early_gradient
    tiles = [slice(start, start + height) for start in range(0, len(states), height)]
    return torch.stack([without_logits(partial(of_tile, rows), states[rows]) for rows in tiles]).sum()


def is_sharded(base: Any) -> bool:
    """Return whether FSDP or ZeRO-3 gathers the head, which they do only once in a pass."""
    return isinstance(base, FSDPModule) or hasattr(base.get_output_embeddings().weight, "ds_numel")


@contextmanager
def head_on_targets(base: Any, labels: torch.Tensor) -> Iterator[torch.Tensor]:
    """Temporarily feed the head a single row of only the states that precede a target token, and yield its labels.

    A causal loss compares each position with the next label. The labels therefore start with an ignored label, and the
    states end with an unused state.
    """
    comes_next = functional.pad(labels[:, 1:], (0, 1), value=IGNORE_INDEX).ne(IGNORE_INDEX)

    def keep_targets(_head: Any, given: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        states, *rest = given
        return torch.cat((states[comes_next], states[-1:, -1]))[None], *rest

    with base.get_output_embeddings().register_forward_pre_hook(keep_targets):
        yield functional.pad(labels[:, 1:][comes_next[:, :-1]], (1, 0), value=IGNORE_INDEX)[None]


def _targets_of(inputs: Inputs) -> torch.Tensor:
    labels = inputs["labels"][:, 1:]
    return labels[labels != IGNORE_INDEX]


def _tile_height(row_bytes: int, tokens: torch.Tensor) -> int:
    if tokens.is_cpu:
        return max(1, min(CPU_TILE_TOKENS, MAX_LOGITS_BYTES // row_bytes))
    tile_bytes = min(_MAX_GPU_TILE_BYTES, max(GPU_TILE_BYTES, _GPU_TILE_BYTES_PER_TOKEN * tokens.numel()))
    return max(1, tile_bytes // row_bytes)


def _states_before_head(base: Any, forward: Callable[[], Any]) -> tuple[torch.Tensor, Any]:
    """Within `head_on_targets`, return the head's input for the targets, and the outputs of the layers below it."""
    states: list[torch.Tensor] = []
    outputs: list[Any] = []

    def keep(_head: Any, given: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        states.append(given[0][0, :-1])
        return (given[0][:, -1:],)

    with (
        base.base_model.register_forward_hook(lambda _, __, found: outputs.append(found)),
        base.get_output_embeddings().register_forward_pre_hook(keep),
    ):
        forward()
    return states[0], outputs[0] if outputs else None  # OPT, for one, calls a module inside its `base_model`


def _with_early_gradient(loss_of: Callable[[torch.Tensor], torch.Tensor], states: torch.Tensor) -> torch.Tensor:
    """Return the states' loss. It is differentiated at once, so that its logits are neither kept nor recomputed."""
    if not states.requires_grad:
        return loss_of(states)
    leaf = states.detach().requires_grad_()
    loss = loss_of(leaf)
    (gradient,) = torch.autograd.grad(loss, leaf)
    return loss.detach() + ((states - states.detach()) * gradient).sum()  # adds zero, which has that gradient
