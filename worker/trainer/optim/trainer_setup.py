"""Muon and drift correction in a transformers Trainer, through its callbacks and its choice of optimizer."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from transformers import TrainerCallback, TrainerState, TrainingArguments

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.rules import length_factor, slice_rate
from raflora.worker.trainer.model.core_with_slice import core_drifts, named_cores
from raflora.worker.trainer.optim.drift_correction import DriftCorrection
from raflora.worker.trainer.optim.muon import Damping, Muon
from raflora.worker.trainer.optim.whitening import InputWhitening


@contextmanager
def muon_for_cores(
    trainer: Any,
    model: torch.nn.Module,
    plan: TrainingPlan,
    full_loss: float = 0.0,
    *,
    is_squared_error: bool = False,
    whitening: InputWhitening | None = None,
) -> Iterator[None]:
    """Within the context, make the Trainer step the model's core matrices with Muon, if the plan says so.

    `full_loss` and `is_squared_error` are those of `Damping`, which needs a trainer with `RecordsLosses`.
    """
    cores = named_cores(model) if plan.muon_step else {}
    if not cores:
        yield
        return
    damping = Damping(full_loss, is_squared_error)
    muon = Muon(cores, plan.longest_muon_step if whitening else plan.muon_step, plan.recipe, damping, whitening)
    correction = DriftCorrection(cores.values(), core_drifts(model))
    with ExitStack() as stack:
        for callback in (_MuonStep(muon, trainer, plan), correction):
            trainer.add_callback(callback)
            stack.callback(trainer.remove_callback, callback)
        stack.callback(correction.undo)
        stack.callback(setattr, trainer.args, "max_grad_norm", trainer.args.max_grad_norm)
        trainer.args.max_grad_norm = 0.0  # clipping would hide the slope, so it follows Muon's step
        if issubclass(type(trainer), RecordsLosses):
            _, options = trainer.get_optimizer_cls_and_kwargs(trainer.args)
            rate = slice_rate(plan.recipe, corrects_drift=plan.corrects_drift)
            trainer.optimizer_cls_and_kwargs = _SliceAdamW, {**options, "muon": muon, "rate": rate}
            stack.callback(setattr, trainer, "optimizer_cls_and_kwargs", None)
        yield


class RecordsLosses:
    """A mixin for the built-in trainers that keeps the losses of the current step. It must come first in the bases."""

    step_losses: tuple[torch.Tensor, ...] = ()  # each micro-batch's share of the batch's loss
    _is_step_over = True

    def training_step(self, *arguments: Any, **named: Any) -> torch.Tensor:
        """See Trainer."""
        loss: torch.Tensor = super().training_step(*arguments, **named)  # type: ignore[misc] # defined by the Trainer
        self.step_losses = (*(() if self._is_step_over else self.step_losses), loss)
        self._is_step_over = self.accelerator.sync_gradients  # type: ignore[attr-defined]
        return loss


class _MuonStep(TrainerCallback):
    """A callback that steps Muon, clips all gradients, and removes the cores', which the other optimizer then skips."""

    def __init__(self, muon: Muon, trainer: Any, plan: TrainingPlan) -> None:
        self._muon = muon
        self._trainer = trainer
        self._plan = plan

    def on_pre_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:
        """Take Muon's step. The Trainer has already divided the gradients by any float16 loss scale."""
        plan = self._plan
        trainer = self._trainer
        warmed_up = min(1.0, state.global_step / args.warmup_steps) if args.warmup_steps else 1.0
        factor = length_factor(state.max_steps, plan.recipe, corrects_drift=plan.corrects_drift)
        self._muon.param_groups[0]["lr"] = self._muon.defaults["lr"] * warmed_up * factor
        self._muon.step(lambda: float(torch.stack(trainer.step_losses).sum()))
        if plan.max_grad_norm > 0:
            torch.nn.utils.clip_grad_norm_(trainer.model.parameters(), plan.max_grad_norm)
        self._muon.zero_grad()


class _SliceAdamW(torch.optim.AdamW):
    """AdamW at the slice's share of the learning rate, with steps that are damped as much as Muon's."""

    def __init__(self, parameters: Any, *, muon: Muon, rate: float, **options: Any) -> None:
        super().__init__(parameters, **options)
        self._muon = muon
        self._rate = rate

    def step(self, closure: Any = None) -> Any:
        """See Optimizer."""
        scheduled = self.param_groups
        self.param_groups = [{**group, "lr": group["lr"] * (self._muon.kept * self._rate)} for group in scheduled]
        try:
            return super().step(closure)
        finally:
            self.param_groups = scheduled
