"""Per-example gradients from a single backward pass over a batch.

An example's gradient for a Linear layer is the outer product of the output gradient and the input, summed over
positions. Each trainable layer stores these two tensors or their product, whichever is smaller, instead of the batch
gradient. For a LoRA factor and a long text that is the product, so no activation outlives its layer's backward pass.
This module is independent of noise and tasks.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from raflora.worker.trainer.model.needed_tokens import SEPARATES_EXAMPLES
from raflora.worker.trainer.tasks.task import ModelError


@dataclass(frozen=True)
class ExampleGradient:
    """The per-example gradients of one parameter in factored form, back^T @ into, in float32."""

    back: torch.Tensor  # output gradients: [examples, positions, out]
    into: torch.Tensor  # inputs: [examples, positions, in]; for a bias, ones of shape [examples, positions, 1]
    shape: torch.Size  # the parameter's shape

    def dense(self) -> torch.Tensor:
        """Materialize the gradients as a tensor of shape [examples, *shape]."""
        return torch.bmm(self.back.transpose(1, 2), self.into).view(-1, *self.shape)

    def squares(self) -> torch.Tensor:
        """Return the squared norm of each example's gradient, with shape [examples]."""
        gram = torch.bmm(self.back, self.back.transpose(1, 2)) * torch.bmm(self.into, self.into.transpose(1, 2))
        return gram.sum(dim=(1, 2)).clamp_min(0.0)

    def total(self, shares: torch.Tensor) -> torch.Tensor:
        """Return the sum of the gradients weighted by `shares` [examples]. One with weight 0 may be non-finite."""
        is_in = (shares > 0)[:, None, None]
        back = torch.where(is_in, self.back * shares[:, None, None], 0.0).flatten(0, 1)
        return (back.T @ torch.where(is_in, self.into, 0.0).flatten(0, 1)).view(self.shape)

    def joined(self, other: ExampleGradient) -> ExampleGradient:
        """Combine the gradients of a layer that was called twice."""
        back = torch.cat((self.back, other.back), dim=1)
        into = torch.cat((self.into, other.into), dim=1)
        return ExampleGradient(back, into, self.shape)

    def smallest(self) -> ExampleGradient | DenseGradient:
        """Return the form that takes less memory."""
        is_larger = self.back.numel() + self.into.numel() > len(self.back) * self.shape.numel()
        return DenseGradient(self.dense()) if is_larger else self


@dataclass(frozen=True)
class DenseGradient:
    """The per-example gradients of one parameter, in float32. The methods are those of `ExampleGradient`."""

    values: torch.Tensor  # [examples, *shape]

    def dense(self) -> torch.Tensor:
        """Return the gradients."""
        return self.values

    def squares(self) -> torch.Tensor:
        """Return the squared norm of each example's gradient."""
        return self.values.flatten(1).square().sum(dim=1)

    def total(self, shares: torch.Tensor) -> torch.Tensor:
        """Return the sum of the gradients weighted by `shares`."""
        return (shares @ torch.where(shares[:, None] > 0, self.values.flatten(1), 0.0)).view(self.values.shape[1:])


Gradients = Mapping[torch.Tensor, ExampleGradient | DenseGradient]  # by parameter


class NotPrivate(ModelError):
    """The model or its settings are incompatible with differential privacy. The message names the cause."""

    reason = "not_private"


