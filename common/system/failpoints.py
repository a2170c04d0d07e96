"""Failpoints: named steps at which a test can kill this process or inject an error.

Every write, fsync, rename, commit and response is a step; tests/faults/steps.py lists them. This module does not know
what the steps mean. When no plan is armed, a step costs one comparison. A plan is a comma-separated list of actions:

    kill@137                            kill -9 at the 137th step of this process, whichever step that is
    kill@file.renamed:2                 kill -9 the second time that this step is reached
    stop@journal.committing:9           suspend the ninth time, until a SIGCONT
    fail@bytes.syncing=EIO              raise OSError(EIO) at this step, once
    fail@file.writing:3+=ENOSPC         raise OSError(ENOSPC) the third time and every time after that
    trace=FILE                          append each step's number and name to FILE
"""

import atexit
import errno
import os
import re
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from raflora.common.errors import ConfigError

Watch = Callable[[str], None]

_watch: Watch | None = None
_POINT = re.compile(
    r"(?P<what>kill|stop|fail)@(?:(?P<number>[0-9]+)|(?P<step>[a-z_]+\.[a-z_]+)(?::(?P<hit>[0-9]+))?)(?P<onwards>\+)?"
    r"(?:=(?P<error>[A-Z]+))?"
)


def reach(step: str) -> None:
    """Report that the process has reached a step, such as "file.renamed". Exceptions from the hook propagate."""
    if _watch is not None:
        _watch(step)


def arm(watch: Watch | None) -> None:
    """Install a hook that is called at every step of this process, or remove the hook with None."""
    global _watch  # noqa: PLW0603 - one hook per process, set before any work starts
    _watch = watch


@dataclass(frozen=True)
class Point:
    """A single failpoint: when it triggers and what it does."""

    hit: int  # the occurrence of the step that triggers it, counted from 1
    step: str = ""  # empty: all steps are counted together
    onwards: bool = False  # whether it also triggers at every later occurrence
    error: int = 0  # the errno to raise; 0: send the signal instead
    signal: int = signal.SIGKILL

    def is_met(self, step: str, number: int, hit: int) -> bool:
        """Return whether it triggers at the `hit`th occurrence of `step`, which is the process's `number`th step."""
        if self.step and step != self.step:
            return False
        count = hit if self.step else number
        return count >= self.hit if self.onwards else count == self.hit


@dataclass(frozen=True)
class Plan:
    """The failpoints of a process and its trace file."""

    points: tuple[Point, ...] = ()
    trace: str = ""  # a file path; empty: no trace


def parse_plan(text: str) -> Plan:
    """Parse a plan. Raises ConfigError if it is malformed."""
    points: list[Point] = []
    trace = ""
    for part in text.split(","):
        if part.startswith("trace=") and part != "trace=":
            trace = part.removeprefix("trace=")
        else:
            points.append(_point_of(part))
    return Plan(tuple(points), trace)


def arm_as_planned(text: str) -> None:
    """Arm a plan in this process, or do nothing if `text` is empty. Raises ConfigError if the plan is malformed.

    On exit, the process lists the planned steps that it never reached. A typo would otherwise look like a passed test.
    """
    if text:
        executor = _Executor(parse_plan(text))
        atexit.register(executor.report_unreached)
        arm(executor)


def _point_of(text: str) -> Point:
    match = _POINT.fullmatch(text)
    wants_error = match is not None and match["what"] == "fail"
    if match is None or wants_error != (match["error"] is not None) or (wants_error and match["error"] not in _ERRORS):
        raise ConfigError(
            f"failpoints: {text!r}; expected kill@NUMBER, kill@STEP:HIT, stop@STEP, fail@STEP:HIT=ENOSPC or trace=FILE"
        )
    hit = int(match["number"] or match["hit"] or 1)
    if hit < 1:
        raise ConfigError(f"failpoints: {text!r}: steps and hits are counted from 1")
    error = _ERRORS[match["error"]] if wants_error else 0
    sent = signal.SIGSTOP if match["what"] == "stop" else signal.SIGKILL
    return Point(hit, match["step"] or "", match["onwards"] is not None, error, sent)


_ERRORS = {name: number for number, name in errno.errorcode.items()}


class _Executor:
    """Counts the steps of all threads and triggers the plan's failpoints."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._lock = threading.Lock()
        self._number = 0
        self._hits: Counter[str] = Counter()
        self._trace = -1
        if plan.trace:
            self._trace = os.open(plan.trace, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def __call__(self, step: str) -> None:
        with self._lock:  # so that the last line of the trace is the step at which the process dies
            self._number += 1
            self._hits[step] += 1
            if self._trace >= 0:
                os.write(self._trace, f"{self._number} {step}\n".encode())
            met = [p for p in self._plan.points if p.is_met(step, self._number, self._hits[step])]
            for point in met:
                if not point.error:
                    os.kill(os.getpid(), point.signal)
        if error := next((point.error for point in met if point.error), 0):
            raise OSError(error, f"{os.strerror(error)} (as planned, at {step})")

    def report_unreached(self) -> None:
        never = sorted({point.step for point in self._plan.points if point.step and not self._hits[point.step]})
        if never:
            sys.stderr.write(f"failpoints: this process never reached {', '.join(never)}\n")
