"""The checkpoints of one task on disk, readable only by their owner. The agent names and deletes their folder.

    FOLDER/STEP-RANK-of-SIZE.safetensors    one for each process of the site

A checkpoint is used only with the data that it was made from. It never holds the state of a source of noise.
"""

import json
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import structlog
import torch
from safetensors import SafetensorError

from raflora.common.errors import RafloraError
from raflora.common.system.durable import durable_file
from raflora.common.system.failpoints import reach
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.tensor_stream import StoredTensors, write_tensors

Tensors = Mapping[str, torch.Tensor]

log = structlog.get_logger()


@runtime_checkable
class Resumable(Protocol):
    """A part of the training step whose state lasts for a round."""

    def snapshot(self) -> Tensors:
        """Return the state, under names that no other part uses."""

    def restore(self, saved: Tensors) -> None:
        """Take the state from the snapshots of all parts."""


@dataclass(frozen=True)
class Checkpoint:
    """The state of a task."""

    step: int = 0  # the steps, examples or privacy units that are done; 0: the task starts from its beginning
    tensors: Tensors = field(default_factory=dict)  # those of a loaded one must be read before the next is saved
    values: Mapping[str, Any] = field(default_factory=dict)  # stored as JSON


class CheckpointFiles:
    """The folder of one task. All processes of a group must make the same calls."""

    def __init__(
        self, folder: Path, seconds: float, data_digest: Callable[[], str], group: Group = SINGLE_PROCESS
    ) -> None:
        """`data_digest` may take a pass over the data, so it is called only to save or to load a checkpoint."""
        self.earlier_seconds = 0.0  # of the work up to the checkpoint that was loaded
        self._folder = folder
        self._seconds = seconds
        self._data_digest = data_digest
        self._group = group
        self._began_at = self._saved_at = time.monotonic()

    def of_pass(self, name: str) -> CheckpointFiles:
        """Return the files of one pass over the data, which this process saves without waiting for the others."""
        folder = self._folder / f"{name}-{self._group.rank}-of-{self._group.size}"
        return CheckpointFiles(folder, self._seconds, self._data_digest)

    def load(self) -> Checkpoint:
        """Return the latest checkpoint that all processes can use, or an empty one."""
        ranks = range(self._group.size)
        step = max((n for n in self._own_steps() if all(self._file(n, rank).exists() for rank in ranks)), default=0)
        found = self._read(step) if step else Checkpoint()
        if self._group.agree(int(not found.step)):
            found = Checkpoint()
        else:
            log.info("the task goes on from a checkpoint", step=step)
        # A later step that only some processes have saved must not be completed by another run's files.
        self._keep_only(found.step)
        self.earlier_seconds = found.values.get("seconds", 0.0)
        self._began_at = self._saved_at = time.monotonic()
        return found

    def is_due(self) -> bool:
        """Return whether it is time to save."""
        return bool(self._group.agree(int(time.monotonic() - self._saved_at >= self._seconds)))

    def save(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint, and delete the earlier one once every process has. A full disk does not end the task."""
        has_failed = False
        try:
            with durable_file(self._file(checkpoint.step, self._group.rank), mode=0o600) as file:
                write_tensors(file, checkpoint.tensors, {"values": json.dumps(self._values(checkpoint))})
        except (OSError, RafloraError, TypeError) as error:  # a user's optimizer may have a state that is no JSON
            log.warning("the task's checkpoint was not saved", why=str(error))
            has_failed = True
        if not self._group.agree(int(has_failed)):
            self._keep_only(checkpoint.step)
            reach("checkpoint.saved")
        self._saved_at = time.monotonic()

    def _file(self, step: int | str, rank: int) -> Path:
        return self._folder / f"{step}-{rank}-of-{self._group.size}.safetensors"

    def _own_steps(self) -> list[int]:
        return [int(file.name.partition("-")[0]) for file in self._folder.glob(self._file("*", self._group.rank).name)]

    def _read(self, step: int) -> Checkpoint:
        try:
            tensors = StoredTensors(self._file(step, self._group.rank))
            values = json.loads(tensors.metadata["values"])
            digest = self._data_digest()
        except (OSError, RafloraError, SafetensorError, ValueError) as error:
            log.warning("the task's checkpoint is damaged, so the task starts again", why=str(error))
            return Checkpoint()
        if values.get("data") != digest:
            log.warning("the data or the trainer has changed since the task's checkpoint, so the task starts again")
            return Checkpoint()
        return Checkpoint(step, tensors, values)

    def _keep_only(self, step: int) -> None:
        for other in set(self._own_steps()) - {step}:
            self._file(other, self._group.rank).unlink(missing_ok=True)

    def _values(self, checkpoint: Checkpoint) -> dict[str, Any]:
        seconds = self.earlier_seconds + time.monotonic() - self._began_at
        return {**checkpoint.values, "seconds": seconds, "data": self._data_digest()}
