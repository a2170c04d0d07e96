"""The base model's own conversations, and the term that their replay adds to each step's loss:

    weight * weighted mean over the answers' tokens of KL(base model || adapted model)

It is zero for the base model, so it teaches nothing new. It only adds a gradient, and is in no reported loss or count.
"""

from dataclasses import dataclass
from random import Random

import numpy as np
import torch
from numpy.typing import NDArray

from raflora.worker.trainer.tasks.language.targets import Targets, Text

_WEIGHT = 0.8  # more keeps more, and slows the learning of a site's own answers
_PER_STEP = 2


@dataclass(frozen=True)
class Conversations:
    """The base model's conversations, with its most likely tokens at each position that it wrote."""

    tokens: torch.Tensor  # [conversations, beginning + written]
    top_tokens: torch.Tensor  # [conversations, written, top]
    probabilities: torch.Tensor  # of `top_tokens`
    is_answer: torch.Tensor  # [conversations, written]

    def __len__(self) -> int:
        return len(self.tokens)

    def __getitem__(self, rows: list[int]) -> Conversations:
        return Conversations(**{name: values[rows] for name, values in vars(self).items()})

    def texts_for(self, seed: int, step: int) -> list[Text]:
        """Return the term of the step after so many."""
        order = Random(seed).sample(range(len(self)), len(self))  # noqa: S311
        return self.texts([order[(_PER_STEP * step + place) % len(self)] for place in range(_PER_STEP)], _WEIGHT)

    def texts(self, rows: list[int], weight: float) -> list[Text]:
        """Return these conversations, with weights that add up to `weight`. All tokens but the listed count as one."""
        tokens, top_tokens, probabilities, is_answer = (values.numpy()[rows] for values in vars(self).values())
        weights = _token_weights(is_answer)
        weights *= weight / weights.sum()
        listed = probabilities * weights[..., None]
        rest = (1 - probabilities.sum(axis=2)).clip(min=0) * weights
        places = np.arange(tokens.shape[1] - 1)[-is_answer.shape[1] :]
        return [
            Text(tokens[n], Targets(places[own], top_tokens[n, own], listed[n, own], rest[n, own], ~own[own]))
            for n, own in enumerate(is_answer)
        ]


def _token_weights(is_answer: NDArray[np.bool_]) -> NDArray[np.float32]:
    """Weight an answer's n-th token by 1 / n. The first ones decide whether it turns into one of the site's answers."""
    counted = is_answer.cumsum(axis=1)
    in_answer = counted - np.maximum.accumulate(counted * ~is_answer, axis=1)
    return np.asarray(is_answer / in_answer.clip(min=1), np.float32)
