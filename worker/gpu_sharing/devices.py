"""Which devices a worker takes turns on, and in which folders those who share one meet.

Nothing here imports torch: a GPU's own name is asked of a process that ends at once.
"""

import asyncio
import json
import os
import pwd
import re
import sys
from dataclasses import dataclass
from pathlib import Path

import structlog

from raflora.common.settings import environment_alone
from raflora.worker.config import WorkerConfig
from raflora.worker.gpu_sharing.queue import Queue
from raflora.worker.profiling.measurement import shows_gpu

ASK_SECONDS = 120.0  # importing torch from a cold disk takes its time
_BOOT = Path("/proc/sys/kernel/random/boot_id")
_ODD = re.compile(r"[^A-Za-z0-9._-]")

log = structlog.get_logger()


@dataclass(frozen=True)
class Device:
    """A device on which one worker at a time trains."""

    kind: str  # GPU or CPU
    name: str  # for people
    queue: Queue


async def devices_of(config: WorkerConfig) -> tuple[Device, ...]:
    """In the order in which everybody takes them, so that two groups never wait for each other."""
    wanted = config.turns.wait
    # A script of the site's own keeps what it has learnt in its memory, so nobody else may end it.
    if wanted == "never" or config.trainer.script:
        return ()
    may_have_gpu = config.model.device.startswith("cuda") or (config.model.device == "auto" and shows_gpu())
    found = await _gpus(config) if may_have_gpu else []
    if not found and wanted == "gpu":
        return ()
    place = _meeting_place(config)
    if not found:
        return (Device("CPU", "CPU", Queue(place / "cpu")),)
    return tuple(Device("GPU", f"{name} ({own})", Queue(place / _ODD.sub("_", own))) for own, name in sorted(found))


async def _gpus(config: WorkerConfig) -> list[tuple[str, str]]:
    """Those that the trainer, or the group of them, will use: id and name."""
    launch = config.launch
    number = 0 if launch.command or launch.accelerate_config else launch.processes
    command = (sys.executable, "-P", "-m", "raflora.worker.trainer.devices", config.model.device, str(number))
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, env=environment_alone()
    )
    try:
        async with asyncio.timeout(ASK_SECONDS):
            said, _ = await process.communicate()
        return [(str(own), str(name)) for own, name in json.loads(said.splitlines()[-1])]
    except (TimeoutError, ValueError, IndexError):
        log.warning("which GPU this is cannot be told, so that no turns are taken", exit_code=process.returncode)
        return []
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def _meeting_place(config: WorkerConfig) -> Path:
    """A folder for this run of this machine: a home may be shared by several, and their clocks are not compared."""
    boot = _BOOT.read_text(encoding="ascii").strip() if _BOOT.exists() else "this-machine"
    return _folder(config) / boot


def _folder(config: WorkerConfig) -> Path:
    if config.turns.folder is not None:
        return config.turns.folder.expanduser().absolute()
    # By the system's list of users and not by HOME, which a service and a terminal may have set differently.
    try:
        home = Path(pwd.getpwuid(os.getuid()).pw_dir)
    except KeyError:  # a container's user without a name
        home = Path("/nonexistent")
    return home / ".cache" / "raflora" / "turns"
