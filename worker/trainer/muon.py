"""Muon for the core matrices that are trained with a slice: momentum, orthogonalized by Newton-Schulz iterations.

A step changes every singular direction of a core's gradient by about the same amount, so the weak directions learn as
fast as the strong ones. The iteration's coefficients are from Jordan et al., "Muon" (2024). `torch.optim.Muon` is not
used: it computes in bfloat16, which is slow on most CPUs and on older GPUs, and it handles one matrix at a time.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from transformers import TrainerCallback, TrainerState, TrainingArguments

from raflora.common.lora.core_matrix import CORE_STEP
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.model.core_with_slice import core_parameters

MOMENTUM = 0.8  # lower than Muon's usual 0.95, because a round may have only a few steps
_ITERATIONS = 5
_COEFFICIENTS = 3.4445, -4.7750, 2.0315


@contextmanager
def muon_for_cores(trainer: Any, model: torch.nn.Module, plan: TrainingPlan) -> Iterator[None]:
    """Within the context, train the model's core matrices with Muon if the plan says so."""
    cores = core_parameters(model) if plan.muon_step else []
    if not cores:
        yield
        return
    callback = _MuonCallback(cores, plan.muon_step)
    trainer.add_callback(callback)
    try:
        yield
    finally:
        trainer.remove_callback(callback)


def orthogonalized(matrices: torch.Tensor) -> torch.Tensor:
    """Return a batch of square matrices with their singular values, except for tiny ones, moved close to 1."""
    linear, cubic, quintic = _COEFFICIENTS
    result = matrices / torch.linalg.matrix_norm(matrices, keepdim=True).clamp(min=1e-20)
    for _ in range(_ITERATIONS):
        gram = result @ result.mT
        result = torch.baddbmm(result, torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic), result, beta=linear)
    return result


class _MuonCallback(TrainerCallback):
    """A callback that steps the cores and removes their gradients, so that any optimizer of the Trainer skips them."""

    def __init__(self, cores: list[torch.Tensor], step_size: float) -> None:
        self._cores = cores
        self._step_size = step_size
        self._velocity = cores[0].new_zeros(len(cores), *cores[0].shape)

    def on_pre_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:
        """Take a step with Nesterov momentum. The gradients are already accumulated, unscaled and clipped."""
        found = [torch.zeros_like(core) if core.grad is None else core.grad for core in self._cores]
        gradients = torch.stack([gradient.to(self._velocity.device) for gradient in found])
        # In float16, an overflow makes the Trainer skip the step.
        is_finite = gradients.isfinite().all()
        gradients = torch.where(is_finite, gradients, 0.0)
        self._velocity.mul_(MOMENTUM).add_(gradients)
        steps = orthogonalized(gradients.add_(self._velocity, alpha=MOMENTUM)) * is_finite
        warmed_up = min(1.0, state.global_step / args.warmup_steps) if args.warmup_steps else 1.0
        for core, step in zip(self._cores, steps, strict=True):
            core.detach().sub_(step.to(core.device), alpha=warmed_up * self._step_size / CORE_STEP)
            core.grad = None
