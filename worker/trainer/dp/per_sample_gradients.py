"""The gradient of each single example, from one backward pass of a batch.

An example's gradient of a Linear layer is the product of what came back and what went in, summed over its positions.
While it lasts each trained layer keeps these two in place of their sum over the batch. Norms and weighted sums follow
from them, so that a gradient for each example is hardly ever in memory. Nothing here knows of noise or of tasks.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from raflora.worker.trainer.tasks.task import ModelError


@dataclass(frozen=True)
class ExampleGradient:
    """Of one parameter, for each example: back^T into, in float32."""

    back: torch.Tensor  # [examples, positions, out]
    into: torch.Tensor  # [examples, positions, in]; of a bias [examples, positions, 1], all ones
    shape: torch.Size  # the parameter's

    def dense(self) -> torch.Tensor:
        """[examples, *shape]."""
        return torch.bmm(self.back.transpose(1, 2), self.into).view(-1, *self.shape)

    def squares(self) -> torch.Tensor:
        """The squared norm of each [examples]."""
        (_, positions, out_features), in_features = self.back.shape, self.into.shape[-1]
        if positions * (out_features + in_features) > out_features * in_features:
            return self.dense().flatten(1).square().sum(dim=1)
        # Fewer numbers: how alike two positions are in what came back, times how alike in what went in.
        alike = torch.bmm(self.back, self.back.transpose(1, 2)) * torch.bmm(self.into, self.into.transpose(1, 2))
        return alike.sum(dim=(1, 2)).clamp_min(0.0)

    def total(self, shares: torch.Tensor) -> torch.Tensor:
        """The sum over all examples, each times its share [examples]; one whose share is 0 may hold any number."""
        is_in = (shares > 0)[:, None, None]
        back = torch.where(is_in, self.back * shares[:, None, None], 0.0).flatten(0, 1)
        return (back.T @ torch.where(is_in, self.into, 0.0).flatten(0, 1)).view(self.shape)

    def joined(self, other: "ExampleGradient") -> "ExampleGradient":
        """Of a layer that was used twice."""
        back, into = torch.cat((self.back, other.back), dim=1), torch.cat((self.into, other.into), dim=1)
        return ExampleGradient(back, into, self.shape)


Gradients = Mapping[torch.Tensor, ExampleGradient]  # by parameter


class NotPrivate(ModelError):
    """Something in this model or its settings cannot be covered by differential privacy; the message names it."""

    reason = "not_private"


class ExampleGradients:
    """Collects what the layers find; `taken` after each backward pass of a SUM of the examples' losses."""

    def __init__(self, layers: Mapping[str, nn.Linear]) -> None:
        self.trained: dict[torch.Tensor, str] = {
            parameter: f"{name}.{own}"
            for name, layer in layers.items()
            for own, parameter in layer.named_parameters()
            if parameter.requires_grad
        }
        self._num_examples = 0
        self._found: dict[torch.Tensor, ExampleGradient] = {}

    def expect(self, num_examples: int) -> None:
        """Says of how many examples the next batch is."""
        self._num_examples, self._found = num_examples, {}

    def taken(self) -> Gradients:
        """Those of the last backward pass; a parameter that no example used is not among them. Raises NotPrivate."""
        for parameter, name in self.trained.items():
            if parameter.grad is not None:
                parameter.grad = None
                raise NotPrivate(
                    f"policy.privacy: {name} is used outside its own layer (weights that are shared, or a kernel that "
                    "takes them), where no gradient of a single example can be had; leave it out of what is trained"
                )
        found, self._found = self._found, {}
        return found

    def note(self, layer: nn.Linear, inputs: torch.Tensor, gradient: torch.Tensor) -> None:
        """What went into a layer [examples, ..., in], and what came back [examples, ..., out]. Raises NotPrivate."""
        if inputs.ndim < 2 or len(inputs) != self._num_examples:
            raise NotPrivate(
                f"policy.privacy: {self._name_of(layer)} gets examples mixed with each other ({tuple(inputs.shape)} "
                f"for {self._num_examples} examples), so what one of them changes cannot be bounded; do not train it"
            )
        # Without an axis between it is one position.
        into = inputs.detach().reshape(len(inputs), -1, inputs.shape[-1]).float()
        back = gradient.detach().reshape(len(gradient), -1, gradient.shape[-1]).float()
        if layer.weight.requires_grad:
            self._add(layer.weight, ExampleGradient(back, into, layer.weight.shape))
        if layer.bias is not None and layer.bias.requires_grad:
            self._add(layer.bias, ExampleGradient(back, torch.ones_like(into[..., :1]), layer.bias.shape))

    def _add(self, parameter: torch.Tensor, gradient: ExampleGradient) -> None:
        known = self._found.get(parameter)
        self._found[parameter] = gradient if known is None else known.joined(gradient)

    def _name_of(self, layer: nn.Linear) -> str:
        return self.trained.get(layer.weight) or self.trained[layer.bias]


@contextmanager
def example_gradients(model: nn.Module) -> Iterator[ExampleGradients]:
    """While it lasts, what is trained collects its examples' gradients and gets none itself. Raises NotPrivate."""
    layers: dict[str, Any] = {}
    for name, layer in model.named_modules():
        if any(p.requires_grad for p in layer.parameters(recurse=False)):
            if not isinstance(layer, nn.Linear) or type(layer).forward is not nn.Linear.forward:
                raise NotPrivate(
                    f"policy.privacy: {name} is a {type(layer).__name__}; only what lies in Linear layers can be "
                    "trained under differential privacy: other target_modules or modules_to_save are needed"
                )
            layers[name] = layer
    collected = ExampleGradients(layers)
    for layer in layers.values():
        layer.forward = partial(_forward, layer, collected)
    try:
        yield collected
    finally:
        for layer in layers.values():
            del layer.forward


def _forward(layer: nn.Linear, collected: ExampleGradients, inputs: torch.Tensor) -> torch.Tensor:
    outputs: torch.Tensor = _Linear.apply(inputs, layer.weight, layer.bias, partial(collected.note, layer))  # type: ignore[no-untyped-call]
    return outputs


class _Linear(torch.autograd.Function):
    """As functional.linear. What it keeps for the way back is kept as any layer's, so it can be recomputed, too."""

    @staticmethod
    def forward(ctx: Any, inputs: Any, weight: Any, bias: Any, note: Any) -> Any:
        """[..., in] to [..., out]."""
        ctx.save_for_backward(inputs, weight)
        ctx.note = note
        return functional.linear(inputs, weight, bias)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        """Of the inputs alone; the layer's own go to whoever collects them."""
        (gradient,) = gradients
        inputs, weight = ctx.saved_tensors
        ctx.note(inputs, gradient)
        below = (gradient @ weight.to(gradient.dtype)).to(inputs.dtype) if ctx.needs_input_grad[0] else None
        return below, None, None, None
