"""A layer's slice, remainder and core matrix as one pair of factors, for the steps of a built-in task.

    s B A + U M V  =  [s B, U] [A; M V]  =  [s B, U M] [A; V]        with M = the remainder's strengths + K

With short texts, a GPU waits for each operator to be launched. The pair takes the six products of plain LoRA, and all
layers of one shape are folded together, once per step. M joins the narrower side, whose whole gradient is needed. That
side and its gradient take 0.4 GB for an 8B model at a global rank of 128, so a model that saves memory computes as
core_with_slice.py says.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from raflora.common.recipe.versions import Recipe
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.core_with_slice import CoreBeside

_CALL_VARIANTS = ("Linear", "Linear4bit", "Linear8bitLt")  # other layers of PEFT may ignore `lora_variant`


class FoldedFactors:
    """The folded layers of a model. Their parameters get gradients only from `unfold`."""

    def __init__(self, stacks: Sequence[_Stack]) -> None:
        self._stacks = stacks

    def fold(self) -> None:
        """Compute the pairs from the parameters, before a step's first pass."""
        for stack in self._stacks:
            stack.fold()

    def unfold(self) -> None:
        """Add the pairs' gradients to those of the parameters, after each backward pass."""
        for stack in self._stacks:
            stack.unfold()


@contextmanager
def folded_factors(model: AdaptedModel, *, is_sharded: bool = False) -> Iterator[FoldedFactors]:
    """Fold the layers that have a core matrix within the context. The model must not be moved or merged in it."""
    saves_memory = is_sharded or model.has_host_factors or model.base.is_activation_checkpointing
    alike: dict[Any, list[CoreBeside]] = defaultdict(list)
    for core in () if saves_memory else model.remainder:
        if isinstance(core, CoreBeside) and _can_fold(core):
            layer = core.layer
            trained = tuple(each.requires_grad for each in _parameters_of(core))
            alike[layer.in_features, layer.out_features, layer.scaling[core.adapter_name], trained].append(core)
    stacks = [_Stack(cores) for cores in alike.values()]
    with ExitStack() as contexts:
        for stack in stacks:
            for core, pair in zip(stack.cores, stack.pairs, strict=True):
                contexts.enter_context(core.replaced_by(pair))
        yield FoldedFactors(stacks)


def _can_fold(core: CoreBeside) -> bool:
    has_dropout = not isinstance(core.layer.lora_dropout[core.adapter_name], nn.Identity)
    return type(core.layer).__name__ in _CALL_VARIANTS and not has_dropout


def _parameters_of(core: CoreBeside) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    return core.layer.lora_A[core.adapter_name].weight, core.layer.lora_B[core.adapter_name].weight, core.parameter


class _Stack:
    """Layers of one shape. Both sides hold a direction per row, the slice's first: [layers, directions, width]."""

    def __init__(self, cores: Sequence[CoreBeside]) -> None:
        first = cores[0]
        self.cores = cores
        self._lora_A, self._lora_B, self._cores = zip(*map(_parameters_of, cores), strict=True)
        self._rank = rank = len(self._lora_A[0])
        self._scaling = first.layer.scaling[first.adapter_name]
        self._folds_input = first.layer.in_features <= first.layer.out_features
        self._into = _below_slice([core.bases[0] for core in cores], rank)
        self._out = _below_slice([core.bases[1].T for core in cores], rank)
        narrow = self._into if self._folds_input else self._out
        self._bases = narrow[:, rank:].clone()  # folding overwrites them there
        inputs = self._bases if self._folds_input else self._into[:, rank:]
        outputs = self._out[:, rank:] if self._folds_input else self._bases
        for core, own_inputs, own_outputs in zip(cores, inputs, outputs, strict=True):
            core.bases = own_inputs, own_outputs.T  # which frees the layer's own copies
        is_trained = any(each.requires_grad for each in _parameters_of(first))
        self.pairs = [self._pair(*sides, is_trained=is_trained) for sides in zip(self._into, self._out, strict=True)]

    def _pair(self, into: torch.Tensor, out: torch.Tensor, *, is_trained: bool) -> _Pair:
        def leaf_for(side: torch.Tensor, *, is_folded: bool) -> torch.Tensor:
            # The core's gradient is the first to overflow in float16.
            dtype = torch.float32 if is_folded and side.dtype == torch.float16 else side.dtype
            shape = side.shape if is_folded else side[: self._rank].shape
            return side.new_empty((), dtype=dtype).expand(shape).requires_grad_(is_trained)

        leaves = leaf_for(into, is_folded=self._folds_input), leaf_for(out, is_folded=not self._folds_input)
        return _Pair(into, out, *leaves)

    @torch.no_grad()
    def fold(self) -> None:
        rank = self._rank
        self._into[:, :rank] = torch.stack(self._lora_A)
        self._out[:, :rank] = torch.stack(self._lora_B).mT * self._scaling
        mixing = torch.stack([core.strengths for core in self.cores]) + Recipe.core_step * torch.stack(self._cores)
        mixing = mixing.to(self._bases.dtype)
        if self._folds_input:
            self._into[:, rank:] = mixing @ self._bases
        else:
            self._out[:, rank:] = mixing.mT @ self._bases

    @torch.no_grad()
    def unfold(self) -> None:
        rank = self._rank
        ran = [number for number, pair in enumerate(self.pairs) if pair.trained_into.grad is not None]
        if not ran:
            return
        of_into = _taken_gradients([pair.trained_into for pair in self.pairs])
        of_out = _taken_gradients([pair.trained_out for pair in self.pairs])
        if self._folds_input:
            of_cores = of_into[:, rank:] @ self._bases.to(of_into.dtype).mT
        else:
            of_cores = self._bases.to(of_out.dtype) @ of_out[:, rank:].mT
        found = of_into[:, :rank], of_out[:, :rank].mT, of_cores
        factors = 1.0, self._scaling, Recipe.core_step
        for parameters, stacked, factor in zip((self._lora_A, self._lora_B, self._cores), found, factors, strict=True):
            if parameters[0].requires_grad:
                gradients = stacked.float().contiguous() * factor
                _accumulate([(parameters[number], gradients[number]) for number in ran])


