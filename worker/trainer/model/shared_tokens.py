"""An optimization for CPUs, which computes a token only once if several texts of a batch are the same up to it.

Chats begin with the same system message and tools, and a decoder's states depend only on earlier tokens. The linear
layers therefore get one copy of these tokens, and hardly any padding. Outputs and gradients change only by rounding.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from transformers import Cache

from raflora.worker.trainer.model.needed_tokens import DECODERS, per_token_modules
from raflora.worker.trainer.modes import computing_device
from raflora.worker.trainer.packing import has_dropout

_MIN_WIDTH = 128  # a narrower model's products are too cheap to be worth skipping
_MAX_SHARE = 0.8  # of distinct tokens; with more, copying costs about as much as it saves


@dataclass(frozen=True)
class _DistinctTokens:
    computed: torch.Tensor  # their indices in the flattened batch
    sources: torch.Tensor  # [texts, tokens], each token's index in `computed`


@contextmanager
def shared_tokens(base: Any) -> Iterator[None]:
    """Compute shared tokens once within the context. Nothing in it may need gradients or inputs by example."""
    with ExitStack() as stack:
        if can_share(base):
            decoder = base.base_model
            hooks = _Hooks()
            stack.enter_context(decoder.register_forward_pre_hook(hooks.begin, with_kwargs=True))
            stack.enter_context(decoder.register_forward_hook(hooks.end, always_call=True))
            for _, module in per_token_modules(decoder.layers, in_adapters=True):
                stack.enter_context(module.register_forward_pre_hook(hooks.select))
                stack.enter_context(module.register_forward_hook(hooks.expand))
        yield


def can_share(base: Any) -> bool:
    """A GPU would wait for the indices. Dropout makes the copies differ, and checkpointed layers run again later."""
    config = base.config
    if config.model_type not in DECODERS or config.hidden_size < _MIN_WIDTH or not getattr(config, "is_causal", True):
        return False
    if has_dropout(base) or computing_device(base).type != "cpu":
        return False
    return not any(
        getattr(module, "gradient_checkpointing", False)
        or "forward" in vars(module)  # it skips tokens already, or moves between devices
        for module in base.base_model.modules()
    )


class _Hooks:
    def __init__(self) -> None:
        self._distinct: _DistinctTokens | None = None

    def begin(self, _: nn.Module, __: Any, inputs: Mapping[str, Any]) -> None:
        self._distinct = _distinct_tokens(inputs)

    def end(self, *_: Any) -> None:
        self._distinct = None

    def select(self, _: nn.Module, inputs: tuple[torch.Tensor]) -> torch.Tensor | None:
        if self._distinct is None:
            return None
        return inputs[0].flatten(0, 1).index_select(0, self._distinct.computed)[None]

    def expand(self, _: nn.Module, __: Any, output: torch.Tensor) -> torch.Tensor | None:
        if self._distinct is None:
            return None
        sources = self._distinct.sources
        return output[0].index_select(0, sources.flatten()).unflatten(0, sources.shape)  # type: ignore[no-any-return,no-untyped-call]


def _distinct_tokens(inputs: Mapping[str, Any]) -> _DistinctTokens | None:
    """Return the tokens of a decoder's inputs that must be computed, or None for all."""
    ids = inputs.get("input_ids")
    mask = inputs.get("attention_mask")
    positions = inputs.get("position_ids")
    if ids is None or any(isinstance(each, Cache) and each.get_seq_length() for each in inputs.values()):
        return None
    if mask is not None and getattr(mask, "shape", None) != ids.shape:
        return None
    ids = ids if mask is None else ids.masked_fill(mask == 0, -1)
    positions = torch.zeros_like(ids) if positions is None else positions.expand_as(ids)  # they divide packed texts
    numbers: dict[tuple[int, ...], int] = {}
    computed: list[int] = []
    sources: list[int] = []
    for text in torch.stack([ids, positions], dim=2).tolist():
        before = -1
        for token, position in text:
            is_padding = token < 0
            number = numbers.setdefault((before,) if is_padding else (before, token, position), len(numbers))
            if number == len(computed):
                computed.append(len(sources))
            sources.append(number)
            before = before if is_padding else number
    if len(computed) > _MAX_SHARE * len(sources):
        return None
    return _DistinctTokens(torch.tensor(computed), torch.tensor(sources).view(ids.shape))
