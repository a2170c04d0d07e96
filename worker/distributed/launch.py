"""How a group of training processes is started, and where its first process finds the agent.

The agent starts one launcher (torchrun, accelerate, or the site's own), which starts the processes. Standard input and
output of such processes are the launcher's business and differ between launchers, so the group's process 0 connects to
a socket in a folder that only this user can enter. Nothing here imports torch, and nothing listens on a network.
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
from raflora.common.settings import environment_alone, environment_with
from raflora.worker.config import LaunchConfig
from raflora.worker.distributed.accelerate_file import asked_of
from raflora.worker.distributed.sharing import Zero3
from raflora.worker.trainer_protocol import MAX_LINE_BYTES, SOCKET_OPTION

_LONGEST_SOCKET_PATH = 107  # bytes; what Linux takes

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Meeting:
    """Takes the one connection that process 0 of a group makes."""

    def __init__(self) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="raflora-"))  # for this user alone
        self.path = self._folder / "agent"
        self._connected: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        """Listens. Raises ConfigError if the folder for temporary files has too long a name."""
        if len(bytes(self.path)) > _LONGEST_SOCKET_PATH:
            raise ConfigError(
                f"launch: the socket {self.path} has a longer name than the {_LONGEST_SOCKET_PATH} bytes that Linux "
                "takes; set TMPDIR to a folder with a shorter one"
            )
        self._server = await asyncio.start_unix_server(self._take, self.path, limit=MAX_LINE_BYTES)

    async def connection(self) -> Connection:
        """The connection, as soon as it is there; the caller sets the limit."""
        return await asyncio.shield(self._connected)

    def close(self) -> None:
        """Listens no more; the connection that was taken lives on."""
        if self._server is not None:
            self._server.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _take(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._connected.done():
            writer.close()
        else:
            self._connected.set_result((reader, writer))


def group_command(launch: LaunchConfig, trainer: Sequence[str], socket: Path) -> tuple[str, ...]:
    """What starts the group. Raises ConfigError if the launch cannot be meant."""
    return launched(launch, (*trainer, SOCKET_OPTION, str(socket)))


def launched(launch: LaunchConfig, member: Sequence[str]) -> tuple[str, ...]:
    """What starts every member of a group with this command. Raises ConfigError likewise."""
    check_launch(launch)
    if launch.command:
        return (*launch.command, *member)
    if launch.accelerate_config is not None:
        # Whatever the file says of the model is done by the trainer; accelerate only starts processes.
        only = ("--multi_gpu", "--no_python")
        file = str(launch.accelerate_config.expanduser())
        program = ("-P", "-m", "accelerate.commands.launch", "--config_file", file, *only)
        return (sys.executable, *program, *member)
    here = ("--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", str(launch.processes), "--no-python")
    return (sys.executable, "-P", "-m", "torch.distributed.run", *here, *member)


def group_environment(launch: LaunchConfig) -> dict[str, str]:
    """The launcher's environment: our settings stay here, and on one machine the processes meet on loopback only."""
    if launch.command:
        return environment_with()  # srun and mpirun need what the scheduler has set
    if launch.accelerate_config is not None:
        return environment_alone()
    return environment_alone(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")


def check_launch(launch: LaunchConfig) -> None:
    """Raises ConfigError that says what to change; looks at the accelerate file, if one is named."""
    ways = {
        "launch.processes": launch.processes > 1,
        "launch.accelerate_config": launch.accelerate_config is not None,
        "launch.command": bool(launch.command),
    }
    chosen = [name for name, is_set in ways.items() if is_set]
    if len(chosen) > 1:
        raise ConfigError(f"{' and '.join(chosen)} are both set; one of them says how the group is launched")
    if launch.shard_base and not chosen:
        raise ConfigError(
            "launch.shard_base: there is one process, and nobody to share the base with; set launch.processes to the "
            "number of this machine's GPUs"
        )
    if isinstance(asked_of(launch).sharding, Zero3) and find_spec("deepspeed") is None:
        raise ConfigError(
            f"launch.accelerate_config: {launch.accelerate_config} asks for stage 3, which DeepSpeed itself does; "
            'it is not installed: pip install "raflora[deepspeed]" (in a clone: ".[deepspeed]")'
        )
    if launch.command and shutil.which(launch.command[0]) is None:
        raise ConfigError(f"launch.command: no program {launch.command[0]!r} is found on PATH")


async def first_of(meeting: Meeting, ended: "asyncio.Task[int]", seconds: float) -> Connection | None:
    """The group's connection; None if the launcher ended first. Raises TimeoutError."""
    coming = asyncio.create_task(meeting.connection())
    try:
        async with asyncio.timeout(seconds):
            await asyncio.wait({coming, ended}, return_when=asyncio.FIRST_COMPLETED)
        return coming.result() if coming.done() else None
    finally:
        coming.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(coming, return_exceptions=True)
