"""Trainer subprocesses: starting each kind, their pipes, their recent output and their exit status.

This module never imports torch and does not interpret protocol messages.
"""

import asyncio
import signal
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import structlog

from raflora.common.errors import RafloraError
from raflora.common.settings import SITE_VARIABLE, environment_without_launcher, trainer_fork_server
from raflora.common.system.fork_server import via_fork_server
from raflora.common.system.processes import describe_exit, signal_all
from raflora.worker.agent.display import current_display
from raflora.worker.config import LaunchConfig, ScriptConfig
from raflora.worker.distributed.launch import (
    Rendezvous,
    group_command,
    group_environment,
    launcher_command,
    wait_for_connection,
)
from raflora.worker.trainer_protocol import MAX_LINE_BYTES

# -P: do not import modules from the working directory.
DEFAULT_COMMAND = (sys.executable, "-P", "-m", "raflora.worker.trainer")
MAX_START_SECONDS = 900.0  # for process 0 of a group to connect; a cluster's launcher can be slow
MAX_SCRIPT_SECONDS = 6 * 3600.0  # for a custom training script to join; it may load and preprocess a lot first
_REMEMBERED_LINES = 8  # lines of the trainer's stderr that are logged when it dies
_LONGEST_QUOTE = 600
_MAX_STDERR_BYTES = 64 << 10  # a longer line is passed through in pieces
_REAP_SECONDS = 5.0

log = structlog.get_logger()


class TrainerDied(RafloraError):
    """The trainer process exited or violated the protocol."""

    reason = "trainer_died"


class TaskFailed(RafloraError):
    """The trainer is alive, but the task failed. `word` holds the failure reason, such as "out_of_memory"."""

    reason = "task_failed"

    def __init__(self, word: str, message: str) -> None:
        super().__init__(message)
        self.word = word


class UploadTimedOut(TaskFailed):
    """The coordinator did not accept the update within the site's time limit."""


@dataclass(frozen=True)
class RunningTrainer:
    """A running trainer, with its pipes and its last lines of output."""

    stdin: asyncio.StreamWriter
    stdout: asyncio.StreamReader
    process: asyncio.subprocess.Process | None  # None: the agent did not start the process and does not stop it
    last_words: deque[str] = field(default_factory=deque)
    listening: asyncio.Task[None] | None = None
    is_group: bool = False

    def kill(self) -> None:
        """Kill the trainer and all of its children, so that no data loader worker outlives it."""
        if self.process is None:
            return
        signal_all(self.process.pid)
        if self.is_group:
            # Launchers start their processes in separate sessions. Those exit with the launcher, or, even on another
            # machine, as soon as process 0 loses its connection to the agent.
            self.stdin.close()

    async def reap(self) -> None:
        """Wait for the exit and the remaining output, with a timeout because a stray child may keep the pipes open."""
        if self.process is None or self.listening is None:
            return
        try:
            async with asyncio.timeout(_REAP_SECONDS):
                await self.process.wait()
                await self.listening
        except TimeoutError:
            self.listening.cancel()
        if self.process.returncode is not None:
            # `wait` returns before the pipes have closed, and asyncio has no public way to close them.
            self.process._transport.close()  # type: ignore[attr-defined]

    @property
    def was_killed(self) -> bool:
        """Whether SIGKILL has ended the trainer, as it does when main memory runs out."""
        return self.process is not None and self.process.returncode == -signal.SIGKILL

    async def epitaph(self) -> str:
        """Describe how the trainer exited, after its pipes have closed."""
        if self.process is None:
            return "the script exited or left the federation"
        await self.reap()
        status = self.process.returncode
        if status is None:
            return "trainer closed its output but is still running"
        return _how_it_ended(status, self.last_words)


async def start_single(command: Sequence[str], held: Sequence[int] = ()) -> RunningTrainer:
    """Start one process that communicates over standard input and output and inherits the descriptors in `held`."""
    fork_server = trainer_fork_server() if command == DEFAULT_COMMAND else None
    # The environment omits the join token, because the trainer runs third-party model libraries.
    process, last_words, listening = await _spawned(
        via_fork_server(fork_server, command), environment_without_launcher(), held
    )
    if process.stdin is None or process.stdout is None:
        raise RuntimeError("expected pipes for stdin and stdout")
    return RunningTrainer(process.stdin, process.stdout, process, last_words, listening)


