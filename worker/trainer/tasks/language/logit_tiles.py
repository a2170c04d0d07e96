"""Losses over the logits that precede a target token, computed for a few tokens at a time.

The tiles are computed in place of the head's own forward pass, which is when FSDP and ZeRO-3 have gathered its weights.
No tensor of all logits ever exists.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import atanh
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.distributed.fsdp import FSDPModule
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from raflora.worker.device.footprint import tile_tokens
from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.modes import computing_device, evaluation_mode
from raflora.worker.trainer.tasks.task import IGNORE_INDEX, ModelError

_HUGE_LOGIT = 16384.0  # far above any soft cap, and within the range of float16

type Inputs = Mapping[str, Any]
type TileLoss = Callable[[torch.Tensor, slice], torch.Tensor]  # for each of these rows of logits [tokens, vocabulary]


@dataclass(frozen=True)
class LogitScaling:
    """What a model does to the output of its head: cap * tanh(factor * logit / cap), or without a cap, a product."""

    factor: float
    cap: float | None

    def __call__(self, logits: torch.Tensor) -> torch.Tensor:
        """Return the model's logits in float32."""
        if self.cap is not None:
            return self.cap * torch.tanh(logits.float() * (self.factor / self.cap))
        return logits.float() if self.factor == 1 else logits.float() * self.factor


_SCALINGS: WeakKeyDictionary[Any, LogitScaling] = WeakKeyDictionary()


def losses_at(live: Any, inputs: Inputs, places: torch.Tensor, loss_of: TileLoss) -> torch.Tensor:
    """Return `loss_of` for the logits at these places of the flattened batch. `live` is a model or its PEFT wrapper."""
    base = live.get_base_model() if hasattr(live, "get_base_model") else live
    head = base.get_output_embeddings()
    project = head.forward
    scaling = logit_scaling(base)
    vocabulary = base.config.get_text_config().vocab_size
    tokens = inputs["input_ids"]
    height = tile_tokens(vocabulary, tokens.numel(), is_cpu=tokens.is_cpu)
    # In float16, a gradient needs the loss's scale, which only the backward pass has.
    recomputes = head.weight.dtype == torch.float16 or any(each.requires_grad for each in head.parameters())
    # A sharded model gathers its weights again when the gradient of an output arrives.
    is_sharded = isinstance(base, FSDPModule) or hasattr(head.weight, "ds_numel")
    found: list[torch.Tensor] = []

    def of_tile(rows: slice, states: torch.Tensor) -> torch.Tensor:
        return loss_of(scaling(project(states)), rows)

    def in_tiles(states: torch.Tensor) -> torch.Tensor:
        chosen = states.flatten(0, -2).index_select(0, places)
        tiles = [partial(of_tile, slice(start, start + height)) for start in range(0, max(1, len(chosen)), height)]
        found.append(_without_logits(tiles, chosen, height, recomputes=recomputes))
        unused = states.new_zeros(1, 1, vocabulary)
        return unused + 0 * found[0].sum() if is_sharded else unused

    with override_attributes(head, {"forward": in_tiles}):
        unused = live(**inputs, use_cache=False).logits
    if not found:
        raise ModelError(f"{type(base).__name__}: its forward pass does not call its head; choose another base model")
    return found[0] + 0 * unused.sum() if is_sharded else found[0]


@torch.no_grad()
def scores_of_targets(live: Any, inputs: Inputs) -> tuple[torch.Tensor, torch.Tensor]:
    """Return each target's loss, and whether it is the most likely token, in the order of a batch with `labels`."""
    given, places, targets = _without_labels(inputs)

    def score(logits: torch.Tensor, rows: slice) -> torch.Tensor:
        losses = functional.cross_entropy(logits, targets[rows], reduction="none")
        return torch.stack([losses, logits.argmax(dim=-1).eq(targets[rows])], dim=1)

    losses, hits = losses_at(live, given, places, score).unbind(dim=1)
    return losses, hits.bool()


def text_log_probs(live: Any, inputs: Inputs) -> torch.Tensor:
    """Return the log-probability of each text's target tokens in a batch with `labels`, [texts]."""
    given, places, targets = _without_labels(inputs)
    losses = losses_at(
        live, given, places, lambda logits, rows: functional.cross_entropy(logits, targets[rows], reduction="none")
    )
    labels = inputs["labels"]
    return -losses.new_zeros(labels.numel()).index_copy(0, places, losses).view(labels.shape).sum(dim=1)


def logit_scaling(base: Any) -> LogitScaling:
    """Return the model's scaling, which is read off two known logits once. A group's processes first ask together."""

    def known_logits(_head: Any, _states: Any, logits: torch.Tensor) -> torch.Tensor:
        known = torch.ones_like(logits, dtype=torch.float32)
        known[..., 1] = _HUGE_LOGIT
        return known

    if base not in _SCALINGS:
        tokens = torch.ones(1, 2, dtype=torch.int64, device=computing_device(base))
        with evaluation_mode(base), base.get_output_embeddings().register_forward_hook(known_logits):
            of_one, of_huge = base(input_ids=tokens, use_cache=False).logits[0, 0, :2].tolist()
        is_capped = of_one < of_huge < of_one * _HUGE_LOGIT / 2
        _SCALINGS[base] = (
            LogitScaling(of_huge * atanh(of_one / of_huge), of_huge) if is_capped else LogitScaling(of_one, None)
        )
    return _SCALINGS[base]


def _without_labels(inputs: Inputs) -> tuple[Inputs, torch.Tensor, torch.Tensor]:
    """Return the model's inputs, the places that precede a target token, and these tokens."""
    following = functional.pad(inputs["labels"][:, 1:], (0, 1), value=IGNORE_INDEX).flatten()
    places = following.ne(IGNORE_INDEX).nonzero()[:, 0]
    return {name: inputs[name] for name in inputs if name != "labels"}, places, following[places]


def _without_logits(
    tiles: Sequence[Callable[[torch.Tensor], torch.Tensor]], states: torch.Tensor, height: int, *, recomputes: bool
) -> torch.Tensor:
    """Return the tiles' losses, and keep no logits for the backward pass."""
    parts = list(zip(tiles, torch.split(states, height), strict=True))
    if not torch.is_grad_enabled():
        return torch.cat([tile(own) for tile, own in parts])
    if recomputes or not states.requires_grad:
        return torch.cat([checkpoint(tile, own, use_reentrant=False) for tile, own in parts])
    losses = []
    gradients: list[torch.Tensor] = []
    for tile, own in parts:  # differentiated at once, which saves a product with the head
        leaf = own.detach().requires_grad_()
        loss = tile(leaf)
        gradients += torch.autograd.grad(loss.sum(), leaf)
        losses.append(loss.detach())
    return torch.cat(losses) + ((states - states.detach()) * torch.cat(gradients)).sum(
        dim=1
    )  # zero, with that gradient
