"""Frozen linear layers that compute only the tokens on which the answer depends, and give zeros for the others.

Padding is half of a batch of short texts, and a classifier that reads the first token needs of its last layer nothing
else but keys and values. Only for kinds of model of which a test shows it: in others padding may reach its neighbours.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

ENCODERS = ("bert", "distilbert", "roberta", "xlm-roberta", "vit")  # whose classifiers read the first token
DECODERS = ("llama", "mistral", "qwen2", "qwen3")
_CLASSIFIERS = ("ForSequenceClassification", "ForImageClassification")
_READ_BY_OTHER_TOKENS = frozenset({"key", "value", "k_lin", "v_lin", "k_proj", "v_proj"})


class NeededTokens:
    """Between `begin` and `end` these top layers of a model leave out what nobody reads."""

    def __init__(self, base: Any, layers: Sequence[nn.Module]) -> None:
        self._layers = layers
        self._real: torch.Tensor | None = None  # places in the flattened batch; None: all
        self._first: torch.Tensor | None = None  # likewise
        kind = base.config.model_type
        reads_first = kind in ENCODERS and type(base).__name__.endswith(_CLASSIFIERS)
        is_known = kind in (*ENCODERS, *DECODERS) and not getattr(base.config, "chunk_size_feed_forward", 0)
        for layer in layers if is_known else ():
            for name, module in layer.named_modules():
                if type(module) is nn.Linear and not module.weight.requires_grad:
                    is_shared = layer is not layers[-1] or not _READ_BY_OTHER_TOKENS.isdisjoint(name.split("."))
                    needed = partial(self._forward, module.forward, reads_first and not is_shared)
                    module.forward = needed  # type: ignore[method-assign]

    def begin(self, states: torch.Tensor, attention_mask: torch.Tensor | None) -> None:
        """A batch of these states [examples, tokens, hidden] comes."""
        # A GPU would wait for the places to be counted; checkpointed layers compute again after the end.
        if states.device.type != "cpu" or any(getattr(each, "gradient_checkpointing", False) for each in self._layers):
            return
        self._first = torch.arange(len(states)) * states.shape[1]
        # What is padded on the left may be read: as the first token, or as the one before a text's first.
        if attention_mask is not None and attention_mask[:, 0].all() and not attention_mask.all():
            self._real = attention_mask.flatten().nonzero()[:, 0]

    def end(self) -> None:
        """All tokens are computed again."""
        self._real = self._first = None

    def _forward(self, own: Callable[[torch.Tensor], torch.Tensor], first: bool, inputs: torch.Tensor) -> torch.Tensor:
        places = self._first if first else self._real
        if places is None:
            return own(inputs)
        rows = inputs.flatten(0, 1)
        found = own(rows.index_select(0, places))
        return found.new_zeros(len(rows), found.shape[1]).index_copy_(0, places, found).view(*inputs.shape[:2], -1)
