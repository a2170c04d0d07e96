"""Subprocesses of a benchmark, including real coordinators, with guaranteed cleanup.

Some subprocesses use a line protocol: they read a request from standard input and reply with one line of JSON. They
time their own work, and `benchmarks.common.turns` determines the order in which they run.
"""

import json
import logging
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import structlog

from benchmarks.common.usage import children_of
from raflora.common.settings import environment_with
from raflora.common.system.memory import keep_memory_flat

NICE = 5  # a benchmark must not starve other processes on the machine
_START_SECONDS = 120.0
_GOODBYE_SECONDS = 30.0
_LOOK_SECONDS = 0.05
_QUOTED_CHARACTERS = 2000

type Settings = dict[str, dict[str, Any]]  # by section and key, as in a settings file


def set_up() -> None:
    """Prepare a benchmark process: lower its priority and configure the allocator as coordinator and worker do.

    The worker's log is kept off standard output and limited to problems.
    """
    os.nice(NICE)
    keep_memory_flat()
    only_warnings = structlog.make_filtering_bound_logger(logging.WARNING)
    structlog.configure(wrapper_class=only_warnings, logger_factory=structlog.PrintLoggerFactory(sys.stderr))


class ProgramFailed(Exception):
    """A subprocess exited or did not reply. The message includes the end of its log."""


class Program:
    """A subprocess that is stopped when its context exits. Its diagnostic output goes to a log file."""

    def __init__(
        self, command: Sequence[str], log: Path, *, environment: Mapping[str, str] | None = None, answers: bool = True
    ) -> None:
        """With `answers`, the program uses the line protocol. Otherwise, its standard output also goes to the log."""
        self.log = log
        self._name = Path(command[0]).name
        self._lines = b""
        with log.open("wb") as sink:
            self._process = subprocess.Popen(
                ("nice", "-n", str(NICE), *command),
                stdin=subprocess.PIPE if answers else subprocess.DEVNULL,
                stdout=subprocess.PIPE if answers else sink,
                stderr=sink,
                env=environment_with(**(environment or {})),
                start_new_session=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited."""
        return self._process.poll() is not None

    def ask(self, order: str, seconds: float) -> dict[str, Any]:
        """Send a request and return the reply. Raises ProgramFailed."""
        assert self._process.stdin
        try:
            self._process.stdin.write(f"{order}\n".encode())
            self._process.stdin.flush()
        except BrokenPipeError:
            raise self.complaint("has ended") from None
        return self.hear(seconds)

    def hear(self, seconds: float) -> dict[str, Any]:
        """Return the next line of output. Raises ProgramFailed on a timeout."""
        assert self._process.stdout
        descriptor = self._process.stdout.fileno()
        while b"\n" not in self._lines:
            if not select.select([descriptor], [], [], seconds)[0]:
                raise self.complaint(f"said nothing for {seconds:g} s")
            if not (read := os.read(descriptor, 1 << 16)):
                raise self.complaint("has ended")
            self._lines += read
        line, _, self._lines = self._lines.partition(b"\n")
        answer: dict[str, Any] = json.loads(line)
        return answer

    def signal(self, kind: signal.Signals) -> None:
        """Send a signal to the process but not to its children, and wait until it exits."""
        self._process.send_signal(kind)
        self._process.wait(_GOODBYE_SECONDS)

    def end(self) -> None:
        """Stop the process and all of its children."""
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                with suppress(BrokenPipeError):
                    pipe.close()
        started = [self.pid, *children_of(self.pid)]
        for sign in (signal.SIGTERM, signal.SIGKILL):
            for pid in started:
                with suppress(ProcessLookupError):
                    os.kill(pid, sign)
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_GOODBYE_SECONDS)

    def complaint(self, what: str) -> ProgramFailed:
        """Describe a failure, followed by the end of the program's log."""
        said = self.log.read_text(errors="replace")[-_QUOTED_CHARACTERS:].strip()
        return ProgramFailed(f"{self._name} {what}: {said}")


class Coordinator:
    """A real coordinator process, which can be stopped or killed and restarted on the same state folder and port."""

    def __init__(
        self, folder: Path, settings: Settings, program: Sequence[str] = (), python: str = sys.executable
    ) -> None:
        """The state folder and a free port are given here, if the settings name none.

        `program` is what Python runs with the settings file as its last argument, if not `raflora coordinator`.
        """
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.state = folder / "state"
        self.address = ""
        self._command = (python, *(program or ("-P", "-m", "raflora.cli.main", "coordinator", "--config")))
        self._settings = settings
        self._program: Program | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._program is not None and not self._program.has_ended:
            self.kill()

    @property
    def pid(self) -> int:
        """The ID of the running process."""
        return self._running.pid

    def start(self) -> None:
        """Start the process, on its previous port if it had one, and wait until it serves. Raises ProgramFailed."""
        server = {"listen": self.address or "127.0.0.1:0", **self._settings.get("server", {})}
        file = self.folder / "federation.toml"
        settings = {"state_dir": str(self.state), "log_format": "json", **self._settings, "server": server}
        file.write_text(toml_of(settings), encoding="utf-8")
        # One thread: BLAS threads that wait for each other on a busy machine make initialization take minutes.
        one_thread = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
        log = self.folder / "coordinator.log"
        self._program = Program((*self._command, str(file)), log, environment=one_thread, answers=False)
        self.address = self._listening()

    def check_running(self) -> None:
        """Raise ProgramFailed if the process has exited."""
        if self._running.has_ended:
            raise self._running.complaint("has ended")

    def stop(self) -> None:
        """Send SIGTERM and wait until the process exits."""
        self._running.signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL and wait until the process exits."""
        self._running.signal(signal.SIGKILL)

    @property
    def _running(self) -> Program:
        assert self._program is not None, "the coordinator was not started"
        return self._program

    def _listening(self) -> str:
        ends_at = time.monotonic() + _START_SECONDS
        while time.monotonic() < ends_at and not self._running.has_ended:
            for line in self._running.log.read_text(errors="replace").splitlines():
                if '"event": "listening"' in line:
                    return str(json.loads(line)["address"])
            time.sleep(_LOOK_SECONDS)
        complaint = self._running.complaint("does not listen")
        self._running.end()
        raise complaint


def settings_of(global_rank: int, num_clients: int, **rounds: Any) -> Settings:
    """Return the settings of a federation whose rounds wait for all clients, with long deadlines."""
    patient = {"min_clients": num_clients, "round_deadline_seconds": 7200, "lease_ttl_seconds": 3600}
    return {
        "model": {"base_model": "none", "task": "sequence-classification", "labels": ["no", "yes"]},
        "adapter": {"target_modules": ["layer"], "global_rank": global_rank},
        "rounds": {"num_rounds": 1, "evaluate_every": 0, **patient, **rounds},
        # Clients do not train, so they make more changes per minute than the default limit allows.
        "limits": {"changes": 1_000_000},
        "training": {"learning_rate": 0.1},
    }


def toml_of(settings: Mapping[str, Any]) -> str:
    """Render settings as TOML. JSON's syntax for strings, numbers and lists is also valid TOML."""
    sections = {name: section for name, section in settings.items() if isinstance(section, Mapping)}
    plain = {name: value for name, value in settings.items() if name not in sections}
    lines = []
    for heading, values in (([], plain), *(([f"[{name}]"], section) for name, section in sections.items())):
        lines += [*heading, *(f"{key} = {json.dumps(value)}" for key, value in values.items())]
    return "\n".join(lines) + "\n"
