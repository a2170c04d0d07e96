"""Ends a round early when the site runs out of time (common/recipe/partial_training.py)."""

import time
from collections.abc import Callable, Mapping, Sequence

from raflora.common.recipe.partial_training import TimeLimit, stopping_points


class StopInTime:
    """Finds the last step that fits. Its time runs from its creation."""

    def __init__(self, limit: TimeLimit, add_up: Callable[[int], int] = int, block_ends: Sequence[int] = ()) -> None:
        """In a process group, `add_up` sums a number over the processes, so that all stop after the same step."""
        self.stopped_after = 0  # the steps that were taken; 0: all of them
        self._limit = limit
        self._add_up = add_up
        self._block_ends = block_ends
        self._points: Mapping[int, int] = {}
        self._first_step = 0  # not 0 after a checkpoint
        self._created_at = self._began_at = time.monotonic()

    def begin(self, done: int, total_steps: int) -> None:
        """Start to measure the steps. Training begins again after it has run out of memory."""
        self.stopped_after = 0
        self._points = stopping_points(self._limit, total_steps, self._block_ends)
        self._first_step = done
        self._began_at = time.monotonic()

    def is_late(self, done: int) -> bool:
        """Return whether the training must stop after so many steps, because some process would be late."""
        if done not in self._points:
            return False
        now = time.monotonic()
        step_seconds = (now - self._began_at) / (done - self._first_step)
        elapsed = now - self._created_at
        if self._add_up(int(elapsed + self._points[done] * step_seconds > self._limit.seconds)):
            self.stopped_after = done
        return bool(self.stopped_after)
