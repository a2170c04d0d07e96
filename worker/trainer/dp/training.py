"""One round of local training with DP-SGD and AdamW for the built-in tasks.

The mechanism is in dp_sgd.py. This module computes the per-example gradients, in batches, and runs the steps.
"""

import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from transformers import get_constant_schedule_with_warmup

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.dp.dp_sgd import Mechanism, RandomBytes, check_model, clip_factors
from raflora.worker.trainer.dp.per_sample_gradients import (
    ExampleGradients,
    Gradients,
    NotPrivate,
    example_gradients,
)
from raflora.worker.trainer.model.adapter import AdaptedModel, set_dropout
from raflora.worker.trainer.model.frozen_head import dropout_off
from raflora.worker.trainer.tasks.data import Example, LazyExamples, LocalData
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training import Report, WorkOutcome, check_finite, frozen_by_plan, train
from raflora.worker.trainer_protocol import Privacy

_TRIED_EXAMPLES = 3  # batch size of the independence check, if that many examples fit
LEAST_TRIED = 2  # a smaller batch cannot show whether examples affect each other
_TOLERANCE = {torch.float32: 1e-2}  # tolerance relative to a gradient's norm; other dtypes round more
_LOW_PRECISION_TOLERANCE = 0.2


def training_for(privacy: Privacy | None, data: LocalData) -> Callable[..., WorkOutcome]:
    """Return the training function: `train`, or its DP-SGD equivalent. Raises NotPrivate for packed records."""
    if privacy is None:
        return train
    if data.num_packed and not data.train_units.records:
        raise NotPrivate(
            "policy.privacy: an example must be one whole record, or one record changes more than one gradient; set "
            "data.packing = false, and truncate texts that are longer than data.max_length"
        )
    return partial(
        train_with_dp_sgd, privacy=privacy, units=data.train_units.of(len(data.train), per_person=privacy.per_person)
    )


def train_with_dp_sgd(
    model: AdaptedModel,
    examples: Sequence[Example],
    plan: TrainingPlan,
    *,
    privacy: Privacy,
    collator: Collator,
    memory_batch: int | None,
    report: Report,
    group: Group = SINGLE_PROCESS,
    random_bytes: RandomBytes = os.urandom,
    units: Sequence[Sequence[int]] = (),
) -> WorkOutcome:
    """Train the live adapter in place with DP-SGD. Raises NotPrivate or Diverged.

    `memory_batch` is the micro-batch size. Noise is added once per step, regardless of the number of micro-batches.
    `units` lists the examples that are sampled and clipped as one; by default, each example is a unit.
    """
    if plan.batch_size < 1 or privacy.steps < 1:
        raise InvalidRequest(f"plan: nothing to do in {plan}")
    if group.size > 1:
        raise NotPrivate(
            f"policy.privacy: {group.size} processes train for this worker, each with its own batch and noise; "
            "DP-SGD needs a single process: remove [launch]"
        )
    check_model(model.live)
    set_dropout(model, plan.lora_dropout)
    started = time.monotonic()
    with frozen_by_plan(model, plan), example_gradients(model.live) as collected:
        work = ClippedGradients(model, collator, collected, memory_batch or plan.batch_size)
        tried = max(LEAST_TRIED, min(_TRIED_EXAMPLES, memory_batch or plan.batch_size))
        work.try_out([examples[number] for number in range(min(tried, len(examples)))])
        units = units or [[number] for number in range(len(examples))]
        mechanism = Mechanism(privacy, len(units), random_bytes)
        train_loss = _run_steps(work, examples, _StepSettings(plan, mechanism, report, units))
    check_finite(model.live)
    return WorkOutcome({"train_loss": train_loss}, time.monotonic() - started)


@dataclass(frozen=True)
class _StepSettings:
    plan: TrainingPlan
    mechanism: Mechanism
    report: Report
    units: Sequence[Sequence[int]]


def _run_steps(work: "ClippedGradients", examples: Sequence[Example], order: _StepSettings) -> float:
    """Run all steps and return the mean loss of the sampled examples."""
    plan = order.plan
    mechanism = order.mechanism
    report = order.report
    privacy = mechanism.privacy
    parameters = list(work.collected.trained)
    optimizer = torch.optim.AdamW(
        [
            {"params": [p for p in parameters if p.ndim > 1], "weight_decay": plan.weight_decay},
            {"params": [p for p in parameters if p.ndim == 1], "weight_decay": 0.0},  # as in the Trainer
        ],
        lr=plan.learning_rate,
    )
    schedule = get_constant_schedule_with_warmup(optimizer, plan.warmup_steps)
    losses = 0.0
    count = 0
    for step in range(1, privacy.steps + 1):
        drawn = sorted((order.units[unit] for unit in mechanism.draw()), key=lambda unit: len(unit) > 1)
        chosen = np.array([number for unit in drawn for number in unit], np.int64)
        if isinstance(examples, LazyExamples) and parameters[0].device.type != "cpu":
            examples.expect(chosen.tolist())
        sums = {parameter: torch.zeros_like(parameter, dtype=torch.float32) for parameter in parameters}
        loss = 0.0
        singles = sum(len(unit) == 1 for unit in drawn)
        for part in work.parts_of(chosen[:singles]):
            loss += work.add(sums, [examples[number] for number in part.tolist()], privacy.clip)
            report(step - 1, privacy.steps, loss / len(chosen))
        for unit in drawn[singles:]:
            loss += work.add_as_one(sums, examples, unit, privacy.clip)
            report(step - 1, privacy.steps, loss / len(chosen))
        mechanism.put_gradients(sums)
        optimizer.step()
        schedule.step()
        for parameter in parameters:
            parameter.grad = None
        losses = losses + loss
        count = count + len(chosen)
        report(step, privacy.steps, loss / max(1, len(chosen)))
    return losses / max(1, count)


