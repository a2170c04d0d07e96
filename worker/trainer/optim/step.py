"""The choice of a round's training step, between two kinds of Muon.

- adapter_muon.py, that of recipe 5: Muon moves lora_A, lora_B and the core matrix of every layer.
- core_muon.py, the default of other tasks: Muon moves the core matrices, and AdamW the slice.

Both work in callbacks of transformers' Trainer, which runs the forward and backward passes and owns AdamW.
"""

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch

from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.checkpoints import Resumable
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.optim.adapter_muon import muon_for_adapter
from raflora.worker.trainer.optim.core_muon import muon_for_cores
from raflora.worker.trainer.optim.kept_momentum import KeptMomentum
from raflora.worker.trainer.optim.muon import Whitening


@dataclass(frozen=True)
class StepOptions:
    """What the steps need besides the plan. The first two fields are for `muon_for_adapter`, the rest for the other."""

    group: Group = SINGLE_PROCESS
    momentum: KeptMomentum | None = None
    full_loss: float = 0.0
    is_squared_error: bool = False
    whitening: Whitening | None = None
    slows_slice: bool = False


def muon_steps(
    trainer: Any, model: torch.nn.Module, plan: TrainingPlan, options: StepOptions
) -> AbstractContextManager[list[Resumable]]:
    """Return a context in which the Trainer takes the plan's steps. It yields the parts that a checkpoint must hold."""
    if plan.uses_adapter_muon:
        return muon_for_adapter(trainer, model, plan, options.group, options.momentum)
    return muon_for_cores(
        trainer,
        model,
        plan,
        options.full_loss,
        is_squared_error=options.is_squared_error,
        whitening=options.whitening,
        slows_slice=options.slows_slice,
    )
