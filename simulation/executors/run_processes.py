"""Processes that play runs, one at a time each: torch is loaded once for all, and a process that dies loses one run.

They are forked from a server that has loaded everything and computed nothing, let Ctrl-C be the parent's business, and
write what they have to say to a log of their own. A pipe to each is the only queue: it is bounded, and its end tells of
a death. What it carries comes from our own processes on this machine alone (decision 0011).
"""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol, Self, TypeAlias

from raflora.common.errors import ConfigError
from raflora.common.settings import arrow_without_threads
from raflora.common.system.processes import how_it_ended
from raflora.simulation.engine.run import RunProgress
from raflora.simulation.executors.materials import Materials, RunPlace, sentence_of
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.results import RunRow
from raflora.simulation.schedule import RunPlan
from raflora.worker.profiling.measurement import shows_gpu

LISTEN_SECONDS = 0.5  # between two looks at whether anybody has spoken
LOAD_SECONDS = 180.0  # that torch gets to be loaded on a busy machine
END_SECONDS = 5.0  # that a process gets to end before it is killed
# That a process may say nothing about its order before it is given up. It tells of every client and every batch of
# records; the longest silences are a model's download and an evaluation on a large test set.
SILENCE_SECONDS = 1800.0
# Loaded once, by the server. None of it starts a thread or wakes a GPU, which would not survive a fork.
_LOADED = tuple(
    f"raflora.simulation.{name}" for name in ("executors.preload", "engine.play", "data.prepare", "clients.torch_work")
)


@dataclass(frozen=True)
class Prepare:
    """Told to a process: make ready what the experiment trains on."""

    experiment: ExperimentConfig


Request: TypeAlias = Prepare | RunPlan


@dataclass(frozen=True)
class Encoded:
    """Told by a process: so many records of so many are encoded."""

    done: int
    total: int


@dataclass(frozen=True)
class Ready:
    """Told by a process: what was to be prepared is."""


@dataclass(frozen=True)
class RequestFailed:
    """Told by a process, or found because it said nothing more: its order could not be carried out."""

    sentence: str


Event: TypeAlias = Encoded | RunProgress | Ready | RunRow | RequestFailed


class Performer(Protocol):
    """What a process does with its orders."""

    def __init__(self, connection: Connection, place: RunPlace) -> None: ...

    def carry_out(self, order: Any) -> Any:
        """What is answered, whatever goes wrong."""
        ...


@dataclass(eq=False)
class RunProcess:
    """One process and what it is doing."""

    process: BaseProcess
    connection: Connection
    log: Path
    order: Request | None = None
    heard: float = 0.0  # when it last said something, or was given its order, on the monotonic clock

    def give(self, order: Request) -> None:
        """The next thing to do; the last one must be done."""
        assert self.order is None, "one order at a time"  # noqa: S101
        self.order, self.heard = order, time.monotonic()
        with suppress(OSError):  # it has died meanwhile: the end of its pipe will say so
            self.connection.send(order)


@dataclass
class ProcessExecutor:
    """Up to `size` processes. Use as a context: at its end none is left."""

    place: RunPlace
    size: int
    silence_seconds: float = SILENCE_SECONDS
    members: list[RunProcess] = field(default_factory=list)
    started: int = 0  # processes in all: each has a log of its own, also one that replaces another

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for member in self.members:
            member.process.terminate()
        for member in self.members:
            _end(member)
        self.members = []

    def idle(self) -> RunProcess | None:
        """A process without an order, a new one if there may be more; None if all are busy."""
        for member in self.members:
            if member.order is None:
                return member
        if len(self.members) < self.size:
            self.members.append(start_process(self.place, self.started, _RunPerformer))
            self.started += 1
            return self.members[-1]
        return None

    def news(self) -> Iterator[tuple[Request, Event]]:
        """What was said since the last call, with the order it is about; waits a moment for the first.

        A process that has died, or has been silent for too long, has failed at its order and is gone.
        """
        by_connection = {member.connection: member for member in self.members if member.order is not None}
        for connection in wait(list(by_connection), timeout=LISTEN_SECONDS):
            member = by_connection[connection]  # type: ignore[index]
            order = member.order
            assert order is not None, "only those with an order are listened to"  # noqa: S101
            member.heard = time.monotonic()
            try:
                said: Event = member.connection.recv()
            except (EOFError, OSError):
                self._part_with(member)
                said = RequestFailed(f"its process {how_it_ended(member.process.exitcode or 0)}; see {member.log}")
            if not isinstance(said, Encoded | RunProgress):
                member.order = None
            yield order, said
        yield from self._silent()

    def _silent(self) -> Iterator[tuple[Request, Event]]:
        for member in list(self.members):
            silence = time.monotonic() - member.heard
            if member.order is not None and silence > self.silence_seconds and not member.connection.poll():
                member.process.kill()
                self._part_with(member)
                sentence = f"its process said nothing for {silence:.0f} s and was ended; see {member.log}"
                yield member.order, RequestFailed(sentence)

    def _part_with(self, member: RunProcess) -> None:
        self.members.remove(member)
        _end(member)