class ExampleGradients:
    """A collector of per-example gradients. Call `taken` after each backward pass of the sum of the losses."""

    def __init__(self, layers: Mapping[str, nn.Linear]) -> None:
        self.trained: dict[torch.Tensor, str] = {
            parameter: f"{name}.{own}"
            for name, layer in layers.items()
            for own, parameter in layer.named_parameters()
            if parameter.requires_grad
        }
        self._num_examples = 0
        self._found: dict[torch.Tensor, ExampleGradient | DenseGradient] = {}

    def expect(self, num_examples: int) -> None:
        """Reset the collector for a batch of this many examples."""
        self._num_examples = num_examples
        self._found = {}

    def taken(self) -> Gradients:
        """Return and clear the gradients of the last backward pass, without unused parameters. Raises NotPrivate."""
        for parameter, name in self.trained.items():
            if parameter.grad is not None:
                parameter.grad = None
                raise NotPrivate(
                    f"policy.privacy: {name} is used outside its own layer (tied weights, or a kernel that reads them "
                    "directly), so per-example gradients are not available; exclude it from training"
                )
        found = self._found
        self._found = {}
        return found

    def note(self, layer: nn.Linear, inputs: torch.Tensor, gradient: torch.Tensor) -> None:
        """Record a layer's inputs [examples, ..., in] and output gradient [examples, ..., out]. Raises NotPrivate.

        A single example may have any shape, such as windows, flattened tokens, or the tokens that an expert gets.
        """
        count = self._num_examples
        if count > 1 and (inputs.ndim < 2 or len(inputs) != count):
            raise NotPrivate(
                f"policy.privacy: {self._name_of(layer)} gets examples mixed with each other ({tuple(inputs.shape)} "
                f"for {count} examples), so one example's influence cannot be bounded; do not train it"
            )
        # A two-dimensional input counts as one position per example.
        into = inputs.detach().reshape(count, -1, inputs.shape[-1]).float()
        back = gradient.detach().reshape(count, -1, gradient.shape[-1]).float()
        if layer.weight.requires_grad:
            self._add(layer.weight, ExampleGradient(back, into, layer.weight.shape))
        if layer.bias is not None and layer.bias.requires_grad:
            self._add(layer.bias, ExampleGradient(back, torch.ones_like(into[..., :1]), layer.bias.shape))

    def _add(self, parameter: torch.Tensor, gradient: ExampleGradient) -> None:
        known = self._found.get(parameter)
        if isinstance(known, DenseGradient):
            self._found[parameter] = DenseGradient(known.values + gradient.dense())
        else:
            self._found[parameter] = (gradient if known is None else known.joined(gradient)).smallest()

    def _name_of(self, layer: nn.Linear) -> str:
        return self.trained.get(layer.weight) or self.trained[layer.bias]


@contextmanager
def example_gradients(model: nn.Module) -> Iterator[ExampleGradients]:
    """Within the context, collect per-example gradients instead of setting `.grad`. Raises NotPrivate."""
    layers: dict[str, Any] = {}
    for name, layer in model.named_modules():
        if any(p.requires_grad for p in layer.parameters(recurse=False)):
            if not isinstance(layer, nn.Linear) or type(layer).forward is not nn.Linear.forward:
                raise NotPrivate(
                    f"policy.privacy: {name} is a {type(layer).__name__}; only Linear layers can be trained with "
                    "differential privacy: choose other target_modules or modules_to_save"
                )
            layers[name] = layer
    collected = ExampleGradients(layers)
    for layer in layers.values():
        layer.forward = partial(_forward, layer, collected)
    token = SEPARATES_EXAMPLES.set(True)
    try:
        yield collected
    finally:
        SEPARATES_EXAMPLES.reset(token)
        for layer in layers.values():
            del layer.forward


def _forward(layer: nn.Linear, collected: ExampleGradients, inputs: torch.Tensor) -> torch.Tensor:
    outputs: torch.Tensor = _Linear.apply(inputs, layer.weight, layer.bias, partial(collected.note, layer))
    return outputs


class _Linear(torch.autograd.Function):
    """`functional.linear` with a per-example backward pass. It uses save_for_backward, so checkpointing works."""

    @staticmethod
    def forward(ctx: Any, inputs: Any, weight: Any, bias: Any, note: Any) -> Any:
        """Map [..., in] to [..., out]."""
        ctx.save_for_backward(inputs, weight)
        ctx.note = note
        return functional.linear(inputs, weight, bias)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        """Return only the input gradient, and pass the factors of the parameter gradients to the collector."""
        (gradient,) = gradients
        inputs, weight = ctx.saved_tensors
        ctx.note(inputs, gradient)
        below = (gradient @ weight.to(gradient.dtype)).to(inputs.dtype) if ctx.needs_input_grad[0] else None
        return below, None, None, None