class ClippedGradients:
    """The computation of clipped per-example gradients, in micro-batches."""

    def __init__(self, model: AdaptedModel, collator: Collator, collected: ExampleGradients, at_once: int) -> None:
        self._model = model
        self._collator = collator
        self._at_once = at_once
        self.collected = collected

    def parts_of(self, chosen: Any) -> Iterator[Any]:
        """Split the batch into micro-batches of nearly equal size. An empty batch yields none."""
        yield from np.array_split(chosen, math.ceil(len(chosen) / self._at_once)) if len(chosen) else ()

    def add(self, sums: dict[torch.Tensor, torch.Tensor], examples: list[Example], clip: float) -> float:
        """Add the examples' clipped gradients to `sums` and return the sum of their losses."""
        self._model.live.train()
        found, losses = self._gradients(examples)
        shares = clip_factors(self._norms_of(found, len(examples)), clip)
        for parameter, gradients in found.items():
            sums[parameter] += gradients.total(shares)
        return float(losses.sum())

    def add_as_one(
        self, sums: dict[torch.Tensor, torch.Tensor], examples: Sequence[Example], unit: Sequence[int], clip: float
    ) -> float:
        """Like `add`, but clip the sum of the gradients of the examples with these indices."""
        own = {parameter: torch.zeros_like(total) for parameter, total in sums.items()}
        loss = sum(self.add(own, [examples[n] for n in part.tolist()], math.inf) for part in self.parts_of(unit))
        share = clip_factors(torch.nn.utils.get_total_norm(own.values()), clip)
        for parameter, total in own.items():
            sums[parameter] += torch.where(share > 0, share * total, 0.0)
        return loss

    def dense(self, examples: list[Example], parameters: Sequence[torch.Tensor]) -> torch.Tensor:
        """Return each example's unclipped gradients of these parameters and its loss, [examples, values + 1]."""
        self._model.live.train()
        (found, losses) = self._gradients(examples)
        count = len(examples)
        parts = (found[p].dense().flatten(1) if p in found else p.new_zeros(count, p.numel()) for p in parameters)
        return torch.cat([*parts, losses[:, None].float()], dim=1)

    def try_out(self, examples: list[Example]) -> None:
        """Raise NotPrivate unless each example has the same gradient in a batch as on its own.

        This catches architectures that mix the examples of a batch in ways that the static checks miss.
        """
        for module in self._model.live.modules():  # dropout would differ between the passes
            module.training = bool(getattr(module, "gradient_checkpointing", False))  # which needs training mode
        with dropout_off(self._model):
            self._compare_with_singles(examples)

    def _compare_with_singles(self, examples: list[Example]) -> None:
        batched, _ = self._gradients(examples)
        norms = self._norms_of(batched, len(examples))
        for number, example in enumerate(examples):
            single, _ = self._gradients([example])
            errors = [(batched[p].dense()[number] - single[p].dense()[0]).norm() for p in batched if p in single]
            allowed = _TOLERANCE.get(self._model.dtype, _LOW_PRECISION_TOLERANCE)
            is_same = torch.stack(errors).norm() <= allowed * norms[number] + 1e-6
            if batched.keys() != single.keys() or not bool(is_same):
                raise NotPrivate(
                    f"policy.privacy: in a {type(self._model.base).__name__} the examples of a batch change each "
                    "other's gradients, so the influence of one record cannot be bounded; use another base model"
                )
            del single  # or it would be held while the next one is computed

    def _norms_of(self, gradients: Gradients, num_examples: int) -> torch.Tensor:
        """Return the norm of each example's gradient over all trainable parameters."""
        squares = torch.zeros(num_examples, device=self._model.device)
        for each in gradients.values():
            squares += each.squares()
        return squares.sqrt()

    def _gradients(self, examples: list[Example]) -> tuple[Gradients, torch.Tensor]:
        model = self._model
        dtype = self._model.dtype
        inputs = {name: value.to(model.device) for name, value in self._collator(examples).items()}
        self.collected.expect(len(examples))
        with torch.autocast(model.device.type, dtype, enabled=dtype != torch.float32):
            losses = model.task.example_losses(model.live, inputs)
        losses.sum().backward()  # type: ignore[no-untyped-call]
        return self.collected.taken(), losses.detach()
