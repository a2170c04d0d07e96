"""Personalization progress, kept in a file in the state folder so that another process can display it."""

import json
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import structlog

from raflora.worker.agent.personalization.history import WORK

_FILE = "standing.json"
# The phases by their released log event names, with the names that people are shown.
_PHASES = {
    "training on at home": "local fine-tuning",
    "training alone, to compare": "training the local-only baseline",
    "training alone, with other settings": "improving the local-only baseline",
}
_WRITE_SECONDS = 0.5  # minimum interval between file updates; readers poll at the same interval
_LOG_SECONDS = 60.0  # interval between progress lines in the worker's log

log = structlog.get_logger()


@dataclass(frozen=True)
class PersonalizationProgress:
    """The current phase of personalization and the results so far."""

    doing: str = ""  # name of the current phase
    step: int = 0
    steps: int = 0  # total steps of the phase
    seconds_left: float = 0.0  # estimated time left in the phase
    answers: tuple[str, ...] = ()  # provisional results, the newest last


class ProgressReporter:
    """A reporter that writes personalization progress to the progress file and the log."""

    def __init__(self, state_dir: Path, seconds_per_step: float) -> None:
        """`seconds_per_step` is the initial speed estimate; each phase then measures its own speed."""
        self._file = state_dir / WORK / _FILE
        self._initial_pace = seconds_per_step
        self._now = PersonalizationProgress()
        self._stage_steps: Sequence[int] = ()
        self._began = (0, 0.0)  # step and time
        self._written = self._logged = 0.0

    def begin(self, doing: str, legs: Sequence[int], leg: int = 0) -> None:
        """Start a phase. `legs` holds the steps of each stage, and `leg` is the number of stages already finished."""
        self._stage_steps = legs
        steps = sum(legs)
        step = sum(legs[:leg])
        self._began = step, time.monotonic()
        self._write(
            replace(self._now, doing=doing, step=step, steps=steps, seconds_left=(steps - step) * self._initial_pace)
        )
        self._logged = time.monotonic()
        log.info(doing, phase=phase_name(doing), steps=steps - step, takes_about_seconds=round(self._now.seconds_left))

    def at(self, leg: int, steps: int) -> None:
        """Report that `leg` stages of the phase and `steps` steps of the next stage are finished."""
        step = min(sum(self._stage_steps[:leg]) + steps, self._now.steps)
        began, at = self._began
        now = time.monotonic()
        pace = (now - at) / (step - began) if step > began else self._initial_pace
        if now - self._written < _WRITE_SECONDS and step < self._now.steps:
            return
        self._write(replace(self._now, step=step, seconds_left=pace * (self._now.steps - step)))
        if now - self._logged > _LOG_SECONDS:
            self._logged = now
            phase = phase_name(self._now.doing)
            left = round(self._now.seconds_left)
            log.info(self._now.doing, phase=phase, step=step, of=self._now.steps, seconds_left=left)

    def answer(self, sentence: str) -> None:
        """Publish a provisional result."""
        self._write(replace(self._now, answers=(*self._now.answers, sentence)))
        log.info(sentence)

    def end(self) -> None:
        """Delete the progress file."""
        self._file.unlink(missing_ok=True)

    def _write(self, progress: PersonalizationProgress) -> None:
        self._now = progress
        self._written = time.monotonic()
        with suppress(OSError):  # a failure to report progress must not fail the training
            part = self._file.with_suffix(".part")
            part.write_text(json.dumps(asdict(progress)), encoding="utf-8")
            os.replace(part, self._file)


def read_progress(state_dir: Path) -> PersonalizationProgress:
    """Read the current progress, which is empty if no personalization is running."""
    try:
        content = json.loads((state_dir / WORK / _FILE).read_bytes())
        return PersonalizationProgress(**{**content, "answers": tuple(content["answers"])})
    except OSError, ValueError, KeyError, TypeError:
        return PersonalizationProgress()


def phase_name(doing: str) -> str:
    """Return the display name of a phase."""
    return _PHASES.get(doing, doing)
