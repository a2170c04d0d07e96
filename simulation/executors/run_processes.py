"""An executor with one process per concurrent run. If a process dies, only its current run is lost.

The processes come from a fork server that has imported everything, including torch, and has computed nothing. They
leave Ctrl-C to the parent and write their output to separate log files. The only queue is one pipe per process: it is
bounded, and end-of-file signals that the process died. The pipes carry data only from this program's own processes on
this machine (decision 0011).
"""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Self

from raflora.common.errors import ConfigError
from raflora.common.settings import arrow_without_threads
from raflora.common.system.environment import current_environment
from raflora.common.system.processes import describe_exit
from raflora.simulation.engine.run import RunProgress
from raflora.simulation.executors.resources import ExperimentPaths, ResourceCache, describe_error
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.results import RunRow
from raflora.simulation.schedule import RunPlan
from raflora.worker.device.hardware import has_gpu_device

POLL_SECONDS = 0.5  # how long one poll waits for an event
LOAD_SECONDS = 180.0  # timeout for importing torch on a busy machine
END_SECONDS = 5.0  # grace period before a process is killed
# How long a process may send no event before its request fails. A process reports every client, every batch of
# records and its training steps, so the longest gaps are a model download and an evaluation on a large test set.
SILENCE_SECONDS = 1800.0
_HEARTBEAT_SECONDS = 10.0  # between two reports of a training step
# Imported once, by the fork server. None of them starts a thread or initializes a GPU, which would not survive a fork.
_LOADED = tuple(
    f"raflora.simulation.{name}" for name in ("executors.preload", "engine.play", "data.prepare", "clients.torch_work")
)


@dataclass(frozen=True)
class Prepare:
    """A request to prepare an experiment's model and data."""

    experiment: ExperimentConfig


type Request = Prepare | RunPlan


@dataclass(frozen=True)
class EncodingProgress:
    """An event that reports how many records have been encoded."""

    done: int
    total: int


@dataclass(frozen=True)
class Heartbeat:
    """A message that only shows that training goes on. Pooled training is one task, which can take hours."""


@dataclass(frozen=True)
class Ready:
    """An event that reports that a Prepare request has finished."""


@dataclass(frozen=True)
class RequestFailed:
    """An event for a failed request, sent by the process or created when the process dies or times out."""

    sentence: str


type Event = EncodingProgress | RunProgress | Ready | RunRow | RequestFailed
# Builds, in a child process, the function that executes a request and returns the response, which may be an error.
type NewHandler = Callable[[Connection, ExperimentPaths], Callable[[Any], Any]]


@dataclass(eq=False)
class RunProcess:
    """A child process and its current request."""

    process: BaseProcess
    connection: Connection
    log: Path
    order: Request | None = None
    heard: float = 0.0  # monotonic time of its last event, or of the start of its request

    def give(self, order: Request) -> None:
        """Start the next request. The previous one must have finished."""
        assert self.order is None, "one request at a time"  # noqa: S101
        self.order = order
        self.heard = time.monotonic()
        with suppress(OSError):  # the process has died; end-of-file on its pipe will report that
            self.connection.send(order)


@dataclass
class ProcessExecutor:
    """An executor with up to `size` processes. Leaving its context stops all of them."""

    place: ExperimentPaths
    size: int
    silence_seconds: float = SILENCE_SECONDS
    members: list[RunProcess] = field(default_factory=list)
    started: int = 0  # total processes started; each gets its own log file, including replacements

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for member in self.members:
            member.process.terminate()
        for member in self.members:
            _stop_process(member)
        self.members = []

    def idle(self) -> RunProcess | None:
        """Return an idle process, starting one if the limit allows, or None if all are busy."""
        for member in self.members:
            if member.order is None:
                return member
        if len(self.members) < self.size:
            self.members.append(start_process(self.place, self.started, _run_handler))
            self.started += 1
            return self.members[-1]
        return None

    def news(self) -> Iterator[tuple[Request, Event]]:
        """Yield pending events, each with its request, after waiting briefly for the first.

        A process that has died or timed out is removed, and its request fails.
        """
        by_connection = {member.connection: member for member in self.members if member.order is not None}
        for connection in wait(list(by_connection), timeout=POLL_SECONDS):
            member = by_connection[connection]  # type: ignore[index]
            order = member.order
            assert order is not None, "only processes with a request are polled"  # noqa: S101
            member.heard = time.monotonic()
            try:
                event: Event | Heartbeat = member.connection.recv()
            except EOFError, OSError:
                self._remove(member)
                event = RequestFailed(f"its process {describe_exit(member.process.exitcode or 0)}; see {member.log}")
            if isinstance(event, Heartbeat):
                continue
            if not isinstance(event, EncodingProgress | RunProgress):
                member.order = None
            yield order, event
        yield from self._fail_timed_out()

    def _fail_timed_out(self) -> Iterator[tuple[Request, Event]]:
        for member in list(self.members):
            silence = time.monotonic() - member.heard
            if member.order is not None and silence > self.silence_seconds and not member.connection.poll():
                member.process.kill()
                self._remove(member)
                message = f"its process did not respond for {silence:.0f} s and was killed; see {member.log}"
                yield member.order, RequestFailed(message)

    def _remove(self, member: RunProcess) -> None:
        self.members.remove(member)
        _stop_process(member)


