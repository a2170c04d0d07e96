"""Who has this site's GPU now, and who waits for it: what the workers of one machine tell each other."""

import os
from time import monotonic

from raflora.cli.diagnosis.checks import Check, ok, warning
from raflora.cli.support.formatting import counted, human_seconds, plain
from raflora.worker.config import WorkerConfig
from raflora.worker.gpu_sharing.devices import Device, devices_of
from raflora.worker.gpu_sharing.queue import Claim


async def check_turns(config: WorkerConfig) -> list[Check]:
    """A line for each device that these settings take turns on; none where nobody waits for anybody."""
    return [_check(device) for device in await devices_of(config)]


def _check(device: Device) -> Check:
    folder = device.queue.folder
    there = next(path for path in (folder, *folder.parents) if path.exists())
    if not os.access(there, os.W_OK | os.X_OK):
        found = f"{device.name}: {there} cannot be written to by this user, so that nobody waits for anybody"
        return warning("turns", found, "name a folder that all workers on it share in turns.folder")
    return ok("turns", _told(device, monotonic()))


def _told(device: Device, now: float) -> str:
    holder, waiting = device.queue.holder(), device.queue.waiting()
    if holder is None:
        return f"{device.name}: nobody has it"
    told = f"{device.name}: {_worker(holder)} has had it for {human_seconds(now - holder.since)}"
    if not waiting:
        return f"{told}; nobody waits"
    waits = (f"{_worker(claim)} for {human_seconds(now - claim.since)}" for claim in waiting)
    return f"{told}; {counted(len(waiting), 'worker')} waiting: {', '.join(waits)}"


def _worker(claim: Claim) -> str:
    federation = f"of federation {plain(claim.federation)}, " if claim.federation else ""
    return f"the worker in {plain(claim.worker)} ({federation}process {claim.pid})"
