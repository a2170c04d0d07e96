"""Muon for the core matrices that are trained with a slice: momentum, orthogonalized by Newton-Schulz iterations.

A step changes every singular direction of a core's gradient by about the same amount, so the weak directions learn as
fast as the strong ones. common/recipe/classifier.py has its size. The slope there is the sum of <G, O> over the cores,
for the gradient G and the orthogonalized momentum O: the fall of the loss per unit step.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.classifier import StepFactors, scheduled_factors, step_size
from raflora.common.recipe.families import layer_factor
from raflora.worker.trainer.optim.muon import orthogonalized


@dataclass(frozen=True)
class Damping:
    """The rules that shorten all steps, the slice's too, as the loss falls."""

    # A site with one class always gains from moving every input toward that class, and would never yield to the sites
    # that this harms. Below this loss, the steps and the largest slope therefore shrink with it. 0: they do not.
    full_loss: float = 0.0
    # A squared error grows without bound when a step overshoots, and a ridge head leaves little of it. The fall that
    # the slope predicts is therefore at most the loss, as with a Polyak step.
    is_squared_error: bool = False

    @property
    def needs_loss(self) -> bool:
        """Whether any rule applies. Reading the loss waits for the GPU."""
        return bool(self.full_loss or self.is_squared_error)


class CoreMuon(torch.optim.Optimizer):
    """Muon with Nesterov momentum and a bounded slope, for square matrices of one size."""

    def __init__(self, cores: Mapping[str, torch.Tensor], plan: TrainingPlan, damping: Damping) -> None:
        """Optimize these parameters, by name. Each holds its core matrix divided by `Recipe.core_step`."""
        super().__init__(cores.values(), {})
        first = next(iter(cores.values()))
        self.damping = 1.0  # by which the last step was shortened
        self._cores = list(cores.values())
        self._plan = plan
        self._recipe = plan.recipe
        self._damping = damping
        self._layer_factors = first.new_tensor([layer_factor(name) for name in cores])[:, None, None]
        self._velocity = first.new_zeros(len(cores), *first.shape)
        self._slope = first.new_zeros(())
        self._loss = 0.0

    def step(self, closure: Any = None) -> None:  # type: ignore[override] # the loss is not returned
        """Step from the unclipped gradients, whose loss `closure` returns. The group says how many steps are `done`."""
        recipe = self._recipe
        (group,) = self.param_groups
        scheduled = scheduled_factors(self._plan, group["done"], group["total_steps"])
        found = [torch.zeros_like(core) if core.grad is None else core.grad for core in self._cores]
        gradients = torch.stack([each.to(self._velocity.device) for each in found]) / recipe.core_step
        is_finite = gradients.isfinite().all()  # in float16, a step that overflowed is skipped
        gradients = torch.where(is_finite, gradients, 0.0)
        self._velocity.mul_(recipe.muon_momentum).add_(gradients)
        directions = orthogonalized(gradients.add(self._velocity, alpha=recipe.muon_momentum))
        self._slope = torch.maximum(recipe.slope_decay * self._slope, (gradients * directions).sum())
        if self._damping.needs_loss:
            self._loss = max(recipe.slope_decay * self._loss, closure())
        # Orthogonalized momentum does not fade, so a layer that was skipped, as by LayerDrop, would keep moving.
        has_gradient = gradients.any(dim=(1, 2), keepdim=True)
        factors = replace(self._adapted(scheduled), layer=self._layer_factors * has_gradient)
        directions *= step_size(factors) / recipe.core_step
        cores = [core.detach() for core in self._cores]
        torch._foreach_sub_(cores, [step.to(core.device) for core, step in zip(cores, directions, strict=True)])
        self.damping = factors.damping

    def snapshot(self) -> dict[str, torch.Tensor]:
        """See Resumable."""
        loss = torch.tensor(self._loss, dtype=torch.float64)
        return {"muon/velocity": self._velocity, "muon/slope": self._slope, "muon/loss": loss}

    def restore(self, saved: Mapping[str, torch.Tensor]) -> None:
        """See Resumable."""
        self._velocity.copy_(saved["muon/velocity"])
        self._slope.copy_(saved["muon/slope"])
        self._loss = float(saved["muon/loss"])

    def _adapted(self, scheduled: StepFactors) -> StepFactors:
        """Add the two factors that depend on the data."""
        slope = self._slope
        kept = min(1.0, self._loss / self._damping.full_loss) if self._damping.full_loss else 1.0
        if_steep = kept * self._recipe.max_slope / slope.clamp(min=1e-20)
        share = torch.minimum(if_steep, slope / self._recipe.min_slope).clamp(max=1)
        if self._damping.is_squared_error:
            predicted_fall = float(step_size(scheduled) * share * slope)
            kept *= min(1.0, self._loss / max(predicted_fall, 1e-20))
        return replace(scheduled, damping=kept, slope=share)
