"""Real workers for a real coordinator. The agent runs in-process or as a subprocess, with a torch-free trainer.

To run this module as a worker, use `python -m faults.workers ADDRESS FOLDER NAME` in `tests/`.
"""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

from coordinators import config_of
from trainer_fork_server import without_torch

from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.run import work
from raflora.worker.agent.transport.retry import Clock
from raflora.worker.config import CoordinatorAddress, DataConfig, ModelConfig, WorkerConfig

TRAINER = without_torch("tests.tiny_trainer")
TESTS = Path(__file__).resolve().parents[1]
RANK = 4


def tiny_federation(folder: Path, **changes: Any) -> CoordinatorConfig:
    """Return the config of a one-round, one-client federation for the torch-free trainer."""
    changes = {"rounds__min_clients": 1, "rounds__num_rounds": 1, **changes}
    return config_of(folder, adapter__global_rank=RANK, adapter__modules_to_save=["head"], **changes)


def worker_config(address: str, folder: Path, name: str) -> WorkerConfig:
    """A worker with its state and its trainer's mishaps in this folder."""
    folder.mkdir(exist_ok=True)
    return WorkerConfig(
        name=name,
        rank=RANK,
        state_dir=folder / "state",
        coordinator=CoordinatorAddress(address=address, rpc_timeout_seconds=10),
        model=ModelConfig(path=str(folder)),
        data=DataConfig(train="none"),
    )


@asynccontextmanager
async def working(address: str, folder: Path, name: str, clock: Clock = Clock()) -> AsyncIterator[asyncio.Task[None]]:
    """Run an agent in this process and yield its task."""
    config = worker_config(address, folder, name)
    config.state_dir.mkdir(exist_ok=True)
    task = asyncio.create_task(work(config, TRAINER, clock))
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@contextmanager
def worker_process(address: str, folder: Path, name: str) -> Iterator[subprocess.Popen[str]]:
    """Run an agent as a subprocess that logs to stdout. It is killed on exit if it is still running."""
    command = [sys.executable, "-m", "faults.workers", address, str(folder), name]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=TESTS) as process:
        try:
            yield process
        finally:
            process.kill()


def mishap(folder: Path, *what: str) -> None:
    """Set the next faults of the trainer in this folder."""
    folder.mkdir(exist_ok=True)
    (folder / "mishaps").write_text("".join(f"{one}\n" for one in what))


async def main(address: str, folder: str, name: str) -> None:
    """Run the equivalent of `raflora worker` with the torch-free trainer."""
    config = worker_config(address, Path(folder), name)
    with lock_state_dir(config.state_dir):
        await work(config, TRAINER)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
