"""Muon's steps (optim/step.py) inside a user's Trainer, which runs the passes and owns the other optimizer."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from transformers import TrainerCallback, TrainerState, TrainingArguments

from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.attributes import override_attributes, with_callback
from raflora.worker.trainer.checkpoint_files import Resumable
from raflora.worker.trainer.optim.core_muon import CoreMuon
from raflora.worker.trainer.optim.step import MuonSteps, StepOptions, muon_steps


@contextmanager
def taking_muon_steps(trainer: Any, plan: TrainingPlan) -> Iterator[list[Resumable]]:
    """Within the context, make the Trainer take the plan's steps. Yields the parts that a checkpoint must hold."""
    with muon_steps(trainer.model, plan, StepOptions()) as muon:
        if muon.optimizer is None:
            yield []
            return
        later_clip = plan.max_grad_norm if isinstance(muon.optimizer, CoreMuon) else 0.0  # it reads the slope first
        with (
            with_callback(trainer, _MuonCallback(muon, plan, later_clip)),
            override_attributes(trainer.args, {"max_grad_norm": 0.0} if later_clip else {}),
        ):
            yield muon.parts


class _MuonCallback(TrainerCallback):
    def __init__(self, muon: MuonSteps, plan: TrainingPlan, max_grad_norm: float) -> None:
        self._max_grad_norm = max_grad_norm
        self._muon = muon
        self._plan = plan

    def on_pre_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **given: Any) -> None:  # noqa: ARG002
        """The Trainer has already divided the gradients by any float16 loss scale."""
        rate = float(given["optimizer"].param_groups[0].get("lr", self._plan.learning_rate) or 0.0)
        self._muon.step(state.global_step, state.max_steps, rate, float)  # without damping, no loss is read
        if self._max_grad_norm > 0:
            torch.nn.utils.clip_grad_norm_(given["model"].parameters(), self._max_grad_norm)
        for parameter in self._muon.parameters:  # the user's optimizer holds them too, and must skip them
            parameter.grad = None

    def on_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        self._muon.correct_drift(state.max_steps)
