"""A round that changed no parameter logs a warning; a round with a tiny change does not."""

import numpy as np
import pytest

from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.measuring.unchanged_update import warn_if_unchanged


def adapter(lora_B: float) -> Adapter:
    return Adapter({"q": Factors(np.ones((1, 2), np.float32), np.full((3, 1), lora_B, np.float32))}, {})


def plan(learning_rate: float) -> TrainingPlan:
    return TrainingPlan(learning_rate, 1, 0.0, 1, 0.0, 1.0, 0, seed=0)


@pytest.mark.parametrize(
    ("after", "learning_rate", "is_told"),
    [
        (1.0, 0.1, True),
        (1.0, 0.0, False),  # no change is expected at learning rate 0
        (1.0 + 2e-7, 0.1, False),  # a change too small for 16 bits
    ],
)
def test_only_a_round_that_changed_no_parameter_logs_a_warning(
    caplog: pytest.LogCaptureFixture, after: float, learning_rate: float, is_told: bool
) -> None:
    warn_if_unchanged(adapter(1.0), adapter(after), plan(learning_rate), round_number=3, advice="do this")
    assert ["round 3 changed no parameter" in message for message in caplog.messages] == [True] * is_told
