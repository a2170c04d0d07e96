"""A pool of processes that inspect uploads, so that a crash on untrusted bytes cannot affect the coordinator.

The coordinator sends a process the path of a file and receives only an error or some norms. A small file skips the
pool if its header matches byte for byte and no further checks are needed, because nothing in it has to be parsed.

If a process crashes or exceeds its time or memory limit, only that upload fails, and the next one gets a new process.
Processes are started on demand and never forked. Idle ones are kept for the next coordinator in this process.
"""

import asyncio
import atexit
import json
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from raflora.common.errors import AdapterMismatch, InspectionFailed, by_reason
from raflora.common.settings import environment_with
from raflora.coordinator.incoming.inspection import Inspection, line_of, passes_quick_check

MAX_INSPECTIONS = 4  # concurrent inspections; further ones are queued
MAX_ANSWER_BYTES = 1 << 20
SMALL_FILE_BYTES = 64 << 10  # checking a file this small in-process is faster than calling another process
_COMMAND = (sys.executable, "-P", "-m", "raflora.coordinator.incoming.inspection")


@dataclass(frozen=True)
class InspectionLimits:
    """The time and memory limits of one inspection."""

    seconds: float
    memory_bytes: int


class Inspectors:
    """The inspection processes of one coordinator. Call `close` on shutdown."""

    def __init__(self, allowance: InspectionLimits, command: tuple[str, ...] = _COMMAND) -> None:
        """Tests can pass another `command`, which then inspects every file, including small ones."""
        self._allowance = allowance
        self._small_file_bytes = SMALL_FILE_BYTES if command == _COMMAND else 0
        self._command = command
        self._threads = ThreadPoolExecutor(MAX_INSPECTIONS, thread_name_prefix="inspection")
        self._busy: set[_Process] = set()

    async def inspect(self, inspection: Inspection) -> tuple[float, ...]:
        """Run `inspect_file` in a subprocess. Raises its errors, or InspectionFailed if the subprocess fails."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._inspect, inspection)

    def close(self) -> None:
        """Abort all running and queued inspections."""
        for process in tuple(self._busy):
            process.kill()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _inspect(self, inspection: Inspection) -> tuple[float, ...]:
        if inspection.layout.size_bytes <= self._small_file_bytes and passes_quick_check(inspection):
            return ()
        process = _parked_or_new(self._command)
        self._busy.add(process)
        try:
            answer = process.ask(inspection, self._allowance)
        except BaseException:
            process.end()
            raise
        finally:
            self._busy.discard(process)
        _park(process)
        return _norms_in(answer, inspection)


class _Process:
    """A subprocess that inspects files one at a time."""

    def __init__(self, command: tuple[str, ...]) -> None:
        self.command = command
        self._running = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # errors are reported in the responses; a library's crash output is dropped
            start_new_session=True,  # Ctrl-C should reach only the coordinator, which still has calls to answer
            # Use one thread: BLAS reserves address space per thread before the memory limit is set.
            env=environment_with(OPENBLAS_NUM_THREADS="1", OMP_NUM_THREADS="1"),
        )
        self._lock = threading.Lock()  # keeps the timeout from killing a process that has already answered
        self._is_asked = False
        self._is_late = False

    @property
    def is_alive(self) -> bool:
        """Whether the process is still running."""
        return self._running.poll() is None

    def ask(self, inspection: Inspection, allowance: InspectionLimits) -> dict[str, Any]:
        """Return the process's response. Raises InspectionFailed if there is none; the caller must then call `end`."""
        self._is_asked = True
        self._is_late = False
        started = time.monotonic()
        timer = threading.Timer(allowance.seconds, self._kill_on_timeout)
        timer.daemon = True
        timer.start()
        try:
            line = self._exchange(line_of(inspection, seconds=allowance.seconds, memory_bytes=allowance.memory_bytes))
        finally:
            timer.cancel()
            with self._lock:
                self._is_asked = False
        # On a busy machine, a late response can arrive before the timer fires. It still counts as late.
        self._is_late = self._is_late or time.monotonic() - started > allowance.seconds
        answer = {} if self._is_late else _answer_in(line)
        if answer.get("failed") is None and answer:
            return answer
        raise InspectionFailed(
            f"{inspection.whose}: the process that inspected this update {self._describe_failure(answer, allowance)}; "
            "the update is discarded"
        )

    def _describe_failure(self, answer: dict[str, Any], allowance: InspectionLimits) -> str:
        if answer:
            return str(answer["failed"]) or f"needed more than {allowance.memory_bytes} bytes of memory"
        if self._is_late:
            return f"took longer than {allowance.seconds:g} s"
        self.kill()  # the process may still be running after an unreadable response
        status = self._running.wait()
        return f"was killed by {signal.Signals(-status).name}" if status < 0 else f"exited with status {status}"

    def kill(self) -> None:
        """Kill the process without waiting for it."""
        self._running.kill()

    def end(self) -> None:
        """Kill the process, wait for it and close its pipes."""
        self.kill()
        self._running.wait()
        for pipe in (self._running.stdin, self._running.stdout):
            if pipe is not None:
                with suppress(BrokenPipeError):  # unsent input can be dropped
                    pipe.close()

    def _exchange(self, line: bytes) -> bytes:
        stdin = self._running.stdin
        stdout = self._running.stdout
        if stdin is None or stdout is None:
            raise RuntimeError("the inspection process has no stdin or stdout pipe")
        try:
            stdin.write(line)
            stdin.flush()
            return stdout.readline(MAX_ANSWER_BYTES)
        except BrokenPipeError:
            return b""

    def _kill_on_timeout(self) -> None:
        with self._lock:
            if self._is_asked:
                self._is_late = True
                self.kill()


_parking = threading.Lock()
_parked: list[_Process] = []


def _parked_or_new(command: tuple[str, ...]) -> _Process:
    with _parking:
        for process in [p for p in _parked if p.command == command]:
            _parked.remove(process)
            if process.is_alive:
                return process
            process.end()
    return _Process(command)


def _park(process: _Process) -> None:
    with _parking:
        if len(_parked) < MAX_INSPECTIONS:
            _parked.append(process)
            return
    process.end()


@atexit.register
def _stop_idle_processes() -> None:
    with _parking:
        while _parked:
            _parked.pop().end()


def _answer_in(line: bytes) -> dict[str, Any]:
    """Parse a response. Return an empty dict if it is unreadable, such as after a crash."""
    try:
        answer = json.loads(line)
    except ValueError:
        return {}
    return answer if isinstance(answer, dict) else {}


def _norms_in(answer: dict[str, Any], inspection: Inspection) -> tuple[float, ...]:
    if "norms" in answer:
        return tuple(float(norm) for norm in answer["norms"])
    kind = by_reason(str(answer.get("reason")))
    if not issubclass(kind, AdapterMismatch):
        kind = InspectionFailed
    raise kind(str(answer.get("message", f"{inspection.whose}: refused")))
