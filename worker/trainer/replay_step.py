"""The term that replay adds to each step's loss:

    weight * weighted mean over the answers' tokens of KL(base model || adapted model)

It is zero for the base model, so it teaches nothing new. It only adds a gradient, and is in no reported loss or count.
"""

from dataclasses import dataclass
from random import Random
from typing import Any

import torch
from transformers import TrainerCallback, TrainerState, TrainingArguments

from raflora.worker.trainer.distributed.group import Group
from raflora.worker.trainer.tasks.language.logit_tiles import summed_over_targets
from raflora.worker.trainer.tasks.task import IGNORE_INDEX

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


class ReplayStep(TrainerCallback):
    """Begins each optimizer step with the gradient of the replay term."""

    def __init__(self, trainer: Any, conversations: Conversations, group: Group) -> None:
        self._trainer = trainer
        self._conversations = conversations
        self._group = group

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:
        """Add the gradient. The step's number selects the conversations, so a resumed training gets the same."""
        trainer = self._trainer
        count = len(self._conversations)
        order = Random(args.seed).sample(range(count), count)  # noqa: S311
        rows = [order[(_PER_STEP * state.global_step + place) % count] for place in range(_PER_STEP)]
        # The processes' gradients are added up.
        scale = _WEIGHT / float(_token_weights(self._conversations[rows].is_answer).sum()) / self._group.size
        at_once = args.per_device_train_batch_size // self._group.size
        trainer.model.train()
        for start in range(0, _PER_STEP, at_once):
            with trainer.accelerator.autocast():
                loss = divergence(trainer.model, self._conversations[rows[start : start + at_once]], args.device)
            trainer.accelerator.backward(scale * loss)


def divergence(live: Any, conversations: Conversations, device: torch.device) -> torch.Tensor:
    """Return the weighted sum of the KL divergences. All but the base model's most likely tokens count as one."""
    is_answer = conversations.is_answer
    labels = torch.full_like(conversations.tokens, IGNORE_INDEX)
    labels[:, -is_answer.shape[1] :][is_answer] = 0
    top_tokens = conversations.top_tokens[is_answer].to(device)
    top = conversations.probabilities[is_answer].to(device)
    base = torch.cat([top, (1 - top.sum(dim=1, keepdim=True)).clamp(min=0)], dim=1)
    weights = _token_weights(is_answer).to(device)

    def of_tile(logits: torch.Tensor, rows: slice) -> torch.Tensor:
        others = logits.scatter(1, top_tokens[rows], torch.finfo(logits.dtype).min).logsumexp(dim=1, keepdim=True)
        adapted = torch.cat([logits.gather(1, top_tokens[rows]), others], dim=1).log_softmax(dim=1)
        divergences = torch.nn.functional.kl_div(adapted, base[rows], reduction="none").sum(dim=1)
        return (divergences * weights[rows]).sum()

    inputs = {"input_ids": conversations.tokens.to(device), "labels": labels.to(device)}
    return summed_over_targets(live, inputs, of_tile)


def _token_weights(is_answer: torch.Tensor) -> torch.Tensor:
    """Weight an answer's n-th token by 1 / n. The first ones decide whether it turns into one of the site's answers."""
    counted = is_answer.cumsum(dim=1)
    return (counted - (counted * ~is_answer).cummax(dim=1).values)[is_answer].reciprocal()
