"""The defaults of a new federation, with one row for each kind of task. benchmarks/README.md has the evidence.

`raflora init` and the simulation's presets render a row as settings (coordinator/defaults.py), which a federation then
keeps. Only the cores' `step_weights` are no setting: running federations read them here, so they need a recipe version.
"""

from dataclasses import dataclass, replace
from typing import Literal

from raflora.common.tasks import CUSTOM, IMAGE_TEXT, SEQ2SEQ

RecipeChoice = Literal["4", "5"]


@dataclass(frozen=True)
class Defaults:
    """How a kind of task is trained without a privacy budget, by rank slices with a core matrix."""

    head: bool  # the head is computed in closed form
    merge: Literal["mean", "moments"]  # of the core matrices; with "moments", the bases come from the data
    step_weights: bool  # a site's core matrices count less the further its steps have moved them
    momentum: bool  # at the coordinator
    parts: int  # the rounds that share an epoch
    batch_size: int
    rounds: int
    rank: int  # the largest global rank; a model that is narrow or large gets less
    optimizer: Literal["adamw", "muon"] = "adamw"  # of the slices; Muon always trains the core matrices
    transfer: Literal["values", "changes"] = "values"
    large_model_rank: int = 128  # the largest global rank from about 1.5B parameters on
    is_language_model: bool = False  # it overfits soon, and its loss suffers from a ternary remainder
    min_round_records: int = 0  # of all sites together
    skips_small_sites: bool = False
    max_passes: int = 0  # until the facts are learned, and while the held-out records clearly improve
    uses_replay: bool = False
    freezes_token_layers: bool = True  # docs/decisions/0043
    learning_rate: str = "1e-3"  # as it is written

    @property
    def core_settings(self) -> dict[str, str]:
        """The settings of [adapter] for a `merge` other than the default."""
        return {"core_merge": "moments", "bases": "data"} if self.merge == "moments" else {}


# A written text has many targets, so a batch of 4 suffices. Whitened steps are longer, so fewer of them suffice.
# A language model overfits after a few epochs, and its loss depends on the size of the core matrices.
# fmt: off
#                         head   merge      step     momen- parts batch rounds rank
#                                           weights  tum
CLASSIFIER =     Defaults(True,  "mean",    True,    True,  1,    8,    8,     128)
MULTI_LABEL =    Defaults(True,  "mean",    True,    False, 1,    8,    8,     128)
REGRESSION =     Defaults(True,  "mean",    False,   True,  1,    8,    8,     128)
LANGUAGE_MODEL = Defaults(False, "moments", True,    False, 3,    8,    9,     256, is_language_model=True)
IMAGES_TO_TEXT = Defaults(False, "moments", True,    False, 1,    8,    4,     256, is_language_model=True)
TEXT_TO_TEXT =   Defaults(False, "mean",    False,   True,  1,    4,    40,    128)
PREFERENCES =    Defaults(False, "mean",    False,   True,  1,    4,    40,    128)
CUSTOM_SCRIPT =  Defaults(False, "mean",    True,    True,  1,    8,    40,    128)
# fmt: on
RECIPE_5 = replace(
    LANGUAGE_MODEL,
    merge="mean",
    momentum=True,
    rank=128,
    optimizer="muon",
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
_IN_RECIPE_5 = {LANGUAGE_MODEL: RECIPE_5, IMAGES_TO_TEXT: IMAGES_IN_RECIPE_5}

BY_TASK = {
    "sequence-classification": CLASSIFIER,
    "image-classification": CLASSIFIER,
    "feature-classification": CLASSIFIER,
    "token-classification": CLASSIFIER,
    "multi-label-classification": MULTI_LABEL,
    "image-multi-label-classification": MULTI_LABEL,
    "regression": REGRESSION,
    "image-regression": REGRESSION,
    "causal-lm": LANGUAGE_MODEL,
    IMAGE_TEXT: IMAGES_TO_TEXT,
    SEQ2SEQ: TEXT_TO_TEXT,
    "speech-to-text": TEXT_TO_TEXT,
    "dpo": PREFERENCES,
    CUSTOM: CUSTOM_SCRIPT,
}


def defaults_of(task: str) -> Defaults:
    """Return a task's row in recipe 4. Without a task, a head is computed if the model turns out to have one."""
    return BY_TASK.get(task, CUSTOM_SCRIPT) if task else replace(CUSTOM_SCRIPT, head=True)


def new_defaults(task: str, recipe: RecipeChoice = "5") -> Defaults:
    """Return the row of a new federation. Recipe 5 differs from recipe 4 only for the tasks that learn answers."""
    row = defaults_of(task)
    return _IN_RECIPE_5.get(row, row) if recipe == "5" else row
