"""The Trainer callback that ends a round early when the site runs out of time (common/recipe/partial_training.py)."""

import time
from collections.abc import Callable
from typing import Any

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from raflora.common.recipe.partial_training import TimeLimit, is_out_of_time, may_stop


class StopInTime(TrainerCallback):
    """A callback that stops training after the last step that fits. Its time runs from its creation."""

    def __init__(self, limit: TimeLimit, add_up: Callable[[int], int] = int) -> None:
        """In a process group, `add_up` sums a number over the processes, so that all stop after the same step."""
        self.stopped_after = 0  # the steps that were taken; 0: all of them
        self._limit = limit
        self._add_up = add_up
        self._created_at = self._began_at = time.monotonic()

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        """Start to measure the steps. Training begins again after it has run out of memory."""
        self.stopped_after = 0
        self._began_at = time.monotonic()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:  # noqa: ARG002
        """Stop if any process would be late."""
        done = state.global_step
        if not may_stop(self._limit, done, state.max_steps):
            return
        now = time.monotonic()
        step_seconds = (now - self._began_at) / done
        elapsed = now - self._created_at
        is_late = is_out_of_time(self._limit, done, state.max_steps, elapsed=elapsed, step_seconds=step_seconds)
        if self._add_up(int(is_late)):
            self.stopped_after = done
            control.should_training_stop = True
