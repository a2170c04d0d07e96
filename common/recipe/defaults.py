"""Which row of a recipe's defaults a new federation of each task gets. benchmarks/README.md has the evidence.

`raflora init` and the simulation's presets render a row as settings (coordinator/defaults.py), which a federation then
keeps. Only the cores' `step_weights` are no setting: running federations read them here, so they need a recipe version.
"""

from dataclasses import replace

from raflora.common.recipe.chat import IMAGES_IN_RECIPE_5, RECIPE_5
from raflora.common.recipe.classifier import (
    CLASSIFIER,
    CUSTOM_SCRIPT,
    MULTI_LABEL,
    PREFERENCES,
    REGRESSION,
    TEXT_TO_TEXT,
)
from raflora.common.recipe.shared import Defaults
from raflora.common.tasks import CUSTOM, IMAGE_TEXT, SEQ2SEQ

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
