"""The sizes of the steps with `training.optimizer = "muon"`, and how far they can move an adapter. Pure.

No size depends on a site's records. docs/decisions/0046 has the reasons.
"""

from dataclasses import dataclass
from enum import Enum, auto
from math import sqrt

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.versions import Recipe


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
    of_weights *= recipe.rank_factor(kind.rank_share)
    match kind.role:
        case Role.LORA_A:
            step = recipe.direction_step
        case Role.LORA_B:
            step = of_weights / kind.scaling
        case Role.CORE:
            step = of_weights * recipe.core_share / recipe.core_step
    return min(step, recipe.largest_step * sqrt(kind.width)) * length_factor(recipe, steps)


def round_distance(recipe: Recipe, steps: int) -> float:
    """Return how many full steps a round amounts to."""
    return steps * length_factor(recipe, steps)


def largest_change(plan: TrainingPlan, steps: int) -> float:
    """Return a bound on the root mean square by which so many steps change a parameter. 0 with another optimizer."""
    recipe = plan.recipe
    return recipe.muon_headroom * recipe.largest_step * plan.learning_rate * round_distance(recipe, steps)


def unclipped_change(plan: TrainingPlan, steps: int, num_layers: int) -> float:
    """Return the root mean square up to which a member of a secure sum does not clip its change."""
    few = plan.recipe.unclipped_layers
    return largest_change(plan, steps) * sqrt(few / max(few, num_layers))


def length_factor(recipe: Recipe, steps: float) -> float:
    """Return the factor on each step of a round that has so many."""
    return sqrt(recipe.full_round_steps / max(recipe.full_round_steps, steps))
