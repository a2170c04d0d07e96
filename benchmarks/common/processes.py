"""Processes that a measurement starts, and their end; among them real coordinators.

Some take turns by lines: an order on their input, one line of JSON as the answer. Such contenders tell themselves what
a turn took; the order of the turns is that of `benchmarks.common.turns`.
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
from typing import Any, Self, TypeAlias

import structlog

from benchmarks.common.usage import children_of
from raflora.common.settings import environment_with
from raflora.common.system.memory import keep_memory_flat

NICE = 5  # of every process here: a measurement must not starve what else runs on the machine
_START_SECONDS = 120.0
_GOODBYE_SECONDS = 30.0
_LOOK_SECONDS = 0.05
_QUOTED_CHARACTERS = 2000

Settings: TypeAlias = dict[str, dict[str, Any]]  # by section and key, as in a settings file


def set_up() -> None:
    """What a process that measures does first: lets others go before it, and keeps its memory as coordinator and agent.

    What the worker's code says to people leaves standard output alone, and is told only if something is wrong.
    """
    os.nice(NICE)
    keep_memory_flat()
    only_warnings = structlog.make_filtering_bound_logger(logging.WARNING)
    structlog.configure(wrapper_class=only_warnings, logger_factory=structlog.PrintLoggerFactory(sys.stderr))


class ProgramFailed(Exception):
    """A program ended or said nothing; the message has the end of its log."""


class Program:
    """A process that never outlives its context. What it says to people goes to the log."""

    def __init__(
        self, command: Sequence[str], log: Path, *, environment: Mapping[str, str] | None = None, answers: bool = True
    ) -> None:
        """`answers`: it takes orders on its input; otherwise all that it prints goes to the log, too."""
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
        """Of the process."""
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        """Whether it has."""
        return self._process.poll() is not None

    def ask(self, order: str, seconds: float) -> dict[str, Any]:
        """The answer. Raises ProgramFailed."""
        assert self._process.stdin
        try:
            self._process.stdin.write(f"{order}\n".encode())
            self._process.stdin.flush()
        except BrokenPipeError:
            raise self.complaint("has ended") from None
        return self.hear(seconds)

    def hear(self, seconds: float) -> dict[str, Any]:
        """The next line. Raises ProgramFailed if none comes in time."""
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
        """To the process alone; returns once it has ended."""
        self._process.send_signal(kind)
        self._process.wait(_GOODBYE_SECONDS)

    def end(self) -> None:
        """Ends it and all that it started."""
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
        """That this happened, and what the program said last."""
        said = self.log.read_text(errors="replace")[-_QUOTED_CHARACTERS:].strip()
        return ProgramFailed(f"{self._name} {what}: {said}")


class Coordinator:
    """A federation's real coordinator; may be ended or killed and started again on the same state folder and port."""

    def __init__(self, folder: Path, settings: Settings, program: Sequence[str] = ()) -> None:
        """The state folder and a free port are given here, if the settings name none.

        `program` is what Python runs with the settings file as its last argument, if not `raflora coordinator`.
        """
        folder.mkdir(exist_ok=True)
        self.folder, self.state, self.address = folder, folder / "state", ""
        self._command = (sys.executable, *(program or ("-m", "raflora.cli.main", "coordinator", "--config")))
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
        """Of the running process."""
        return self._running.pid

    def start(self) -> None:
        """Returns once it takes calls; on the port that it had before, if any. Raises ProgramFailed."""
        server = {"listen": self.address or "127.0.0.1:0", **self._settings.get("server", {})}
        file = self.folder / "federation.toml"
        settings = {"state_dir": str(self.state), "log_format": "json", **self._settings, "server": server}
        file.write_text(toml_of(settings), encoding="utf-8")
        # One thread: BLAS threads that wait for each other on a busy machine make founding take minutes.
        one_thread = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
        log = self.folder / "coordinator.log"
        self._program = Program((*self._command, str(file)), log, environment=one_thread, answers=False)
        self.address = self._listening()

    def check_running(self) -> None:
        """Raises ProgramFailed if it has ended."""
        if self._running.has_ended:
            raise self._running.complaint("has ended")

    def stop(self) -> None:
        """SIGTERM, and its end."""
        self._running.signal(signal.SIGTERM)

    def kill(self) -> None:
        """kill -9."""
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
    """A federation whose rounds wait for all of its clients, and long."""
    patient = {"min_clients": num_clients, "round_deadline_seconds": 7200, "lease_ttl_seconds": 3600}
    return {
        "model": {"base_model": "none", "task": "sequence-classification", "labels": ["no", "yes"]},
        "adapter": {"target_modules": ["layer"], "global_rank": global_rank},
        "rounds": {"num_rounds": 1, "evaluate_every": 0, **patient, **rounds},
        # Nobody trains here, so a client changes more in a minute than an operator would let one.
        "limits": {"changes": 1_000_000},
        "training": {"learning_rate": 0.1},
    }


def toml_of(settings: Mapping[str, Any]) -> str:
    """A settings file. JSON writes strings, numbers and lists of them as TOML reads them."""
    sections = {name: section for name, section in settings.items() if isinstance(section, Mapping)}
    plain = {name: value for name, value in settings.items() if name not in sections}
    lines = []
    for heading, values in (([], plain), *(([f"[{name}]"], section) for name, section in sections.items())):
        lines += [*heading, *(f"{key} = {json.dumps(value)}" for key, value in values.items())]
    return "\n".join(lines) + "\n"
