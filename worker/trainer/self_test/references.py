"""What Muon's first step and a private federation's sum of gradients must be, computed in another way on the CPU."""

import math
from collections.abc import Mapping, Sequence
from statistics import geometric_mean

import torch

from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.privacy.queries import SLOPE_WEIGHT
from raflora.common.recipe.chat import MatrixKind, Role, matrix_step
from raflora.common.recipe.classifier import length_factor
from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.core import live_cores
from raflora.worker.trainer.model.core_with_slice import named_cores
from raflora.worker.trainer.tasks.task import Collator


def first_muon_step(gradients: Mapping[str, torch.Tensor], plan: TrainingPlan) -> torch.Tensor:
    """Return the stacked core matrices after one step."""
    recipe = plan.recipe
    of_cores = torch.stack(list(gradients.values())).double() / recipe.core_step
    directions = _orthogonalized(of_cores, 5)
    slope = float((of_cores * directions).sum())
    step = plan.muon_step * length_factor(plan.local_steps, recipe, corrects_drift=plan.corrects_drift)
    return -step * min(1.0, recipe.max_slope / slope, slope / recipe.min_slope) * directions


def first_adapter_step(
    model: AdaptedModel, gradients: Mapping[str, torch.Tensor], plan: TrainingPlan
) -> dict[str, torch.Tensor]:
    """Return each matrix's change in recipe 5's first step. The weights' scale is read from an unquantized model."""
    weights = [layer.get_base_layer().weight for layer in model.layers.values()]
    scale = geometric_mean(float(weight.norm()) / math.sqrt(weight.shape[1]) for weight in weights)
    cores = named_cores(model.live)
    share = model.rank / len(next(iter(cores.values())))
    steps = {}
    for name, gradient in gradients.items():
        role = Role.CORE if name in cores else Role.LORA_A if ".lora_A." in name else Role.LORA_B
        kind = MatrixKind(role, share, max(gradient.shape))
        length = plan.learning_rate * matrix_step(plan.recipe, kind, plan.local_steps, scale, len(weights))
        steps[name] = -length * _orthogonalized(gradient, 3)
    return steps


def _orthogonalized(matrices: torch.Tensor, iterations: int) -> torch.Tensor:
    """Apply Newton-Schulz to the singular values, in float64."""
    left, values, right = torch.linalg.svd(matrices.double(), full_matrices=False)
    values = values / values.norm(dim=-1, keepdim=True)
    for _ in range(iterations):
        values = 3.4445 * values - 4.7750 * values**3 + 2.0315 * values**5
    result: torch.Tensor = left * values[..., None, :] @ right
    return result


def gradient_sum(model: AdaptedModel, examples: Sequence[Example], collator: Collator) -> torch.Tensor:
    """Return the sum of the examples' scaled core gradients, from one plain backward pass each."""
    named = live_cores(model.layers, model.adapter_name)
    rows = []
    cores = [named[name_of_core(module.name)] for module in model.spec.modules]
    for example in examples:
        loss = model.live(**collator([example])).loss
        row = torch.cat([gradient.flatten() for gradient in torch.autograd.grad(loss, cores)])
        rows.append(row / row.norm() * min(1.0, 2 * (1 - math.exp(-float(loss.detach())))))
    return math.sqrt(1 - 2 * SLOPE_WEIGHT**2) * torch.stack(rows).sum(dim=0)
