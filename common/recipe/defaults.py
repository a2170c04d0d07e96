"""The defaults of a new federation, with one row for each kind of task. benchmarks/README.md has the evidence.

`raflora init` and the simulation's presets render a row as settings (coordinator/defaults.py), which a federation then
keeps. Only the cores' `step_weights` are no setting: running federations read them here, so they need a recipe version.
"""

from dataclasses import dataclass, replace
from typing import Literal

from raflora.common.tasks import CUSTOM, IMAGE_TEXT, SEQ2SEQ


@dataclass(frozen=True)
class Defaults:
    """How a kind of task is trained without a privacy budget, by rank slices with a core matrix."""

    head: bool  # the head is computed in closed form
    step_weights: bool  # a site's core matrices count less the further its steps have moved them
    momentum: bool  # at the coordinator
    parts: int  # the rounds that share an epoch
    batch_size: int
    rounds: int
    optimizer: Literal["adamw", "muon"] = "adamw"  # of the slices; Muon always trains the core matrices
    transfer: Literal["values", "changes"] = "values"
    large_model_rank: int = 128  # the largest global rank from about 1.5B parameters on
    min_round_records: int = 0  # of all sites together
    skips_small_sites: bool = False
    max_passes: int = 0  # until the facts are learned, and while the held-out records clearly improve
    uses_replay: bool = False
    freezes_token_layers: bool = True  # docs/decisions/0043
    learning_rate: str = "1e-3"  # as it is written


# A written text has many targets, so a batch of 4 suffices.
# fmt: off
#                        head   step     momen- parts batch rounds
#                               weights  tum
CLASSIFIER =    Defaults(True,  True,    True,  1,    8,    8)
MULTI_LABEL =   Defaults(True,  True,    False, 1,    8,    8)
REGRESSION =    Defaults(True,  False,   True,  1,    8,    8)
TEXT_TO_TEXT =  Defaults(False, False,   True,  1,    4,    40)
PREFERENCES =   Defaults(False, False,   True,  1,    4,    40)
CUSTOM_SCRIPT = Defaults(False, True,    True,  1,    8,    40)
# fmt: on
RECIPE_5 = Defaults(
    head=False,
    step_weights=True,
    momentum=True,
    parts=3,
    batch_size=8,
    rounds=9,  # a language model overfits after a few epochs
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

BY_TASK = {
    "sequence-classification": CLASSIFIER,
    "image-classification": CLASSIFIER,
    "feature-classification": CLASSIFIER,
    "token-classification": CLASSIFIER,
    "multi-label-classification": MULTI_LABEL,
    "image-multi-label-classification": MULTI_LABEL,
    "regression": REGRESSION,
    "image-regression": REGRESSION,
    "causal-lm": RECIPE_5,
    IMAGE_TEXT: IMAGES_IN_RECIPE_5,
    SEQ2SEQ: TEXT_TO_TEXT,
    "speech-to-text": TEXT_TO_TEXT,
    "dpo": PREFERENCES,
    CUSTOM: CUSTOM_SCRIPT,
}


def defaults_of(task: str) -> Defaults:
    """Return a task's row. Without a task, a head is computed if the model turns out to have one."""
    return BY_TASK.get(task, CUSTOM_SCRIPT) if task else replace(CUSTOM_SCRIPT, head=True)
