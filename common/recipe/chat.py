"""Recipe 5, for language and vision-language models: one optimizer trains the slices and the cores. Pure.

No step depends on a site's records. A run goes on while it still has something to learn, which
coordinator/federation/learning.py decides by the rules here. docs/decisions/0045, 0046 and 0061 have the reasons.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from math import floor, sqrt
from typing import Any

from raflora.common.recipe.shared import Defaults, Plan, SharedConstants
from raflora.common.tasks import task_spec

RECIPE_5 = Defaults(
    head=False,
    step_weights=True,
    momentum=True,
    parts=3,
    batch_size=8,
    rounds=9,  # a language model overfits after a few epochs
    recipe="chat",
    transfer="changes",
    large_model_rank=64,  # training it takes 2 GB at 8B
    min_round_records=256,  # docs/decisions/0043
    skips_small_sites=True,
    max_passes=60,
    uses_replay=True,
    freezes_token_layers=False,
)
# Replay has no images, and a language model's rate overfits (docs/decisions/0046).
IMAGES_IN_RECIPE_5 = replace(RECIPE_5, uses_replay=False, learning_rate="3e-4", max_passes=12)

# Where it differs from recipe 4. No slope bounds a step, and it gains more from short rounds.
CHANGED_CONSTANTS: dict[str, Any] = {
    "is_chat": True,
    "muon_ratio": 0.0,
    "splits_epochs": True,
    "min_round_blocks": 1.0,
    "overhead_share": 0.25,
}

# The length of a run. Its repeats are how often its passes train an average record.
DECIDED_AT = 2 / 3  # of the passes, where the cooldown would begin
COMPARED_GAP = 1 / 3  # of the passes, between the two evaluations that decide,
MIN_COMPARED_GAP = 1 / 6  # or between these limits
MAX_COMPARED_GAP = 1 / 2
GROWTH = 1.5  # of the passes, so that the next decision comes where the run would have ended
GROWTH_WITHOUT_COOLDOWN = 2
PLATEAU_RECORDS = 24_000  # trained in a run up to whose length missing facts add passes even without progress
USUAL_REPEATS = 12  # beyond them, only facts add passes, since known facts keep lowering any loss
FEW_MISSED = 0.05  # of the facts; the cooldown learns most of these
FALL_PER_PASS = 0.05  # of an error, so that a long run must gain more before it grows again
# A smaller fall does not count, since an error near zero keeps falling by large fractions.
LEAST_FALL_OF_LOSS = 0.01
LEAST_FALL_OF_MISSED_FACTS = 0.02
LEAST_FALL_OF_WRONG_TOKENS = 0.005
LEAST_FALL_OF_WRONG_ANSWERS = 0.01


@dataclass(frozen=True)
class ChatConstants(SharedConstants):
    """The constants of Muon's steps in recipe 5. With `is_chat`, these rules apply, whatever the optimizer:

    - A slice's lora_A has rows of unit length. Otherwise both factors have equal lengths.
    - Server momentum is Nesterov's: the sites start from where it will carry the adapter.
    - `aggregation.step_weights` applies, and a run with a cooldown goes on until its facts are learned.
    - `adapter.transfer = "changes"` applies, and a site personalizes by one more pass of the rounds' task.
    """

    is_chat: bool = False

    # A step is a spectral norm over the learning rate.
    weight_step: float = 80.0  # of lora_B, relative to the base model's weights
    direction_step: float = 60.0  # of lora_A, whose rows have unit length
    max_rank_factor: float = 4.0  # lora_B's step grows by sqrt(global rank / rank), but at most by this
    core_share: float = 0.5  # a core's step over lora_B's
    largest_step: float = 16.0  # the largest root mean square of a step's entries; it defines a secure sum's words
    full_round_steps: float = 4.0  # the noise of S steps grows with sqrt(S), so a round with more takes shorter ones
    orthogonalizations: float = 3.0  # more would also raise a gradient's weakest directions, which are mostly noise
    unclipped_layers: float = 4.0  # with more layers, none comes near `largest_step`, so a secure site clips earlier
    full_rate_rounds: float = 20.0  # the noise of R rounds grows with sqrt(R), so a longer run has a lower rate

    def rank_factor(self, rank_share: float) -> float:
        """Return the factor on the steps of lora_B and the core. A step in fewer directions is longer."""
        return min(self.max_rank_factor, 1 / sqrt(rank_share))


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


def rate_in_long_run(recipe: ChatConstants, factor: float, num_rounds: int) -> float:
    """Return this factor on the learning rate, lowered for a run of many rounds."""
    if not recipe.is_chat or num_rounds <= recipe.full_rate_rounds:
        return factor
    return max(recipe.min_skew_factor, factor * sqrt(recipe.full_rate_rounds / num_rounds))


def matrix_step(recipe: ChatConstants, kind: MatrixKind, steps: int, weight_scale: float, num_layers: int) -> float:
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


def length_factor(recipe: ChatConstants, steps: float) -> float:
    """Return the factor on each step of a round that has so many."""
    return sqrt(recipe.full_round_steps / max(recipe.full_round_steps, steps))


def round_distance(recipe: ChatConstants, steps: int) -> float:
    """Return how many full steps a round amounts to."""
    return steps * length_factor(recipe, steps)


def largest_change(plan: Plan[ChatConstants], steps: int) -> float:
    """Return a bound on the root mean square by which so many steps change a parameter. 0 with AdamW."""
    recipe = plan.recipe
    return recipe.muon_headroom * plan.step_bound * plan.learning_rate * round_distance(recipe, steps)


def unclipped_change(plan: Plan[ChatConstants], steps: int, num_layers: int) -> float:
    """Return the root mean square up to which a member of a secure sum does not clip its change."""
    few = plan.recipe.unclipped_layers
    return largest_change(plan, steps) * sqrt(few / max(few, num_layers))


def grown_passes(passes: float, *, cools_down: bool) -> float:
    """Return the passes of a run that still has something to learn."""
    return round((GROWTH if cools_down else GROWTH_WITHOUT_COOLDOWN) * passes, 6)


def passes_within(max_repeats: float, *, repeats_per_pass: float, epoch_parts: int) -> float:
    """Return the most passes, in whole parts, that train an average record no more often than this."""
    parts = max_repeats * epoch_parts / repeats_per_pass
    return min(max_repeats, floor(round(parts, 6)) / epoch_parts)


def needed_fall(passes: float, *, cools_down: bool) -> float:
    """Return the share by which an error must fall between the two compared evaluations, which a third separates."""
    return FALL_PER_PASS * (passes / 3 if cools_down else 1)


def has_local_pass(task: str, recipe: ChatConstants) -> bool:
    """Return whether a site with the built-in trainer personalizes by one more pass of the rounds' task."""
    return recipe.is_chat and personalizes_with_muon(task)


def personalizes_with_muon(task: str) -> bool:
    """Return whether a site whose rounds use Muon keeps it afterwards. AdamW needs the memory for one more moment."""
    return task_spec(task).writes_answers
