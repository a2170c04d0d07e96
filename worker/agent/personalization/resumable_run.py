"""Local training in stages that resumes after an interruption by a federation task or a restart.

The checkpoint's file name encodes the progress, so one atomic rename commits both the weights and the position.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raflora.common.system.durable import rename_durably, write_durably
from raflora.worker.agent.personalization.recipe import Stage, rest_of
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.trainer_protocol import RemainderFile, Train

DTYPE = "float32"  # for local checkpoints, regardless of the wire dtype, so that small updates are not rounded away
OnStep = Callable[[int, int], None]  # (finished stages, finished steps of the next stage)
_NAME = re.compile(r"(\d+)-(\d+)\.safetensors")


def ignore_step(leg: int, steps: int) -> None:
    """Discard a progress report."""


@dataclass(frozen=True)
class AdapterShape:
    """The properties of an adapter that its file does not record."""

    lora_rank: int
    scaling: float
    remainder: RemainderFile | None = None  # frozen directions above the adapter's rank
    trains_core: bool = False  # whether the adapter has core matrices instead of LoRA factors


@dataclass(frozen=True)
class _Checkpoint:
    leg: int
    steps: int  # finished steps of that stage
    path: Path


class ResumableRun:
    """The resumable training run of one adapter."""

    def __init__(self, folder: Path, form: AdapterShape, trainer: TrainerProcess) -> None:
        """`folder` must be absolute and contain no other files."""
        self._folder = folder
        self._shape = form
        self._trainer = trainer

    @property
    def has_begun(self) -> bool:
        """Whether there is a checkpoint to resume from."""
        return self._checkpoint() is not None

    @property
    def legs_done(self) -> int:
        """The number of finished stages."""
        checkpoint = self._checkpoint()
        return checkpoint.leg if checkpoint else 0

    def begin(self, content: bytes) -> None:
        """Start the run from this encoded adapter."""
        write_durably(self._file(0, 0), content)

    async def go(self, legs: Sequence[Stage], on_step: OnStep = ignore_step) -> Path:
        """Train the unfinished stages and return the adapter's path. Raises TaskFailed or TrainerDied."""
        checkpoint = self._checkpoint()
        if checkpoint is None:
            raise RuntimeError("begin() must be called first")
        while checkpoint.leg < len(legs):
            on_step(checkpoint.leg, checkpoint.steps)
            checkpoint = await self._train(checkpoint, rest_of(legs[checkpoint.leg], checkpoint.steps), on_step)
        on_step(checkpoint.leg, 0)
        return checkpoint.path

    async def _train(self, checkpoint: _Checkpoint, leg: Stage, on_step: OnStep) -> _Checkpoint:
        made = self._folder / "made"
        for left_over in self._folder.glob("made*"):  # left by a process that was killed
            left_over.unlink()
        order = Train(
            slice_path=str(checkpoint.path),
            update_path=str(made),
            lora_rank=self._shape.lora_rank,
            scaling=self._shape.scaling,
            wire_dtype=DTYPE,
            plan=leg.plan,
            round=leg.round,
            remainder=self._shape.remainder,
            decays=leg.decays,
            keeps_steps=True,
            trains_core=self._shape.trains_core,
        )
        try:
            async with self._trainer.turn("home"):
                await self._trainer.train(order, lambda made: on_step(checkpoint.leg, checkpoint.steps + made.step))
        except BaseException:  # interrupted by a federation task or by the worker's shutdown
            for part in self._folder.glob("made.*"):
                with suppress(ValueError):
                    steps = int(part.suffix.removeprefix("."))
                    is_whole = steps >= leg.plan.local_steps
                    after = (checkpoint.leg + 1, 0) if is_whole else (checkpoint.leg, checkpoint.steps + steps)
                    checkpoint = self._move(checkpoint, part, *after)
            raise
        return self._move(checkpoint, made, checkpoint.leg + 1, 0)

    def _move(self, before: _Checkpoint, made: Path, leg: int, steps: int) -> _Checkpoint:
        target = self._file(leg, steps)
        rename_durably(made, target)
        before.path.unlink(missing_ok=True)
        return _Checkpoint(leg, steps, target)

    def _file(self, leg: int, steps: int) -> Path:
        return self._folder / f"{leg}-{steps}.safetensors"

    def _checkpoint(self) -> _Checkpoint | None:
        """Return the most advanced checkpoint; a killed process may have left the previous one behind."""
        named = [(_NAME.fullmatch(path.name), path) for path in self._folder.glob("*.safetensors")]
        checkpoints = [_Checkpoint(int(found[1]), int(found[2]), path) for found, path in named if found]
        return max(checkpoints, key=lambda checkpoint: (checkpoint.leg, checkpoint.steps), default=None)
