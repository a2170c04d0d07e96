"""Child processes of a local federation. Each has a log file, is monitored, and is stopped when the run ends.

Children are also stopped after an error or Ctrl-C. If the command itself receives SIGKILL, its fork servers kill the
processes that they forked. Signals are only ever sent to processes that were started here.

The two fork servers, one for coordinators and workers and one for trainers, only reduce startup time. If one fails to
start or exits, processes start normally, and its log gives the reason.
"""

import asyncio
import contextlib
import signal
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import plain
from raflora.common.settings import environment_for_sites, environment_without_launcher, trainer_fork_server
from raflora.common.system.environment import current_environment
from raflora.common.system.fork_server import via_fork_server
from raflora.common.system.processes import describe_exit, signal_all

LAST_LINES = 12
TERMINATE_SECONDS = 15.0  # between SIGTERM and SIGKILL
_REAP_SECONDS = 5.0
_LAST_BYTES = 16 << 10  # read from the end of a log to find its last lines


@dataclass(frozen=True)
class Child:
    """A child process and its log file."""

    name: str
    process: asyncio.subprocess.Process
    log: Path

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited."""
        return self.process.returncode is not None

    def failure(self, what: str) -> Failed:
        """Return an error that describes what happened to the process and quotes the end of its log."""
        return Failed("\n".join([f"{self.name} {what}; the end of its log ({self.log}):", *last_lines(self.log)]))

    def signal(self, kind: signal.Signals) -> None:
        """Send a signal to the process group, unless the process has exited."""
        if not self.has_ended:
            signal_all(self.process.pid, kind)

    def check(self) -> None:
        """Raise Failed if the process has exited with an error."""
        if self.process.returncode:
            raise self.failure(describe_exit(self.process.returncode))


@dataclass(frozen=True)
class ForkServers:
    """The socket paths of the fork servers. None means that the server is not available."""

    roles: Path | None = None
    trainers: Path | None = None


class Children:
    """A context manager for child processes. On exit it terminates them, and kills any that do not stop."""

    def __init__(self, nurseries: ForkServers = ForkServers()) -> None:
        self._fork_servers = nurseries
        self._children: list[Child] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await stop_children(reversed(self._children))
        finally:
            for child in self._children:  # also runs if a second Ctrl-C interrupts the graceful shutdown
                child.signal(signal.SIGKILL)

    async def start(self, name: str, *arguments: str, log: Path) -> Child:
        """Start `raflora ARGUMENTS`, with standard output and standard error redirected to the log."""
        # -P prevents a worker.py in the working directory from shadowing an installed module.
        command = via_fork_server(
            self._fork_servers.roles, (sys.executable, "-P", "-m", "raflora.cli.main", *arguments)
        )
        return await self.run(name, command, log, env=environment_for_sites(self._fork_servers.trainers))

    async def run(
        self, name: str, command: Sequence[str], log: Path, env: Mapping[str, str] | None = None, **options: Any
    ) -> Child:
        """Start any command. `options` are passed to the subprocess and can redirect its output."""
        with log.open("wb") as sink:
            defaults: dict[str, Any] = {"stdin": asyncio.subprocess.DEVNULL, "stdout": sink, "stderr": sink}
            # With a new session, Ctrl-C reaches only this process, which then stops the children in order.
            process = await asyncio.create_subprocess_exec(
                *command,
                start_new_session=True,
                env=current_environment() if env is None else env,
                **defaults | options,
            )
        self._children.append(Child(name, process, log))
        return self._children[-1]

    def check(self) -> None:
        """Raise Failed if any child has exited with an error."""
        for child in self._children:
            child.check()


async def run_until_signal[Result](work: Coroutine[Any, Any, Result], on_interrupt: Callable[[], None]) -> Result:
    """Return the result of `work`. SIGTERM and SIGHUP cancel it like Ctrl-C, which also stops its child processes."""
    running = asyncio.create_task(work)
    received: list[str] = []

    def stop(kind: signal.Signals) -> None:
        received.append(kind.name)
        running.cancel()

    loop = asyncio.get_running_loop()
    for kind in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(kind, stop, kind)
    try:
        return await running
    except asyncio.CancelledError:
        if received:
            raise Failed(f"received {received[0]}; all child processes were stopped") from None
        on_interrupt()
        raise


async def stop_children(children: Iterable[Child]) -> None:
    """Terminate the children and wait for them. Kill any that do not exit in time."""
    listed = list(children)
    for child in listed:
        if child.process.stdin is not None:
            child.process.stdin.close()
        child.signal(signal.SIGTERM)
    if await _all_ended(listed, TERMINATE_SECONDS):
        return
    for child in listed:
        child.signal(signal.SIGKILL)
    await _all_ended(listed, _REAP_SECONDS)


async def wait_for(children: Iterable[Child], seconds: float) -> None:
    """Wait until all children exit successfully. Raises Failed if one fails or is still running."""
    listed = list(children)
    await _all_ended(listed, seconds)
    for child in listed:
        if not child.has_ended:
            raise child.failure(f"should have exited, but is still running after {seconds:g} s")
        child.check()


async def output_of(name: str, *arguments: str, log: Path, seconds: float, nursery: Path | None = None) -> str:
    """Run `python ARGUMENTS` and return its standard output. Standard error goes to the log. Raises Failed."""
    async with Children() as children:
        command = via_fork_server(nursery, (sys.executable, "-P", *arguments))
        child = await children.run(name, command, log, stdout=asyncio.subprocess.PIPE)
        try:
            printed, _ = await asyncio.wait_for(child.process.communicate(), seconds)
        except TimeoutError:
            raise child.failure(f"took longer than {seconds:g} s") from None
    child.check()
    return printed.decode(errors="replace")


def last_lines(log: Path) -> list[str]:
    """Return the last lines of a log, indented, or a placeholder if the log is empty or unreadable."""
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


@asynccontextmanager
async def start_fork_servers(logs: Path, *tasks: str) -> AsyncIterator[ForkServers]:
    """Start both fork servers and yield their sockets immediately. Clients wait until the imports have finished.

    The servers and their forked processes stop when the context exits. Trainers for `tasks` start fastest.
    """
    with tempfile.TemporaryDirectory(prefix="raflora-", ignore_cleanup_errors=True) as folder:  # private to this user
        async with Children() as children:
            roles = await _start_server(
                children, "raflora.cli.one_machine.fork_server", Path(folder, "roles"), logs / "nursery.log"
            )
            trainers = (
                trainer_fork_server()
                or await _start_server(  # reuse the parent process's server if there is one
                    children,
                    "raflora.worker.trainer.fork_server",
                    Path(folder, "trainers"),
                    logs / "trainer-nursery.log",
                    *tasks,
                )
            )
            yield ForkServers(roles, trainers)


async def _start_server(children: Children, module: str, path: Path, log: Path, *tasks: str) -> Path | None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        try:
            listener.bind(str(path))
        except OSError:  # the temporary folder's path is too long for a Unix socket
            return None
        listener.listen()
        await children.run(
            module,
            (sys.executable, "-P", "-m", module, str(listener.fileno()), *tasks),
            log,
            stdin=asyncio.subprocess.PIPE,  # the server exits when this pipe closes, even if this process is killed
            pass_fds=(listener.fileno(),),
            # pyarrow's allocator would start a background thread, which makes forking unsafe.
            env=environment_without_launcher(JE_ARROW_MALLOC_CONF="background_thread:false"),
        )
    return path
