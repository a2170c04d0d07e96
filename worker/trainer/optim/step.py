"""The choice of a round's training step, between two kinds of Muon.

- adapter_muon.py, that of recipe 5: Muon moves lora_A, lora_B and the core matrix of every layer.
- core_muon.py, the default of other tasks: Muon moves the core matrices, and AdamW the slice.

Both work in callbacks of transformers' Trainer, which runs the forward and backward passes and owns AdamW.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.rules import slice_rate
from raflora.worker.trainer.attributes import override_attributes, with_callback
from raflora.worker.trainer.checkpoints import Resumable
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.model.core_with_slice import named_cores
from raflora.worker.trainer.optim.adapter_muon import muon_for_adapter
from raflora.worker.trainer.optim.core_muon import CoreStep
from raflora.worker.trainer.optim.drift_correction import corrected_drift
from raflora.worker.trainer.optim.kept_momentum import KeptMomentum
from raflora.worker.trainer.optim.muon import Damping, Muon, Whitening


@dataclass(frozen=True)
class StepOptions:
    """What the steps need besides the plan. The first two fields are for `muon_for_adapter`, the rest for the other."""

    group: Group = SINGLE_PROCESS
    momentum: KeptMomentum | None = None
    full_loss: float = 0.0  # see Damping, also for the next
    is_squared_error: bool = False
    whitening: Whitening | None = None
    slows_slice: bool = False  # otherwise the Trainer's learning rate is already that of the slice


def muon_steps(
    trainer: Any, model: torch.nn.Module, plan: TrainingPlan, options: StepOptions
) -> AbstractContextManager[list[Resumable]]:
    """Return a context in which the Trainer takes the plan's steps. It yields the parts that a checkpoint must hold."""
    if plan.uses_adapter_muon:
        return muon_for_adapter(trainer, model, plan, options.group, options.momentum)
    return _core_steps(trainer, model, plan, options) if plan.muon_step and named_cores(model) else nullcontext([])


@contextmanager
def _core_steps(
    trainer: Any, model: torch.nn.Module, plan: TrainingPlan, options: StepOptions
) -> Iterator[list[Resumable]]:
    damping = Damping(options.full_loss, options.is_squared_error)
    muon = Muon(named_cores(model), plan.recipe, damping, options.whitening)
    rate = slice_rate(plan.recipe, corrects_drift=plan.corrects_drift) if options.slows_slice else 1.0
    step = CoreStep(trainer, plan, muon, rate=rate)
    with (
        with_callback(trainer, step),
        corrected_drift(trainer, model) as drift,
        override_attributes(trainer, {"training_step": step.training_step}),
        override_attributes(trainer.args, {"max_grad_norm": 0.0}),  # the step clips
    ):
        yield [muon, drift]
