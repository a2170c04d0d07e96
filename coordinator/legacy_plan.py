"""The `RoundPlan` of earlier releases, as a constructor of `TrainingPlan`. Only `raflora/old_names.py` refers to it."""

from abc import ABCMeta
from typing import Any

from raflora.common.lora.training_plan import TrainingPlan
from raflora.coordinator.config import TrainingConfig
from raflora.coordinator.manifest import build_plan


class RoundPlan(metaclass=ABCMeta):  # noqa: B024 # ABCMeta provides `register`
    """A `TrainingPlan`, built from its own fields or from `learning_rate, seed, training, freezes_lora_A`."""

    def __new__(cls, *values: Any, **named: Any) -> Any:
        """Return a plain `TrainingPlan`, which compares equal to the coordinator's plans."""
        if any(isinstance(value, TrainingConfig) for value in (*values, *named.values())):
            positional = dict(zip(("learning_rate", "seed", "training", "freezes_lora_A"), values, strict=False))
            return build_plan(**positional, **named)
        return TrainingPlan(*values, **named)


RoundPlan.register(TrainingPlan)  # for isinstance
