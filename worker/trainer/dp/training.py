"""One round of local training with DP-SGD and AdamW for the built-in tasks.

The mechanism is in dp_sgd.py. This module runs the steps, and clipped_gradients.py computes their gradients.
"""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from transformers import get_constant_schedule_with_warmup

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.data.loading import Example, LazyExamples, LocalData
from raflora.worker.trainer.checkpoint_files import Checkpoint, CheckpointFiles
from raflora.worker.trainer.checkpoints import TrainingState
from raflora.worker.trainer.dp.clipped_gradients import ClippedGradients
from raflora.worker.trainer.dp.dp_sgd import Mechanism, RandomBytes, check_model
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate, example_gradients
from raflora.worker.trainer.dp.trial import needs_single_examples
from raflora.worker.trainer.model.adapter import AdaptedModel, set_dropout
from raflora.worker.trainer.optim.adapter_muon import adamw_shares
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training import check_finite, frozen_by_plan, train
from raflora.worker.trainer.training_options import TrainingOptions, WorkOutcome
from raflora.worker.trainer_protocol import Privacy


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
    report: Report,
    options: TrainingOptions = TrainingOptions(),
    random_bytes: RandomBytes = os.urandom,
    units: Sequence[Sequence[int]] = (),
) -> WorkOutcome:
    """Train the live adapter in place with DP-SGD. Raises NotPrivate or Diverged.

    Noise is added once per step, regardless of the number of micro-batches.
    `units` lists the examples that are sampled and clipped as one; by default, each example is a unit. After a
    checkpoint, only the remaining steps are taken, with new samples and new noise.
    """
    if plan.batch_size < 1 or privacy.steps < 1:
        raise InvalidRequest(f"plan: nothing to do in {plan}")
    if options.group.size > 1:
        raise NotPrivate(
            f"policy.privacy: {options.group.size} processes train for this worker, each with its own batch and "
            "noise; DP-SGD needs a single process: remove [launch]"
        )
    check_model(model.live)
    checkpoints = options.checkpoints
    set_dropout(model, plan.lora_dropout)
    with frozen_by_plan(model, plan):
        at_once = 1 if needs_single_examples(model) else options.memory_batch or plan.batch_size
    like = torch.empty(0, device=model.device, dtype=model.dtype)
    shares = adamw_shares(list(model.layers.values()), plan, privacy.steps, like)
    started = time.monotonic()
    with frozen_by_plan(model, plan), example_gradients(model.live) as collected:
        work = ClippedGradients(model, collator, collected, at_once)
        units = units or [[number] for number in range(len(examples))]
        mechanism = Mechanism(privacy, len(units), random_bytes)
        order = _StepSettings(plan, mechanism, report, units, checkpoints, shares)
        train_loss = _run_steps(model.live, work, examples, order)
    check_finite(model.live)
    earlier_seconds = checkpoints.earlier_seconds if checkpoints else 0.0
    return WorkOutcome({"train_loss": train_loss}, earlier_seconds + time.monotonic() - started)


@dataclass(frozen=True)
class _StepSettings:
    plan: TrainingPlan
    mechanism: Mechanism
    report: Report
    units: Sequence[Sequence[int]]
    checkpoints: CheckpointFiles | None
    rate_shares: Mapping[torch.Tensor, float]  # by parameter; any other has the whole learning rate


def _run_steps(
    live: torch.nn.Module, work: ClippedGradients, examples: Sequence[Example], order: _StepSettings
) -> float:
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
    state = TrainingState(live, optimizer, schedule)
    saved = order.checkpoints.load() if order.checkpoints else Checkpoint()
    if saved.step:
        state.restore(saved)
    losses: float = saved.values.get("loss_sum", 0.0)
    count: int = saved.values.get("num_sampled", 0)
    for step in range(saved.step + 1, privacy.steps + 1):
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
        _step(optimizer, order.rate_shares)
        schedule.step()
        for parameter in parameters:
            parameter.grad = None
        losses = losses + loss
        count = count + len(chosen)
        report(step, privacy.steps, loss / max(1, len(chosen)))
        if step < privacy.steps and order.checkpoints and order.checkpoints.is_due():
            order.checkpoints.save(state.checkpoint(step, {}, {"loss_sum": losses, "num_sampled": count}))
    return losses / max(1, count)


def _step(optimizer: torch.optim.Optimizer, rate_shares: Mapping[torch.Tensor, float]) -> None:
    """Step the parameters of each share in turn. Checkpoints store no group for each share."""
    groups = optimizer.param_groups
    rate = groups[0]["lr"]
    gradients = {parameter: parameter.grad for group in groups for parameter in group["params"]}
    for share in {rate_shares.get(parameter, 1.0) for parameter in gradients}:
        for parameter, gradient in gradients.items():
            parameter.grad = gradient if rate_shares.get(parameter, 1.0) == share else None
        for group in groups:
            group["lr"] = rate * share
        optimizer.step()
    for group in groups:
        group["lr"] = rate
