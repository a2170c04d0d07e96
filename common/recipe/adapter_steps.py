"""The sizes of the steps with `training.optimizer = "muon"`, and how far they can move an adapter. Pure.

No size depends on a site's records. docs/decisions/0046 has the reasons.
"""

from dataclasses import dataclass
from enum import Enum, auto
from math import sqrt

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.versions import Recipe
from raflora.common.secure_aggregation.roster import MIN_BATCHES

# The largest root mean square of a step's entries, over the learning rate. It defines a secure sum's words.
_LARGEST_STEP = 16.0
_ONE_BLOCK = 4  # layers


class Role(Enum):
    """The trained matrices of a layer."""

    LORA_A = auto()
    LORA_B = auto()
    CORE = auto()


@dataclass(frozen=True)
class MatrixKind:
    """What a matrix's step depends on."""

    role: Role
    rank_share: float  # the site's rank over the global rank; 1 without a core
    width: int  # the layer's inputs for lora_A, its outputs for lora_B, and the global rank for a core
    scaling: float = 1.0  # by which the site multiplies lora_B


def matrix_step(recipe: Recipe, kind: MatrixKind, steps: int, weight_scale: float, num_layers: int) -> float:
    """Return the spectral norm of a parameter's step over the learning rate, in a round of so many steps."""
    of_weights = recipe.weight_step * weight_scale / sqrt(num_layers)  # the layers' steps are nearly unrelated
    of_weights *= min(recipe.max_rank_factor, 1 / sqrt(kind.rank_share))  # a step in fewer directions is longer
    match kind.role:
        case Role.LORA_A:
            step = recipe.direction_step
        case Role.LORA_B:
            step = of_weights / kind.scaling
        case Role.CORE:
            step = of_weights * recipe.core_share / recipe.core_step
    return min(step, _LARGEST_STEP * sqrt(kind.width)) * _length_factor(steps)


def largest_change(plan: TrainingPlan, steps: int) -> float:
    """Return a bound on the root mean square by which so many steps change a parameter. 0 with another optimizer."""
    distance = steps * _length_factor(steps) if plan.uses_adapter_muon else 0.0
    return plan.recipe.muon_headroom * _LARGEST_STEP * plan.learning_rate * distance


def unclipped_change(plan: TrainingPlan, steps: int, num_layers: int) -> float:
    """Return the root mean square up to which no change is clipped. Only few layers come near `largest_change`."""
    return largest_change(plan, steps) * sqrt(_ONE_BLOCK / max(_ONE_BLOCK, num_layers))


def _length_factor(steps: int) -> float:
    """The noise of S steps grows with sqrt(S), so a round with more than the fewest takes shorter ones."""
    return sqrt(MIN_BATCHES / max(MIN_BATCHES, steps))