async def start_group(trainer: Sequence[str], launch: LaunchConfig, held: Sequence[int] = ()) -> RunningTrainer:
    """Start the launcher and wait for process 0 to connect. Raises ConfigError, TrainerDied or TaskFailed."""
    return await _start_and_connect(
        lambda socket: group_command(launch, trainer, socket),
        lambda _: group_environment(launch),
        MAX_START_SECONDS,
        held,
    )


async def start_script(script: ScriptConfig, launch: LaunchConfig) -> RunningTrainer:
    """Start a custom training script and wait until it joins. Raises ConfigError, TrainerDied or TaskFailed."""
    command = (sys.executable, "-P", "-m", "raflora.worker.trainer.script", str(script.script), *script.arguments)
    base_environment = group_environment(launch) if launch.is_group else environment_without_launcher()
    return await _start_and_connect(
        lambda _: (
            launcher_command(launch, command) if launch.is_group else via_fork_server(trainer_fork_server(), command)
        ),
        lambda socket: {**base_environment, SITE_VARIABLE: str(socket)},
        MAX_SCRIPT_SECONDS,
    )


async def _start_and_connect(
    command_for: Callable[[Path], Sequence[str]],
    environment_for: Callable[[Path], dict[str, str]],
    limit_seconds: float,
    held: Sequence[int] = (),
) -> RunningTrainer:
    """Start a process and wait for it to connect. Both callables receive the path of the agent's socket."""
    rendezvous = Rendezvous()
    try:
        await rendezvous.open()
        process, last_words, listening = await _spawned(
            command_for(rendezvous.path), environment_for(rendezvous.path), held, by_pipes=False
        )
        ended = asyncio.create_task(process.wait())
        try:
            connection = await wait_for_connection(rendezvous, ended, limit_seconds)
            if connection is None:
                await asyncio.wait({listening}, timeout=_REAP_SECONDS)
                raise TrainerDied(_how_it_ended(process.returncode, last_words))
        except TimeoutError:
            signal_all(process.pid)
            raise TaskFailed("time_limit", f"trainer: no process connected within {limit_seconds:g} s") from None
        except BaseException:
            signal_all(process.pid)
            raise
        finally:
            ended.cancel()
        return RunningTrainer(connection[1], connection[0], process, last_words, listening, is_group=True)
    finally:
        rendezvous.close()


async def _spawned(
    command: Sequence[str], environment: Mapping[str, str], held: Sequence[int], *, by_pipes: bool = True
) -> tuple[asyncio.subprocess.Process, deque[str], asyncio.Task[None]]:
    """Start a process in a new session. Return it, a buffer of its last output lines, and the forwarding task."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.PIPE if by_pipes else asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE if by_pipes else asyncio.subprocess.STDOUT,
        limit=MAX_LINE_BYTES,
        start_new_session=True,
        env=environment,
        pass_fds=tuple(held),
    )
    output = process.stderr or process.stdout
    if output is None:
        raise RuntimeError("expected a pipe for the process's output")
    last_words: deque[str] = deque(maxlen=_REMEMBERED_LINES)
    return process, last_words, asyncio.create_task(_pass_through(output, last_words))


def _how_it_ended(status: int | None, last_words: Sequence[str]) -> str:
    if status is None:
        return "trainer ended"
    how = describe_exit(status)
    log.warning("trainer ended", how=how, last_words=" | ".join(last_words)[-_LONGEST_QUOTE:])
    # The trainer's output may contain local data, so it stays in the site's log.
    return f"trainer {how}; the worker's log has its last output"


async def _pass_through(stderr: asyncio.StreamReader, last_words: deque[str]) -> None:
    """Forward the trainer's stderr to the display, or else to ours unchanged, and keep the last lines."""
    while data := await stderr.read(_MAX_STDERR_BYTES):
        text = data.decode(errors="replace")
        if display := current_display():
            display.take_output(text)
        else:
            sys.stderr.write(text)
            sys.stderr.flush()
        last_words.extend(line.strip() for line in text.splitlines() if line.strip())
