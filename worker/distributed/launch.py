"""Launching a group of training processes, and the socket at which its first process connects to the agent.

The agent starts one launcher (torchrun, accelerate or a custom command), which starts the processes. Launchers differ
in how they handle standard input and output, so process 0 connects to a Unix socket in a folder that only this user
can access. This module never imports torch and never listens on the network.
"""

import asyncio
import contextlib
import shutil
import sys
import tempfile
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from raflora.common.errors import ConfigError
from raflora.common.settings import environment_with, environment_without_launcher
from raflora.worker.config import LaunchConfig
from raflora.worker.distributed.accelerate_file import read_launch_options
from raflora.worker.distributed.options import Zero3
from raflora.worker.trainer_protocol import MAX_LINE_BYTES, SOCKET_OPTION

_LONGEST_SOCKET_PATH = 107  # bytes; the Linux limit

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Rendezvous:
    """A Unix socket server that accepts the single connection from process 0 of a process group."""

    def __init__(self) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="raflora-"))  # accessible to this user only
        self.path = self._folder / "agent"
        self._connected: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        """Start listening. Raises ConfigError if the path of the temporary folder is too long."""
        if len(bytes(self.path)) > _LONGEST_SOCKET_PATH:
            raise ConfigError(
                f"launch: the socket path {self.path} exceeds the Linux limit of {_LONGEST_SOCKET_PATH} bytes; "
                "set TMPDIR to a folder with a shorter path"
            )
        self._server = await asyncio.start_unix_server(self._accept, self.path, limit=MAX_LINE_BYTES)

    async def connection(self) -> Connection:
        """Wait for the connection. The caller sets the timeout."""
        return await asyncio.shield(self._connected)

    def close(self) -> None:
        """Stop listening. An accepted connection stays open."""
        if self._server is not None:
            self._server.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._connected.done():
            writer.close()
        else:
            self._connected.set_result((reader, writer))


def group_command(launch: LaunchConfig, trainer: Sequence[str], socket: Path) -> tuple[str, ...]:
    """Return the command that starts the trainer's process group. Raises ConfigError if `launch` is invalid."""
    return launcher_command(launch, (*trainer, SOCKET_OPTION, str(socket)))


def launcher_command(launch: LaunchConfig, member: Sequence[str]) -> tuple[str, ...]:
    """Return the launcher command that runs `member` in every process. Raises ConfigError if `launch` is invalid."""
    check_launch(launch)
    if launch.command:
        return (*launch.command, *member)
    if launch.accelerate_config is not None:
        # The trainer applies the file's model options; accelerate only starts the processes.
        only = ("--multi_gpu", "--no_python")
        file = str(launch.accelerate_config.expanduser())
        program = ("-P", "-m", "accelerate.commands.launch", "--config_file", file, *only)
        return (sys.executable, *program, *member)
    here = ("--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", str(launch.processes), "--no-python")
    return (sys.executable, "-P", "-m", "torch.distributed.run", *here, *member)


def group_environment(launch: LaunchConfig) -> dict[str, str]:
    """Return the launcher's environment, without raFLoRA's settings. A single-machine group uses loopback only."""
    if launch.command:
        return environment_with()  # srun and mpirun need the scheduler's variables
    if launch.accelerate_config is not None:
        return environment_without_launcher()
    return environment_without_launcher(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")


def check_launch(launch: LaunchConfig) -> None:
    """Validate `[launch]` and its accelerate file, if any. Raises ConfigError with advice on what to change."""
    ways = {
        "launch.processes": launch.processes > 1,
        "launch.accelerate_config": launch.accelerate_config is not None,
        "launch.command": bool(launch.command),
    }
    chosen = [name for name, is_set in ways.items() if is_set]
    if len(chosen) > 1:
        raise ConfigError(f"{' and '.join(chosen)} are both set; keep only one way to launch the process group")
    if launch.shard_base and not chosen:
        raise ConfigError(
            "launch.shard_base: sharding the base model needs more than one process; set launch.processes to the "
            "number of this machine's GPUs"
        )
    if isinstance(read_launch_options(launch).sharding, Zero3) and find_spec("deepspeed") is None:
        raise ConfigError(
            f"launch.accelerate_config: {launch.accelerate_config} asks for stage 3, which requires DeepSpeed; "
            'it is not installed: pip install "raflora[deepspeed]" (in a clone: ".[deepspeed]")'
        )
    if launch.command and shutil.which(launch.command[0]) is None:
        raise ConfigError(f"launch.command: no program {launch.command[0]!r} is found on PATH")


async def wait_for_connection(meeting: Rendezvous, ended: asyncio.Task[int], seconds: float) -> Connection | None:
    """Wait for the process group to connect. Return None if the launcher exits first. Raises TimeoutError."""
    connecting = asyncio.create_task(meeting.connection())
    try:
        async with asyncio.timeout(seconds):
            await asyncio.wait({connecting, ended}, return_when=asyncio.FIRST_COMPLETED)
        return connecting.result() if connecting.done() else None
    finally:
        connecting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(connecting, return_exceptions=True)
