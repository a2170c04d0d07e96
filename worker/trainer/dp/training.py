"""A round of local work under differential privacy: DP-SGD with AdamW, over one site's records.

The rules of a step are in dp_sgd; here a built-in task's examples get their gradients, many at once.
"""

import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from transformers import get_constant_schedule_with_warmup

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.distributed.group import ALONE, Group
from raflora.worker.trainer.dp.dp_sgd import Mechanism, RandomBytes, check_model, clip_factors
from raflora.worker.trainer.dp.per_sample_gradients import (
    ExampleGradients,
    Gradients,
    NotPrivate,
    example_gradients,
)
from raflora.worker.trainer.model.adapter import AdaptedModel, set_dropout
from raflora.worker.trainer.tasks.data import Example, LocalData
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training import Report, WorkOutcome, check_finite, lora_A_frozen, train
from raflora.worker.trainer_protocol import Privacy

_TRIED_EXAMPLES = 3  # together, if so many fit
LEAST_TRIED = 2  # or nothing is told of what they do to each other
_MAY_DIFFER = {torch.float32: 1e-2}  # of a gradient's norm; other dtypes round more
_MAY_DIFFER_ROUNDED = 0.2


def training_for(privacy: Privacy | None, data: LocalData) -> Callable[..., WorkOutcome]:
    """What trains a round: `train`, or the same under differential privacy. Raises NotPrivate for packed records."""
    if privacy is None:
        return train
    if data.num_packed:
        raise NotPrivate(
            "policy.privacy: an example must be one whole record, or one record changes more than one gradient; set "
            "data.packing = false, and cut texts that are longer than data.max_length"
        )
    return partial(train_with_dp_sgd, privacy=privacy)


def train_with_dp_sgd(
    model: AdaptedModel,
    examples: Sequence[Example],
    plan: TrainingPlan,
    *,
    privacy: Privacy,
    collator: Collator,
    memory_batch: int | None,
    report: Report,
    group: Group = ALONE,
    random_bytes: RandomBytes = os.urandom,
) -> WorkOutcome:
    """Trains the live adapter in place. Raises NotPrivate, Diverged.

    `memory_batch` is how many examples fit at once; the noise is added once a step, however many parts it has.
    """
    if plan.batch_size < 1 or privacy.steps < 1:
        raise InvalidRequest(f"plan: nothing to do in {plan}")
    if group.size > 1:
        raise NotPrivate(
            f"policy.privacy: {group.size} processes train for this worker, each with a batch and noise of its own; "
            "private training takes one process: leave [launch] out"
        )
    check_model(model.live)
    set_dropout(model, plan.lora_dropout)
    started = time.monotonic()
    with lora_A_frozen(model) if plan.freezes_lora_A else nullcontext(), example_gradients(model.live) as collected:
        work = Work(model, collator, collected, memory_batch or plan.batch_size)
        tried = max(LEAST_TRIED, min(_TRIED_EXAMPLES, memory_batch or plan.batch_size))
        work.try_out([examples[number] for number in range(min(tried, len(examples)))])
        train_loss = _descend(work, examples, _Order(plan, Mechanism(privacy, len(examples), random_bytes), report))
    check_finite(model.live)
    return WorkOutcome({"train_loss": train_loss}, time.monotonic() - started)


@dataclass(frozen=True)
class _Order:
    plan: TrainingPlan
    mechanism: Mechanism
    report: Report


def _descend(work: "Work", examples: Sequence[Example], order: _Order) -> float:
    """All steps; the mean loss of the examples that were in them."""
    plan, mechanism, report = order.plan, order.mechanism, order.report
    privacy = mechanism.privacy
    parameters = list(work.collected.trained)
    optimizer = torch.optim.AdamW(
        [
            {"params": [p for p in parameters if p.ndim > 1], "weight_decay": plan.weight_decay},
            {"params": [p for p in parameters if p.ndim == 1], "weight_decay": 0.0},  # as the Trainer's
        ],
        lr=plan.learning_rate,
    )
    schedule = get_constant_schedule_with_warmup(optimizer, plan.warmup_steps)
    losses, count = 0.0, 0
    for step in range(1, privacy.steps + 1):
        chosen = mechanism.draw()
        sums = {parameter: torch.zeros_like(parameter, dtype=torch.float32) for parameter in parameters}
        loss = 0.0
        for part in work.parts_of(chosen):
            loss += work.add(sums, [examples[number] for number in part.tolist()], privacy.clip)
            report(step - 1, privacy.steps, loss / len(chosen))
        mechanism.put_gradients(sums)
        optimizer.step()
        schedule.step()
        for parameter in parameters:
            parameter.grad = None
        losses, count = losses + loss, count + len(chosen)
        report(step, privacy.steps, loss / max(1, len(chosen)))
    return losses / max(1, count)


class Work:
    """What a step computes of its examples."""

    def __init__(self, model: AdaptedModel, collator: Collator, collected: ExampleGradients, at_once: int) -> None:
        self._model = model
        self._collator = collator
        self._at_once = at_once
        self.collected = collected

    def parts_of(self, chosen: Any) -> Iterator[Any]:
        """The batch in parts that fit, as even as can be; none of an empty batch, which costs a step all the same."""
        yield from np.array_split(chosen, math.ceil(len(chosen) / self._at_once)) if len(chosen) else ()

    def add(self, sums: dict[torch.Tensor, torch.Tensor], examples: list[Example], clip: float) -> float:
        """Adds the examples' clipped gradients; the sum of their losses."""
        self._model.live.train()
        found, loss = self._gradients(examples)
        shares = clip_factors(self._norms_of(found, len(examples)), clip)
        for parameter, gradients in found.items():
            sums[parameter] += gradients.total(shares)
        return loss

    def try_out(self, examples: list[Example]) -> None:
        """Whether each has in a batch the gradient that it has alone. Raises NotPrivate.

        An architecture may mix the examples of a batch in ways that no rule here foresees.
        """
        self._model.live.eval()  # without dropout, which would differ
        together, _ = self._gradients(examples)
        norms = self._norms_of(together, len(examples))
        for number, example in enumerate(examples):
            alone, _ = self._gradients([example])
            apart = [(together[p].dense()[number] - alone[p].dense()[0]).flatten() for p in together if p in alone]
            allowed = _MAY_DIFFER.get(self._model.dtype, _MAY_DIFFER_ROUNDED)
            is_same = torch.cat(apart).norm() <= allowed * norms[number] + 1e-6
            if together.keys() != alone.keys() or not bool(is_same):
                raise NotPrivate(
                    f"policy.privacy: in a {type(self._model.base).__name__} the examples of a batch change each "
                    "other's gradients, so what one record changes cannot be bounded; another base model is needed"
                )

    def _norms_of(self, gradients: Gradients, num_examples: int) -> torch.Tensor:
        """Of each example's gradient, over all that is trained."""
        squares = torch.zeros(num_examples, device=self._model.device)
        for each in gradients.values():
            squares += each.squares()
        return squares.sqrt()

    def _gradients(self, examples: list[Example]) -> tuple[Gradients, float]:
        model, dtype = self._model, self._model.dtype
        inputs = {name: value.to(model.device) for name, value in self._collator(examples).items()}
        self.collected.expect(len(examples))
        with torch.autocast(model.device.type, dtype, enabled=dtype != torch.float32):
            loss = model.task.example_losses(model.live, inputs).sum()
        loss.backward()  # type: ignore[no-untyped-call]
        return self.collected.taken(), float(loss.detach())
