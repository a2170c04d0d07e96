"""A check of GPU time-sharing: which worker on this machine is using each device, and which workers are waiting."""

import os
from time import monotonic

from raflora.cli.diagnosis.checks import Check, ok, warning
from raflora.cli.support.formatting import counted, human_seconds, plain
from raflora.worker.agent.gpu_sharing.devices import Device, devices_of
from raflora.worker.agent.gpu_sharing.queue import Claim
from raflora.worker.config import WorkerConfig


async def check_gpu_sharing(config: WorkerConfig) -> list[Check]:
    """Return one check per time-shared device, or none if time-sharing does not apply."""
    return [_check(device) for device in await devices_of(config)]


def _check(device: Device) -> Check:
    folder = device.queue.folder
    existing = next(path for path in (folder, *folder.parents) if path.exists())
    if not os.access(existing, os.W_OK | os.X_OK):
        found = f"{device.name}: {existing} is not writable by this user, so GPU time-sharing is disabled"
        return warning("turns", found, "set turns.folder to a folder shared by all workers on this device")
    return ok("turns", _describe_usage(device, monotonic()))


def _describe_usage(device: Device, now: float) -> str:
    holder = device.queue.holder()
    waiting = device.queue.waiting()
    if holder is None:
        return f"{device.name}: not in use"
    usage = f"{device.name}: in use by {_worker(holder)} for {human_seconds(now - holder.since)}"
    if not waiting:
        return f"{usage}; no workers waiting"
    waits = (f"{_worker(claim)} for {human_seconds(now - claim.since)}" for claim in waiting)
    return f"{usage}; {counted(len(waiting), 'worker')} waiting: {', '.join(waits)}"


def _worker(claim: Claim) -> str:
    federation = f"federation {plain(claim.federation)}, " if claim.federation else ""
    return f"the worker in {plain(claim.worker)} ({federation}process {claim.pid})"
