"""The training step of recipes 1 to 4: Muon for the core matrices, clipping, AdamW for the slice, and drift correction.

transformers' Trainer runs the forward and backward passes and owns AdamW. `CoreStep` and `DriftCorrection` do the rest,
in callbacks around AdamW's step. Without core matrices or Muon, the Trainer takes its own step.
"""

from typing import Any

import torch
from transformers import TrainerCallback, TrainerState, TrainingArguments

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.step_size import scheduled_factors
from raflora.worker.trainer.optim.muon import Muon


class CoreStep(TrainerCallback):
    """One optimizer step of a Trainer whose model has core matrices."""

    def __init__(self, trainer: Any, plan: TrainingPlan, muon: Muon, *, rate: float) -> None:
        """`rate` is the share of the Trainer's learning rate at which the slice is trained."""
        self._trainer = trainer
        self._plan = plan
        self._muon = muon
        self._rate = rate
        self._training_step = trainer.training_step
        self._losses: list[torch.Tensor] = []  # each micro-batch's share of the batch's loss
        self._scheduled: list[tuple[dict[str, Any], float]] = []  # AdamW's groups and their own learning rates

    def training_step(self, *arguments: Any, **named: Any) -> torch.Tensor:
        """Run the Trainer's forward and backward pass over one micro-batch, and keep its loss."""
        self._losses.append(self._training_step(*arguments, **named))
        return self._losses[-1]

    def on_pre_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """Begin the step. The Trainer has already divided the gradients by any float16 loss scale."""
        # 1. Muon moves the cores. It reads the slope from the gradients, so they are not clipped yet.
        factors = scheduled_factors(self._plan, state.global_step, state.max_steps, whitens=self._muon.whitens)
        kept = self._muon.step(factors, lambda: float(torch.stack(self._losses).sum()))
        self._losses.clear()

        # 2. All gradients are clipped together. The cores' are then removed, so that AdamW skips them.
        if self._plan.max_grad_norm > 0:
            torch.nn.utils.clip_grad_norm_(self._trainer.model.parameters(), self._plan.max_grad_norm)
        self._muon.zero_grad()

        # 3. The Trainer's AdamW moves the slice next, damped as much as Muon's step was.
        share = kept * self._rate
        groups = self._trainer.optimizer.param_groups if share != 1 else ()  # a user's optimizer may have no rate
        self._scheduled = [(group, group["lr"]) for group in groups]
        for group, rate in self._scheduled:
            group["lr"] = rate * share

    def on_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """End the step."""
        for group, rate in self._scheduled:
            group["lr"] = rate
