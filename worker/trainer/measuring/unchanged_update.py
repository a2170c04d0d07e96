"""A warning, logged at the site before the upload, when a built-in trainer or a custom script changed nothing."""

import logging

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.adapter_files.peft_format import to_state

log = logging.getLogger(__name__)  # standard logging also works in a script that has not configured any


def warn_if_unchanged(before: Adapter, after: Adapter, plan: TrainingPlan, *, round_number: int, advice: str) -> None:
    """Warn if training changed no parameter. The coordinator cannot detect this and weights the update as usual.

    The comparison is in float32, because a tiny change is still a change even if a 16-bit upload loses it. With a
    learning rate of 0, no change is expected.
    """
    given = to_state(before)
    trained = to_state(after)
    if plan.learning_rate > 0 and all(np.array_equal(array, trained[key]) for key, array in given.items()):
        log.warning(
            "round %d changed no parameter of the adapter; it is sent unchanged and counts like any other update: %s",
            round_number,
            advice,
        )
