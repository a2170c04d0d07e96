"""An optimization that makes frozen linear layers compute only the tokens that affect the output, with zeros elsewhere.

Padding makes up half of a batch of short texts. A classifier that reads the first token needs only keys and values for
the other tokens in its last layer. This is enabled only for tested architectures, because in others padding may affect
neighboring tokens.
"""

from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch
from torch import nn

# Set while per-example gradients are collected. First tokens still have one row per example, but the real ones do not.
SEPARATES_EXAMPLES = ContextVar("SEPARATES_EXAMPLES", default=False)
ENCODERS = ("bert", "distilbert", "roberta", "xlm-roberta", "vit")  # their classifiers read the first token
DECODERS = ("llama", "mistral", "qwen2", "qwen3")
_CLASSIFIERS = ("ForSequenceClassification", "ForImageClassification")
_READ_BY_OTHER_TOKENS = frozenset({"key", "value", "k_lin", "v_lin", "k_proj", "v_proj"})
_FEED_FORWARD = frozenset({"ffn", "mlp"})


class NeededTokens:
    """A patch that makes the given top layers of a model skip unused tokens between `begin` and `end`.

    With `in_adapters`, the adapted layers skip them too. That is faster, but it changes the rounding of the gradients.
    """

    def __init__(self, base: Any, layers: Sequence[nn.Module], *, in_adapters: bool = False) -> None:
        self._layers = layers
        self._real: torch.Tensor | None = None  # indices of non-padding tokens in the flattened batch; None: all
        self._first: torch.Tensor | None = None  # indices of each example's first token; None: all
        kind = base.config.model_type
        reads_first = kind in ENCODERS and type(base).__name__.endswith(_CLASSIFIERS)
        is_known = kind in (*ENCODERS, *DECODERS) and not getattr(base.config, "chunk_size_feed_forward", 0)
        for layer in layers if is_known else ():
            for name, module in per_token_modules(layer, in_adapters=in_adapters):
                is_shared = layer is not layers[-1] or not _READ_BY_OTHER_TOKENS.isdisjoint(name.split("."))
                has_adapter = type(module) is not nn.Linear
                needed = partial(self._forward, module.forward, reads_first and not is_shared, has_adapter)
                module.forward = needed

    def begin(self, states: torch.Tensor, attention_mask: torch.Tensor | None) -> None:
        """Start skipping unused tokens for a batch with these states, [examples, tokens, hidden]."""
        # On a GPU, computing the indices forces a synchronization. Checkpointed layers are recomputed after `end`.
        if states.device.type != "cpu" or any(getattr(each, "gradient_checkpointing", False) for each in self._layers):
            return
        self._first = torch.arange(len(states)) * states.shape[1]
        # Left padding may be read, either as the first token or as the token before the start of a text.
        if attention_mask is not None and attention_mask[:, 0].all() and not attention_mask.all():
            self._real = attention_mask.flatten().nonzero()[:, 0]

    def end(self) -> None:
        """Return to computing all tokens."""
        self._real = self._first = None

    def _forward(
        self, original: Callable[[torch.Tensor], torch.Tensor], first: bool, has_adapter: bool, inputs: torch.Tensor
    ) -> torch.Tensor:
        indices = self._first if first else self._real
        if indices is None or (has_adapter and not first and SEPARATES_EXAMPLES.get()):
            return original(inputs)
        rows = inputs.flatten(0, 1)
        found = original(rows.index_select(0, indices))
        return found.new_zeros(len(rows), found.shape[1]).index_copy_(0, indices, found).view(*inputs.shape[:2], -1)


def per_token_modules(parent: nn.Module, *, in_adapters: bool) -> Iterator[tuple[str, nn.Module]]:
    """Yield the outermost submodules that may skip tokens, with their names relative to `parent`."""
    for name, module in parent.named_children():
        is_frozen_linear = type(module) is nn.Linear and not module.weight.requires_grad
        if is_frozen_linear or (in_adapters and (name in _FEED_FORWARD or hasattr(module, "lora_A"))):
            yield name, module
        else:
            inner = per_token_modules(module, in_adapters=in_adapters)
            yield from ((f"{name}.{rest}", found) for rest, found in inner)
