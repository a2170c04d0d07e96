"""The training step of `training.optimizer = "muon"`: Muon for lora_A, lora_B and the core matrix of every layer.

common/recipe/chat.py has the sizes of the steps. The only state is one momentum per value, half of AdamW's.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import sqrt
from typing import Any

import torch

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.chat import MatrixKind, Role, matrix_step
from raflora.worker.trainer.model.core_with_slice import core_of
from raflora.worker.trainer.optim.muon import orthogonalized
from raflora.worker.trainer.optim.weight_scale import WeightScale, scale_without_records

_BATCH_VALUES = 1 << 22  # are orthogonalized together, which bounds the temporary memory


@dataclass(frozen=True)
class _Batch:
    """Parameters of one kind and on one device."""

    kind: MatrixKind
    parameters: Sequence[torch.Tensor]
    velocity: torch.Tensor  # beside the parameters, which may be in main memory


class AdapterMuon(torch.optim.Optimizer):
    """Muon for the matrices of these PEFT layers. Its group holds the round's `total_steps` beside the rate."""

    def __init__(self, layers: Sequence[Any], plan: TrainingPlan, scale: WeightScale, device: torch.device) -> None:
        self._batches = list(_batches_of(layers))
        parameters = [parameter for batch in self._batches for parameter in batch.parameters]
        super().__init__([{"params": parameters}], {"lr": plan.learning_rate, "total_steps": 1})
        self._plan = plan
        self._num_layers = len(layers)
        self._device = device
        self._measurement = scale
        self._scale = 0.0

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override] # noqa: ARG002 # it needs no loss
        """Take a step, whose length does not depend on the gradient's."""
        plan = self._plan
        (group,) = self.param_groups
        self._scale = self._scale or self._measurement.result()
        for batch in self._batches:
            step = matrix_step(plan.recipe, batch.kind, group["total_steps"], self._scale, self._num_layers)
            parameters = list(batch.parameters)
            if plan.weight_decay:
                torch._foreach_mul_(parameters, 1 - group["lr"] * plan.weight_decay)
            torch._foreach_sub_(parameters, list(self._directions(batch)), alpha=group["lr"] * step)

    def snapshot(self) -> dict[str, torch.Tensor]:
        """See Resumable."""
        velocities = {f"muon/velocity/{number}": batch.velocity for number, batch in enumerate(self._batches)}
        return {**velocities, "muon/scale": torch.tensor(self._scale, dtype=torch.float64)}

    def restore(self, saved: Mapping[str, torch.Tensor]) -> None:
        """See Resumable."""
        for number, batch in enumerate(self._batches):
            batch.velocity.copy_(saved[f"muon/velocity/{number}"])
        self._scale = float(saved["muon/scale"])

    def _directions(self, batch: _Batch) -> torch.Tensor:
        """Return the orthogonalized Nesterov momentum, or zero where a gradient is missing or has overflowed."""
        momentum = self._plan.recipe.muon_momentum
        gradients = torch.stack([torch.zeros_like(p) if p.grad is None else p.grad for p in batch.parameters]).float()
        norms = torch.linalg.matrix_norm(gradients, keepdim=True)
        is_usable = norms.isfinite() & (norms > 0)
        gradients = torch.where(is_usable, gradients / norms, 0.0)
        batch.velocity.mul_(momentum).add_(gradients)
        gradients.add_(batch.velocity, alpha=momentum).mul_(is_usable)
        is_tall = batch.kind.role is Role.LORA_B
        if gradients.device.type == "cpu":  # offloaded factors leave the matrix products to the GPU
            gradients = gradients.to(self._device)
        wide = orthogonalized(gradients.mT if is_tall else gradients, int(self._plan.recipe.orthogonalizations))
        return (wide.mT.contiguous() if is_tall else wide).to(batch.velocity.device)


def adamw_shares(
    layers: Sequence[Any], plan: TrainingPlan, steps: int, like: torch.Tensor
) -> dict[torch.Tensor, float]:
    """Return the share of the learning rate at which AdamW moves each factor no further than Muon would.

    AdamW's step grows with a layer's width, so the noise of a DP-SGD site would drown the other sites' training.
    """
    if not plan.uses_adapter_muon:
        return {}
    scale = scale_without_records(layers, like)
    shares = {}
    for kind, parameter in (each for layer in layers for each in _matrices_of(layer)):
        step = matrix_step(plan.recipe, replace(kind, rank_share=1.0), steps, scale, len(layers))
        shares[parameter] = min(1.0, step / sqrt(kind.width))
    return shares


def _batches_of(layers: Sequence[Any]) -> Iterator[_Batch]:
    alike: dict[tuple[MatrixKind, torch.device], list[torch.Tensor]] = defaultdict(list)
    for layer in layers:
        for kind, parameter in _matrices_of(layer):
            if parameter.requires_grad:
                alike[kind, parameter.device].append(parameter)
    for (kind, device), parameters in alike.items():
        count = max(1, _BATCH_VALUES // parameters[0].numel())
        for start in range(0, len(parameters), count):
            batch = parameters[start : start + count]
            yield _Batch(kind, batch, torch.zeros(len(batch), *batch[0].shape, device=device))


def _matrices_of(layer: Any) -> Iterator[tuple[MatrixKind, torch.Tensor]]:
    for name in (name for name in layer.active_adapters if name in layer.lora_A):
        rank = len(layer.lora_A[name].weight)
        core = core_of(layer)
        share = 1.0 if core is None else rank / len(core)
        yield MatrixKind(Role.LORA_A, share, layer.in_features), layer.lora_A[name].weight
        yield MatrixKind(Role.LORA_B, share, layer.out_features, layer.scaling[name]), layer.lora_B[name].weight
        if core is not None:
            yield MatrixKind(Role.CORE, share, len(core)), core
