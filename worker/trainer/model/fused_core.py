"""A layer's slice, remainder and core matrix as one autograd function, for the steps of a built-in task.

With small batches, a fast GPU waits for the CPU to launch each operator. PEFT's forward pass plus the hook of
core_with_slice.py, differentiated by autograd, launch a dozen more per layer than plain LoRA. The same products, with
the additions and scalings folded into them, need far fewer. Only the rounding differs.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from raflora.common.recipe.versions import Recipe
from raflora.worker.trainer.model.host_factors import weight_for

type InputObserver = Callable[[torch.Tensor, torch.Tensor], None]  # of a core's input and its output's gradient


@dataclass(frozen=True)
class FusedCore:
    """A PEFT `LoraVariant`, which a layer calls in place of its own LoRA term. It supports no dropout or merging."""

    into: torch.Tensor  # V, [global_rank, in_features], in the compute dtype like the next two
    out: torch.Tensor  # U, [out_features, global_rank]
    frozen: torch.Tensor  # the remainder's strengths, as a diagonal matrix
    core: torch.Tensor  # the parameter K / core_step
    observe: InputObserver | None = None

    def forward(self, layer: Any, active_adapter: str, x: torch.Tensor, result: torch.Tensor, **_: Any) -> Any:
        """Return result + s B A x + U (frozen + K) V x."""
        dtype = self.into.dtype
        factors = (weight_for(each[active_adapter], x.device, dtype) for each in (layer.lora_A, layer.lora_B))
        arguments = result.to(dtype), x.to(dtype), *factors, self.core, self, layer.scaling[active_adapter]
        return _Addition.apply(*arguments).to(result.dtype)


class _Addition(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, *arguments: Any) -> Any:
        result, inputs, lora_A, lora_B, core, bases, scaling = arguments
        rows = inputs.flatten(0, -2)
        lora_A = lora_A.to(inputs.dtype)
        lora_B = lora_B.to(inputs.dtype)
        between = torch.add(bases.frozen, core, alpha=Recipe.core_step, out=torch.empty_like(bases.frozen))
        own = rows @ lora_A.T
        shared = rows @ bases.into.T
        ctx.save_for_backward(rows, own, shared, lora_A, lora_B, between)
        ctx.bases = bases
        ctx.scaling = scaling
        total = torch.empty_like(result, memory_format=torch.contiguous_format)  # a view could not be changed in place
        flat = torch.addmm(result.flatten(0, -2), own, lora_B.T, alpha=scaling, out=total.flatten(0, -2))
        flat.addmm_(shared @ between.T, bases.out.T)
        return total

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        (gradient,) = gradients
        (rows, own, shared, lora_A, lora_B, between) = ctx.saved_tensors
        back = gradient.flatten(0, -2)
        (_, needs_inputs, needs_lora_A, *_) = ctx.needs_input_grad
        of_own = _product(back, lora_B, ctx.scaling)
        of_mixed = back @ ctx.bases.out
        if ctx.bases.observe is not None:
            ctx.bases.observe(shared, of_mixed)
        below = None
        if needs_inputs:
            below = (of_own @ lora_A).addmm_(of_mixed @ between, ctx.bases.into)
            below = below.view(*gradient.shape[:-1], rows.shape[1])
        of_lora_A = of_own.T @ rows if needs_lora_A else None
        of_lora_B = _product(back.T, own, ctx.scaling)
        if shared.dtype == torch.float16:  # between bases from the data, the core's gradient is the first to overflow
            of_mixed = of_mixed.float()
            shared = shared.float()
        return gradient, below, of_lora_A, of_lora_B, _product(of_mixed.T, shared, Recipe.core_step), None, None


def _product(left: torch.Tensor, right: torch.Tensor, factor: float) -> torch.Tensor:
    """Return factor * left @ right in one operator. With beta = 0, the uninitialized values are not read."""
    return left.new_empty(len(left), right.shape[1]).addmm_(left, right, beta=0, alpha=factor)
