"""A round that changed nothing is told at the site before it is sent, whoever trained: our trainers or own code."""

import logging

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.peft_format import to_state

log = logging.getLogger(__name__)  # standard: it reaches a script that has set up nothing, too


def tell_if_nothing(before: Adapter, after: Adapter, plan: TrainingPlan, *, round_number: int, advice: str) -> None:
    """Warns if training left every number as it was: nobody who merges them could know, and they count like any other.

    In float32: a tiny change may get lost on its way in 16 bits, and is one all the same. A learning rate of 0 asks for
    none.
    """
    given, trained = to_state(before), to_state(after)
    if plan.learning_rate > 0 and all(np.array_equal(array, trained[key]) for key, array in given.items()):
        log.warning(
            "round %d changed no number of the adapter, which is sent as it came and counts like any other: %s",
            round_number,
            advice,
        )
