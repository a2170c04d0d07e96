"""Muon's part of a round's steps, which the loop and a user's Trainer share. There are two kinds of Muon:

- adapter_muon.py, that of recipe 5, moves lora_A, lora_B and the core matrix of every layer.
- core_muon.py, the default of other tasks, moves the core matrices, and leaves the slice to another optimizer.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

import torch
from peft.tuners.lora import LoraLayer

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.classifier import slice_rate
from raflora.worker.trainer.checkpoint_files import Resumable
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.model.core_with_slice import core_drifts, named_cores
from raflora.worker.trainer.modes import computing_device
from raflora.worker.trainer.optim.adapter_muon import AdapterMuon
from raflora.worker.trainer.optim.core_muon import CoreMuon, Damping
from raflora.worker.trainer.optim.drift_correction import DriftCorrection
from raflora.worker.trainer.optim.weight_scale import WeightScale


@dataclass(frozen=True)
class StepOptions:
    """What the steps need besides the plan. The first field is for AdapterMuon, the rest for CoreMuon."""

    group: Group = SINGLE_PROCESS
    damping: Damping = field(default_factory=Damping)
    slows_slice: bool = False  # otherwise the learning rate is already that of the slice


class MuonSteps:
    """The steps of one optimizer, or of none if the plan leaves all parameters to AdamW."""

    def __init__(self, optimizer: torch.optim.Optimizer | None, drift: DriftCorrection, slice_share: float) -> None:
        self.optimizer = optimizer
        self.parameters = {each for group in getattr(optimizer, "param_groups", ()) for each in group["params"]}
        self.parts: list[Resumable] = [each for each in (optimizer, drift) if isinstance(each, Resumable)]
        self._drift = drift
        self._slice_share = slice_share

    def step(self, done: int, total_steps: int, rate: float, read_loss: Callable[[], float]) -> float:
        """Move the matrices by their unclipped gradients. Return the share of `rate` for all other parameters."""
        if self.optimizer is None:
            return 1.0
        for group in self.optimizer.param_groups:
            group.update(lr=rate, done=done, total_steps=total_steps)
        self.optimizer.step(read_loss)
        return self._slice_share * self.optimizer.damping if isinstance(self.optimizer, CoreMuon) else 1.0

    def correct_drift(self, total_steps: int) -> None:
        """Add one step's part of the drift, after all optimizers have stepped."""
        self._drift.add(1.0 / total_steps)


@contextmanager
def muon_steps(model: torch.nn.Module, plan: TrainingPlan, options: StepOptions) -> Iterator[MuonSteps]:
    """Yield the plan's steps. At the end, the drift is removed again."""
    layers = [module for module in model.modules() if isinstance(module, LoraLayer)]
    cores = named_cores(model)
    with ExitStack() as stack:
        optimizer: torch.optim.Optimizer | None = None
        if plan.uses_adapter_muon:
            scale = WeightScale(layers, options.group)
            stack.callback(scale.remove_hooks)
            optimizer = AdapterMuon(layers, plan, scale, computing_device(model))
        elif plan.muon_step and cores:
            optimizer = CoreMuon(cores, plan, options.damping)
        drift = DriftCorrection(cores.values(), core_drifts(model) if optimizer else [])
        stack.callback(drift.undo)
        share = slice_rate(plan.recipe, corrects_drift=plan.corrects_drift) if options.slows_slice else 1.0
        yield MuonSteps(optimizer, drift, share)
