"""The output of a decoder's frozen lower layers for a site's texts, which is computed once and kept in memory.

It depends only on a token and those before it. So a beginning that texts share is stored once, and any beginning of a
stored text, such as a record up to a fact, is found too. A batch with any other text runs through all layers.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import batched
from os.path import commonprefix
from typing import Any

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from raflora.worker.data.progress import with_progress
from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.model.shared_tokens import shared_tokens
from raflora.worker.trainer.modes import computing_dtype, evaluation_mode

type Text = tuple[int, ...]
_BATCH = 8  # texts
_MOST_SHARING = 8  # tokens per distinct one; the rest of a larger site is not even read


class FrozenStates:
    """The input of the first trained layer. The same calls of `add` give the same bytes, whatever was trained since."""

    def __init__(self, base: Any, num_frozen: int, max_bytes: int) -> None:
        """`base` must be a model whose tokens can be shared."""
        self._base = base
        self._num_frozen = num_frozen
        self._dtype = computing_dtype(base)
        self._room = max_bytes // (base.config.hidden_size * self._dtype.itemsize)  # tokens
        self._texts: list[Text] = []  # sorted
        self._rows: dict[Text, tuple[torch.Tensor, torch.Tensor]] = {}  # a table of states, and each token's row in it

    def add(self, given: Iterable[Sequence[int]]) -> bool:
        """Compute the states of all these texts, or of none if they do not fit. Return whether they did."""
        texts: list[Text] = []
        num_tokens = 0
        for text in given:
            if (num_tokens := num_tokens + len(text)) > _MOST_SHARING * self._room:
                return False
            texts.append(tuple(text))
        texts = sorted(set(texts))
        shared = [len(commonprefix(pair)) for pair in zip([(), *texts], texts, strict=False)]  # noqa: RUF071 - no paths
        num_distinct = sum(map(len, texts)) - sum(shared)
        if num_distinct > self._room:
            return False
        self._room -= num_distinct
        table = torch.empty(num_distinct, self._base.config.hidden_size, dtype=self._dtype)
        rows = torch.arange(0)
        filled = 0
        for text, start, states in zip(texts, shared, self._computed(texts), strict=True):
            rows = torch.cat([rows[:start], torch.arange(filled, filled + len(text) - start)])
            table[rows[start:]] = states[start : len(text)]
            filled += len(text) - start
            self._rows[text] = table, rows
        self._texts = sorted(self._rows)
        return True

    @contextmanager
    def reused(self) -> Iterator[None]:
        """Within the context, skip the frozen layers for every batch of stored texts. It must not generate."""
        decoder = self._base.base_model
        found: list[torch.Tensor | None] = [None]

        def look_up(_: nn.Module, __: Any, inputs: Mapping[str, Any]) -> None:
            found[0] = self._stored(inputs)

        def unless_stored(forward: Any) -> Any:
            return lambda *given, **named: forward(*given, **named) if found[0] is None else found[0]

        with ExitStack() as stack:
            stack.enter_context(decoder.register_forward_pre_hook(look_up, with_kwargs=True))
            for layer in decoder.layers[: self._num_frozen]:
                stack.enter_context(override_attributes(layer, {"forward": unless_stored(layer.forward)}))
            yield

    def _computed(self, texts: Sequence[Text]) -> Iterator[torch.Tensor]:
        """Yield each text's states, with padding after them."""
        decoder = self._base.base_model
        with ExitStack() as stack:
            stack.enter_context(evaluation_mode(self._base))
            stack.enter_context(shared_tokens(self._base))
            for module in (*decoder.layers[self._num_frozen :], decoder.norm):
                stack.enter_context(override_attributes(module, {"forward": lambda states, **_: states}))
            for some in batched(with_progress(texts, "running the frozen layers"), _BATCH, strict=False):
                tokens = pad_sequence(list(map(torch.tensor, some)), batch_first=True)
                yield from decoder(input_ids=tokens, use_cache=False).last_hidden_state

    def _stored(self, inputs: Mapping[str, Any]) -> torch.Tensor | None:
        """Return the states of stored texts, which are packed or have padding on the right, [rows, tokens, hidden]."""
        tokens = inputs.get("input_ids")
        if tokens is None or inputs.get("use_cache") or (texts := _texts_in(inputs)) is None:
            return None
        states = torch.zeros(tokens.numel(), self._base.config.hidden_size, dtype=self._dtype)
        for indices in texts:
            text = tuple(tokens.flatten()[indices].tolist())
            place = bisect_left(self._texts, text)
            if place == len(self._texts) or self._texts[place][: len(text)] != text:
                return None
            table, rows = self._rows[self._texts[place]]
            states[indices] = table[rows[: len(text)]]
        return states.view(*tokens.shape, -1)


def _texts_in(inputs: Mapping[str, Any]) -> list[torch.Tensor] | None:
    """Return the indices of each text in the flattened batch, or None for a batch of another form."""
    if packing := inputs.get("packing"):
        return list(map(torch.from_numpy, packing.texts))
    tokens = inputs["input_ids"]
    mask = inputs.get("attention_mask")
    mask = torch.ones_like(tokens) if mask is None else mask
    if inputs.get("position_ids") is not None or mask.diff().gt(0).any():
        return None
    return [row * tokens.shape[1] + torch.arange(length) for row, length in enumerate(mask.sum(dim=1).tolist())]
