"""The files in which the trainer keeps its momentum (trainer/optim/kept_momentum.py), in a worker's state folder.

    momentum/LINEAGE-ROUND.bin    for the last two rounds, so that another attempt gives the same update

A site starts without momentum after a missed round or a rollback.
"""

from pathlib import Path

from raflora.common.lora.codec import digest_of
from raflora.worker.agent.messages import Task
from raflora.worker.trainer_protocol import MomentumFiles

MOMENTUM = "momentum"


def momentum_files(state_dir: Path, task: Task, stamp: str) -> MomentumFiles:
    """Return a task's files, and delete all others. No momentum outlives the `stamp`. Blocking."""
    folder = state_dir.absolute() / MOMENTUM
    lineage = digest_of(f"{task.manifest_digest} {task.discarded_rounds} {stamp}".encode())[:16]
    earlier = folder / f"{lineage}-{task.round - 1}.bin"
    latest = folder / f"{lineage}-{task.round}.bin"
    # Two attempts at a secure sum must differ, or their difference would reveal a site that is missing from one.
    is_repeated_sum = task.masked is not None and task.attempt > 1
    for path in folder.glob("*"):
        if path != earlier or is_repeated_sum:
            path.unlink()
    return MomentumFiles(str(earlier) if earlier.exists() else "", str(latest))
