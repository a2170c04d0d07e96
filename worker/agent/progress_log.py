"""A line in the worker's log at intervals, so that a long task shows its progress and time left in any output."""

from collections.abc import Callable

import structlog

from raflora.common.text.durations import approximate_duration
from raflora.worker.trainer_protocol import ProgressMade

_FIRST_SECONDS = 10.0
_LONGEST_SECONDS = 300.0

log = structlog.get_logger()


class ProgressLog:
    """The progress lines of one task. Their interval doubles, so that a task of hours does not fill the log."""

    def __init__(self, round_number: int, now: Callable[[], float]) -> None:
        self._round = round_number
        self._now = now
        self._first: tuple[ProgressMade, float] | None = None  # of the current pass over the records
        self._step = 0
        self._interval = _FIRST_SECONDS
        self._due_at = 0.0

    def note(self, report: ProgressMade, stops_at: float) -> None:
        """Log the report if a line is due. `stops_at` is when the work should end even if steps are left."""
        now = self._now()
        if self._first is None or report.activity != self._first[0].activity or report.step < self._step:
            self._first = report, now
            self._due_at = now + self._interval
        self._step = report.step
        first, began_at = self._first
        if now < self._due_at or not first.step < report.step < report.total_steps:
            return
        self._interval = min(2 * self._interval, _LONGEST_SECONDS)
        self._due_at = now + self._interval
        needed = (now - began_at) / (report.step - first.step) * (report.total_steps - report.step)
        left = min(needed, stops_at - now) if stops_at > now else needed
        log.info(
            "progress",
            doing=report.activity,
            round=self._round,
            step=report.step,
            of=report.total_steps,
            time_left=approximate_duration(left),
        )