def sees_gpu() -> bool:
    """Whether torch has a GPU, asked in a process of its own. Raises ConfigError if that cannot be told."""
    if not shows_gpu():
        return False
    asked = [sys.executable, "-P", "-c", "import sys, torch; sys.exit(0 if torch.cuda.is_available() else 3)"]
    try:
        answer = subprocess.run(asked, capture_output=True, text=True, timeout=LOAD_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        raise ConfigError(f"torch could not be loaded within {LOAD_SECONDS:.0f} s") from None
    if answer.returncode not in (0, 3):
        raise ConfigError(f"torch cannot be loaded: {answer.stderr.strip().splitlines()[-1:]}")
    return answer.returncode == 0


def start_process(place: RunPlace, number: int, performer: "type[Performer]") -> RunProcess:
    """A new process that carries out what it is sent. Call it in the main thread."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([*_LOADED])
    arrow_without_threads()
    here, there = context.Pipe()
    log = place.folder / "logs" / f"process-{number}.log"
    log.parent.mkdir(parents=True, exist_ok=True)
    process = context.Process(target=_work, args=(there, place, log, performer), daemon=True, name=f"simulate-{number}")
    # A signal that is ignored here is ignored there from the first instruction on.
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        process.start()
    finally:
        signal.signal(signal.SIGINT, before)
    there.close()
    return RunProcess(process, here, log)


def _end(member: RunProcess) -> None:
    member.connection.close()
    member.process.join(END_SECONDS)
    if member.process.is_alive():
        member.process.kill()
        member.process.join(END_SECONDS)


def _work(connection: Connection, place: RunPlace, log: Path, performer: "type[Performer]") -> None:
    """The life of a process: order after order until the parent goes."""
    with log.open("a", encoding="utf-8") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    performing = performer(connection, place)
    try:
        while True:
            connection.send(performing.carry_out(connection.recv()))
    except (EOFError, OSError):
        return  # the parent has gone; what a run has written is there for the next one


class _RunPerformer:
    """Plays runs, and keeps what is prepared for the next."""

    def __init__(self, connection: Connection, place: RunPlace) -> None:
        self._connection = connection
        self._place = place
        self._materials = Materials(place, self._encoded)

    def carry_out(self, order: Request) -> Event:
        """Whatever goes wrong is the order's end, not the process's."""
        try:
            if isinstance(order, Prepare):
                self._materials.prepared(order.experiment)
                return Ready()
            return self._play(order)
        except BrokenPipeError:
            raise
        except Exception as error:  # one run's defect must not cost the others
            traceback.print_exc(file=sys.stderr)
            sys.stderr.flush()
            return RequestFailed(sentence_of(error))

    def _play(self, plan: RunPlan) -> RunRow:
        prepared, work = self._materials.prepared(plan.experiment), self._materials.work(plan.experiment)
        from raflora.simulation.engine.play import play  # noqa: PLC0415 - torch, which the materials have loaded

        return play(plan, prepared, self._place.of_run(plan), self._connection.send, work)

    def _encoded(self, done: int, total: int) -> None:
        self._connection.send(Encoded(done, total))
