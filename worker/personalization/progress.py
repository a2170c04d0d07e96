"""How far a site's own adapter is, in a file of its state folder: who asks reads it, whichever process makes it."""

import json
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import structlog

from raflora.worker.personalization.history import WORK

_FILE = "standing.json"
_WRITE_SECONDS = 0.5  # between two looks of who waits
_LOG_SECONDS = 60.0  # between two lines in the log of a worker

log = structlog.get_logger()


@dataclass(frozen=True)
class PersonalizationProgress:
    """What is known by now."""

    doing: str = ""  # the part of the work that is under way
    step: int = 0
    steps: int = 0  # of that part
    seconds_left: float = 0.0  # of that part
    answers: tuple[str, ...] = ()  # provisional ones, the newest last


class ProgressReporter:
    """Tells how far it is: in the file, and in the log."""

    def __init__(self, state_dir: Path, seconds_per_step: float) -> None:
        """The pace is what was measured before; each part then measures its own."""
        self._file = state_dir / WORK / _FILE
        self._usual = seconds_per_step
        self._now = PersonalizationProgress()
        self._legs: Sequence[int] = ()
        self._began = (0, 0.0)  # step and time
        self._written = self._logged = 0.0

    def begin(self, doing: str, legs: Sequence[int], leg: int = 0) -> None:
        """A part of the work: the steps of its legs, of which so many lie behind."""
        self._legs = legs
        steps, step = sum(legs), sum(legs[:leg])
        self._began = step, time.monotonic()
        self._show(replace(self._now, doing=doing, step=step, steps=steps, seconds_left=(steps - step) * self._usual))
        self._logged = time.monotonic()
        log.info(doing, steps=steps - step, takes_about_seconds=round(self._now.seconds_left))

    def at(self, leg: int, steps: int) -> None:
        """So many legs of that part are done, and so many steps of the next one."""
        step = min(sum(self._legs[:leg]) + steps, self._now.steps)
        began, at = self._began
        now = time.monotonic()
        pace = (now - at) / (step - began) if step > began else self._usual
        if now - self._written < _WRITE_SECONDS and step < self._now.steps:
            return
        self._show(replace(self._now, step=step, seconds_left=pace * (self._now.steps - step)))
        if now - self._logged > _LOG_SECONDS:
            self._logged = now
            log.info(self._now.doing, step=step, of=self._now.steps, seconds_left=round(self._now.seconds_left))

    def answer(self, sentence: str) -> None:
        """What can be said by now."""
        self._show(replace(self._now, answers=(*self._now.answers, sentence)))
        log.info(sentence)

    def end(self) -> None:
        """There is nothing under way any more."""
        self._file.unlink(missing_ok=True)

    def _show(self, standing: PersonalizationProgress) -> None:
        self._now, self._written = standing, time.monotonic()
        with suppress(OSError):  # nobody's work fails because nobody can look on
            part = self._file.with_suffix(".part")
            part.write_text(json.dumps(asdict(standing)), encoding="utf-8")
            os.replace(part, self._file)


def standing_in(state_dir: Path) -> PersonalizationProgress:
    """The newest; an empty one while nothing is under way."""
    try:
        content = json.loads((state_dir / WORK / _FILE).read_bytes())
        return PersonalizationProgress(**{**content, "answers": tuple(content["answers"])})
    except (OSError, ValueError, KeyError, TypeError):
        return PersonalizationProgress()
