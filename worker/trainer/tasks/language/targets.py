"""What a language model is trained on: texts, and for some of their tokens a weighted distribution of the next one.

    loss = - sum over the listed tokens of weight * log p(token)  -  weight of the rest * log p(any other token)

An answer or a flashcard lists its one right token. Replay lists the base model's most likely ones, and the loss is then
their KL divergence plus a constant. One formula thus serves all terms of a step, in one pass.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from raflora.worker.trainer.batches import to_device
from raflora.worker.trainer.packing import Indices
from raflora.worker.trainer.tasks.language.logit_tiles import Inputs, losses_at
from raflora.worker.trainer.tasks.task import IGNORE_INDEX


@dataclass(frozen=True)
class Targets:
    """One row for each token whose successor is trained. The arrays are on the host."""

    places: Indices  # of these tokens, in a text or in a flattened batch
    tokens: Indices  # [rows, listed]
    weights: NDArray[np.float32]  # [rows, listed]
    rest: NDArray[np.float32]
    is_reported: NDArray[np.bool_]  # whether the row counts in the training loss that the site reports


@dataclass(frozen=True)
class Text:
    """A text that attends only to itself."""

    tokens: Indices
    targets: Targets


def labeled_targets(labels: Any, weight: float, *, is_reported: bool) -> Targets:
    """Return the targets of a text's or a batch's `labels`, each with this weight."""
    following = np.roll(np.asarray(labels, np.int64), -1, axis=-1)
    following[..., -1] = IGNORE_INDEX
    places = np.flatnonzero(following != IGNORE_INDEX)
    count = len(places)
    weights = np.full((count, 1), weight, np.float32)
    return Targets(
        places, following.ravel()[places, None], weights, np.zeros(count, np.float32), np.full(count, is_reported)
    )


def trimmed(texts: Sequence[Text]) -> list[Text]:
    """Return the texts that have a target, each up to its last one."""
    return [
        replace(text, tokens=text.tokens[: text.targets.places[-1] + 2]) for text in texts if len(text.targets.places)
    ]


def joined_targets(texts: Sequence[Text], in_batch: Sequence[Indices]) -> Targets:
    """Return the targets of a batch, in which each text's tokens have these places."""
    parts = [replace(text.targets, places=own[text.targets.places]) for text, own in zip(texts, in_batch, strict=True)]
    listed = max(part.tokens.shape[1] for part in parts)

    def widened(rows: NDArray[Any]) -> NDArray[Any]:
        return np.pad(rows, ((0, 0), (0, listed - rows.shape[1])))

    return Targets(
        places=np.concatenate([part.places for part in parts]),
        tokens=np.concatenate([widened(part.tokens) for part in parts]),
        weights=np.concatenate([widened(part.weights) for part in parts]),
        rest=np.concatenate([part.rest for part in parts]),
        is_reported=np.concatenate([part.is_reported for part in parts]),
    )


def loss_on_targets(
    live: Any, inputs: Inputs, targets: Targets, device: torch.device
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the loss of a batch that is on the host, and the part of it that is reported."""
    own = to_device({name: torch.from_numpy(rows) for name, rows in vars(targets).items()}, device)

    def of_tile(logits: torch.Tensor, rows: slice) -> torch.Tensor:
        log_probs = logits.log_softmax(dim=1)
        gains: torch.Tensor = (log_probs.gather(1, own["tokens"][rows]) * own["weights"][rows]).sum(dim=1)
        if targets.rest[rows].any():  # one minus the listed tokens' probabilities could round to zero
            others = log_probs.scatter(1, own["tokens"][rows], torch.finfo(log_probs.dtype).min)
            gains = gains + own["rest"][rows] * others.logsumexp(dim=1)
        return -gains

    losses = losses_at(live, to_device(inputs, device), own["places"], of_tile)
    return losses.sum(), (losses.detach() * own["is_reported"]).sum()
