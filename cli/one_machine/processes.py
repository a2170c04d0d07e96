"""The child processes of a federation on this machine: each with a log file, watched while they run, ended with it.

That holds for an error and for Ctrl-C. If the command itself is killed (SIGKILL), its nurseries kill what they forked.
Only processes that were started here are ever signalled.
"""

import asyncio
import contextlib
import signal
import sys
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import plain
from raflora.common.settings import environment_for_sites
from raflora.common.system.fork_server import through
from raflora.common.system.processes import how_it_ended, signal_all

Result = TypeVar("Result")

LAST_LINES = 12
GOODBYE_SECONDS = 15.0  # between asking a process to end and ending it
_REAP_SECONDS = 5.0
_LAST_BYTES = 16 << 10  # of a log, when its last lines are looked for


@dataclass(frozen=True)
class Child:
    """One process and where its words go."""

    name: str
    process: asyncio.subprocess.Process
    log: Path

    @property
    def has_ended(self) -> bool:
        """Whether it is gone."""
        return self.process.returncode is not None

    def failure(self, what: str) -> Failed:
        """What happened to it, in a sentence, and the end of its log."""
        return Failed("\n".join([f"{self.name} {what}; the end of its log ({self.log}):", *last_lines(self.log)]))

    def signal(self, kind: signal.Signals) -> None:
        """Sends a signal to its process group, if it is still there."""
        if not self.has_ended:
            signal_all(self.process.pid, kind)

    def check(self) -> None:
        """Raises Failed if it has failed."""
        if self.process.returncode:
            raise self.failure(how_it_ended(self.process.returncode))


@dataclass(frozen=True)
class ForkServers:
    """Their sockets; None where there is none."""

    roles: Path | None = None
    trainers: Path | None = None


class Children:
    """Processes that do not outlive this context: asked to end first, killed if they do not."""

    def __init__(self, nurseries: ForkServers = ForkServers()) -> None:
        self._nurseries = nurseries
        self._children: list[Child] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await end(reversed(self._children))
        finally:
            for child in self._children:  # also when a second Ctrl-C ends the patience above
                child.signal(signal.SIGKILL)

    async def start(self, name: str, *arguments: str, log: Path) -> Child:
        """Starts `raflora ARGUMENTS`; standard output and error go to the log."""
        # -P: a worker.py beside the settings is not the product's
        command = through(self._nurseries.roles, (sys.executable, "-P", "-m", "raflora.cli.main", *arguments))
        return await self.run(name, command, log, env=environment_for_sites(self._nurseries.trainers))

    async def run(self, name: str, command: Sequence[str], log: Path, **options: Any) -> Child:
        """Starts any command; `options` are those of a subprocess, and may send its output elsewhere."""
        with log.open("wb") as sink:
            usual: dict[str, Any] = {"stdin": asyncio.subprocess.DEVNULL, "stdout": sink, "stderr": sink}
            # In a session of its own: Ctrl-C reaches us alone, and we end them in order.
            process = await asyncio.create_subprocess_exec(*command, start_new_session=True, **usual | options)
        self._children.append(Child(name, process, log))
        return self._children[-1]

    def check(self) -> None:
        """Raises Failed if one of them has failed."""
        for child in self._children:
            child.check()


async def until_told_to_end(work: Coroutine[Any, Any, Result], on_interrupt: Callable[[], None]) -> Result:
    """The work's result; SIGTERM and a closed terminal end it as Ctrl-C does, with every child process."""
    running = asyncio.create_task(work)
    told: list[str] = []

    def stop(kind: signal.Signals) -> None:
        told.append(kind.name)
        running.cancel()

    loop = asyncio.get_running_loop()
    for kind in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(kind, stop, kind)
    try:
        return await running
    except asyncio.CancelledError:
        if told:
            raise Failed(f"ended by {told[0]}; every process that was started has been ended") from None
        on_interrupt()
        raise


async def end(children: Iterable[Child]) -> None:
    """Asks all to end and waits for them; who does not listen is killed."""
    listed = list(children)
    for child in listed:
        if child.process.stdin is not None:
            child.process.stdin.close()
        child.signal(signal.SIGTERM)
    if await _all_ended(listed, GOODBYE_SECONDS):
        return
    for child in listed:
        child.signal(signal.SIGKILL)
    await _all_ended(listed, _REAP_SECONDS)


async def wait_for(children: Iterable[Child], seconds: float) -> None:
    """Waits until all have ended by themselves and well. Raises Failed for one that has not."""
    listed = list(children)
    await _all_ended(listed, seconds)
    for child in listed:
        if not child.has_ended:
            raise child.failure(f"should have ended by now, but still runs after {seconds:g} s")
        child.check()


async def output_of(name: str, *arguments: str, log: Path, seconds: float, nursery: Path | None = None) -> str:
    """Runs `python ARGUMENTS` to its end; what it printed, while its complaints go to the log. Raises Failed."""
    async with Children() as children:
        command = through(nursery, (sys.executable, "-P", *arguments))
        child = await children.run(name, command, log, stdout=asyncio.subprocess.PIPE)
        try:
            printed, _ = await asyncio.wait_for(child.process.communicate(), seconds)
        except TimeoutError:
            raise child.failure(f"took longer than {seconds:g} s") from None
    child.check()
    return printed.decode(errors="replace")


def last_lines(log: Path) -> list[str]:
    """The end of a log, indented; one line that says so if there is none."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - _LAST_BYTES))
            lines = [line.rstrip() for line in file.read().decode(errors="replace").splitlines() if line.strip()]
    except OSError as error:
        return [f"  (cannot be read: {error.strerror})"]
    return [f"  {plain(line)}" for line in lines[-LAST_LINES:]] or ["  (empty)"]


async def _all_ended(children: Sequence[Child], seconds: float) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            for child in children:
                await child.process.wait()
    return all(child.has_ended for child in children)