def _below_slice(bases: Sequence[torch.Tensor], rank: int) -> torch.Tensor:
    return nn.functional.pad(torch.stack(list(bases)), (0, 0, rank, 0))


def _taken_gradients(leaves: Sequence[torch.Tensor]) -> torch.Tensor:
    found = torch.stack([torch.zeros_like(leaf) if leaf.grad is None else leaf.grad for leaf in leaves])
    for leaf in leaves:
        leaf.grad = None
    return found


def _accumulate(gradients: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> None:
    earlier = [(parameter.grad, gradient) for parameter, gradient in gradients if parameter.grad is not None]
    if earlier:
        torch._foreach_add_(*zip(*earlier, strict=True))
    for parameter, gradient in gradients:
        if parameter.grad is None:
            parameter.grad = gradient


@dataclass(frozen=True)
class _Pair:
    """A PEFT `LoraVariant`, which a layer calls in place of its own LoRA term."""

    into: torch.Tensor  # [directions, in_features], in the compute dtype like the others
    out: torch.Tensor  # [directions, out_features]
    trained_into: torch.Tensor  # a leaf without values, which receives the gradient of the first rows of `into`
    trained_out: torch.Tensor

    def forward(self, _layer: Any, x: torch.Tensor, result: torch.Tensor, **_: Any) -> Any:
        dtype = self.into.dtype
        arguments = result.to(dtype), x.to(dtype), self.into, self.out, self.trained_into, self.trained_out
        return _Addition.apply(*arguments).to(result.dtype)


class _Addition(torch.autograd.Function):
    """Autograd would also compute a gradient for the frozen rows."""

    @staticmethod
    def forward(ctx: Any, *arguments: Any) -> Any:
        result, inputs, into, out, trained_into, trained_out = arguments
        rows = inputs.flatten(0, -2)
        hidden = rows @ into.T
        ctx.save_for_backward(rows, hidden, into, out)
        ctx.trained = [(len(leaf), leaf.dtype) for leaf in (trained_into, trained_out)]
        total = torch.empty_like(result, memory_format=torch.contiguous_format)  # a view could not be changed in place
        torch.addmm(result.flatten(0, -2), hidden, out, out=total.flatten(0, -2))
        return total

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        (gradient,) = gradients
        (rows, hidden, into, out) = ctx.saved_tensors
        (_, needs_inputs, _, _, is_trained, _) = ctx.needs_input_grad
        ((into_rows, into_dtype), (out_rows, out_dtype)) = ctx.trained
        back = gradient.flatten(0, -2)
        of_hidden = back @ out.T
        below = (of_hidden @ into).view(*gradient.shape[:-1], rows.shape[1]) if needs_inputs else None
        if not is_trained:
            return gradient, below, None, None, None, None
        of_into = of_hidden[:, :into_rows].T.to(into_dtype) @ rows.to(into_dtype)
        of_out = hidden[:, :out_rows].T.to(out_dtype) @ back.to(out_dtype)
        return gradient, below, None, None, of_into, of_out