def torch_has_gpu() -> bool:
    """Return whether torch finds a CUDA GPU, in a subprocess. Raises ConfigError if torch cannot be imported."""
    if not has_gpu_device():
        return False
    program = "import sys, torch; sys.exit(0 if torch.cuda.is_available() else 3)"
    command = [sys.executable, "-P", "-c", program]
    try:
        answer = subprocess.run(
            command, capture_output=True, text=True, env=current_environment(), timeout=LOAD_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        raise ConfigError(f"torch could not be loaded within {LOAD_SECONDS:.0f} s") from None
    if answer.returncode not in (0, 3):
        raise ConfigError(f"torch cannot be loaded: {answer.stderr.strip().splitlines()[-1:]}")
    return answer.returncode == 0


def start_process(place: ExperimentPaths, number: int, new_handler: NewHandler) -> RunProcess:
    """Start a process that executes the requests sent to it. Must be called from the main thread."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([*_LOADED])
    arrow_without_threads()
    parent_end, child_end = context.Pipe()
    log = place.folder / "logs" / f"process-{number}.log"
    log.parent.mkdir(parents=True, exist_ok=True)
    process = context.Process(
        target=_serve_requests, args=(child_end, place, log, new_handler), daemon=True, name=f"simulate-{number}"
    )
    # The child inherits the ignored signal, so it ignores SIGINT from its first instruction.
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        process.start()
    finally:
        signal.signal(signal.SIGINT, before)
    child_end.close()
    return RunProcess(process, parent_end, log)


def _stop_process(member: RunProcess) -> None:
    member.connection.close()
    member.process.join(END_SECONDS)
    if member.process.is_alive():
        member.process.kill()
        member.process.join(END_SECONDS)


def _serve_requests(connection: Connection, place: ExperimentPaths, log: Path, new_handler: NewHandler) -> None:
    """Execute requests in a child process until the parent exits."""
    with log.open("a", encoding="utf-8") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    carry_out = new_handler(connection, place)
    _send_heartbeats(connection)
    try:
        while True:
            connection.send(carry_out(connection.recv()))
    except EOFError, OSError:
        return  # the parent has exited; the next call resumes from what the run has written


def _send_heartbeats(connection: Connection) -> None:
    """Report optimizer steps from now on. A timer would go on reporting when the training hangs."""
    from torch.optim.optimizer import register_optimizer_step_post_hook  # noqa: PLC0415 - the fork server has loaded it

    due = time.monotonic()

    def after_step(*_: object) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + _HEARTBEAT_SECONDS
            connection.send(Heartbeat())

    register_optimizer_step_post_hook(after_step)


def _run_handler(connection: Connection, place: ExperimentPaths) -> Callable[[Request], Event]:
    """Return a handler that executes runs and keeps the prepared model and data for the next run."""
    materials = ResourceCache(place, lambda done, total: connection.send(EncodingProgress(done, total)))

    def carry_out(order: Request) -> Event:
        try:
            prepared = materials.prepared(order.experiment)
            if isinstance(order, Prepare):
                return Ready()
            work = materials.work(order.experiment)
            from raflora.simulation.engine.play import execute_on_model  # noqa: PLC0415 - imports torch, loaded by now

            return execute_on_model(order, prepared, place.of_run(order), connection.send, work)
        except BrokenPipeError:
            raise
        except Exception as error:  # a bug in one run must not affect the others
            traceback.print_exc(file=sys.stderr)
            sys.stderr.flush()
            return RequestFailed(describe_error(error))

    return carry_out
