"""An optimization of generation, which leaves a finished text out of the batch.

transformers computes every text until the longest has ended, and then discards the others' further tokens.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from transformers import Cache

from raflora.worker.trainer.model.needed_tokens import DECODERS

_BY_ROW = ("input_ids", "attention_mask", "position_ids")


@contextmanager
def without_finished_rows(base: Any, ends: Sequence[int]) -> Iterator[None]:
    """Within the context, which is for one greedy `generate`, stop computing a text once it has one of `ends`."""
    with ExitStack() as stack:
        # A GPU takes as long for a few texts as for many, and would wait for the indices.
        if base.config.model_type in DECODERS and all(each.is_cpu for each in base.parameters()):
            hooks = _Hooks(torch.tensor(ends, dtype=torch.long))
            stack.enter_context(base.register_forward_pre_hook(hooks.select, with_kwargs=True))
            stack.enter_context(base.register_forward_hook(hooks.expand))
        yield


class _Hooks:
    def __init__(self, ends: torch.Tensor) -> None:
        self._ends = ends
        self._num_rows = 0
        self._open = torch.arange(0)  # the rows that the key-value cache holds

    def select(self, _: nn.Module, given: Any, inputs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        if not self._num_rows:  # the prompts, which may end with a stop token too
            self._num_rows = len(inputs["input_ids"])
            self._open = torch.arange(self._num_rows)
            return given, inputs
        goes_on = torch.isin(inputs["input_ids"][self._open, -1], self._ends, invert=True)
        if not goes_on.all():
            (cache,) = (each for each in inputs.values() if isinstance(each, Cache))
            cache.batch_select_indices(goes_on.nonzero()[:, 0])
            self._open = self._open[goes_on]
        return given, inputs | {name: inputs[name][self._open] for name in _BY_ROW if inputs.get(name) is not None}

    def expand(self, _: nn.Module, __: Any, output: Any) -> None:
        logits = output.logits
        if len(logits) < self._num_rows:
            output.logits = logits.new_zeros(self._num_rows, *logits.shape[1:]).index_copy_(0, self._open, logits)
