"""Discovery of the devices that a worker time-shares, and of the folders that hold their queues.

This module never imports torch. A short-lived subprocess queries the GPU ids and names.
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

from raflora.common.settings import environment_without_launcher
from raflora.worker.agent.gpu_sharing.queue import Queue
from raflora.worker.config import WorkerConfig
from raflora.worker.device.hardware import has_gpu_device

QUERY_SECONDS = 120.0  # importing torch with a cold disk cache is slow
_BOOT = Path("/proc/sys/kernel/random/boot_id")
_ODD = re.compile(r"[^A-Za-z0-9._-]")

log = structlog.get_logger()


@dataclass(frozen=True)
class Device:
    """A device on which one worker at a time trains."""

    kind: str  # GPU or CPU
    name: str  # for display
    queue: Queue


async def devices_of(config: WorkerConfig) -> tuple[Device, ...]:
    """Return the devices to time-share, in the order in which all workers lock them, which prevents deadlocks."""
    wanted = config.turns.wait
    # A custom training script keeps its training state in memory, so it cannot be stopped to free the device.
    if wanted == "never" or config.trainer.script:
        return ()
    may_have_gpu = config.model.device.startswith("cuda") or (config.model.device == "auto" and has_gpu_device())
    found = await _gpus(config) if may_have_gpu else []
    if not found and wanted == "gpu":
        return ()
    place = _queue_folder(config)
    if not found:
        return (Device("CPU", "CPU", Queue(place / "cpu")),)
    return tuple(
        Device("GPU", f"{name} ({gpu_id})", Queue(place / _ODD.sub("_", gpu_id))) for gpu_id, name in sorted(found)
    )


async def _gpus(config: WorkerConfig) -> list[tuple[str, str]]:
    """Return the id and name of each GPU that the trainer or its process group will use."""
    launch = config.launch
    number = 0 if launch.command or launch.accelerate_config else launch.processes
    command = (sys.executable, "-P", "-m", "raflora.worker.trainer.devices", config.model.device, str(number))
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, env=environment_without_launcher()
    )
    try:
        async with asyncio.timeout(QUERY_SECONDS):
            output, _ = await process.communicate()
        return [(str(gpu_id), str(name)) for gpu_id, name in json.loads(output.splitlines()[-1])]
    except TimeoutError, ValueError, IndexError:
        log.warning("which GPU this is cannot be told, so that no turns are taken", exit_code=process.returncode)
        return []
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def _queue_folder(config: WorkerConfig) -> Path:
    """Return a queue folder for the current boot. Machines may share a home folder, but their clocks differ."""
    boot = _BOOT.read_text(encoding="ascii").strip() if _BOOT.exists() else "this-machine"
    folder = config.turns.folder
    return (cache_folder() / "turns" if folder is None else folder.expanduser().absolute()) / boot


def cache_folder() -> Path:
    """Return the folder in which all workers of this user find each other's files."""
    # Use the password database rather than HOME, which may differ between a service and a terminal.
    try:
        home = Path(pwd.getpwuid(os.getuid()).pw_dir)
    except KeyError:  # a container user without a password database entry
        home = Path("/nonexistent")
    return home / ".cache" / "raflora"
