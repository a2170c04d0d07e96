"""Trains an adapter for this site alone, leg by leg, and goes on where it was broken off: by a task or by a restart.

How far it is stands in the name of its file, so that one rename tells both.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raflora.common.system.durable import rename_durably, write_durably
from raflora.worker.personalization.recipe import Stage, rest_of
from raflora.worker.supervision.supervisor import TrainerProcess
from raflora.worker.trainer_protocol import RemainderFile, Train

DTYPE = "float32"  # of what stays here, whatever travels: many small steps must not be rounded away
OnStep = Callable[[int, int], None]  # legs that are done, and steps of the next one
_NAME = re.compile(r"(\d+)-(\d+)\.safetensors")


def no_matter(leg: int, steps: int) -> None:
    """Nobody waits for it."""


@dataclass(frozen=True)
class AdapterShape:
    """What of an adapter its file does not say."""

    lora_rank: int
    scaling: float
    remainder: RemainderFile | None = None  # frozen directions above its rank
    trains_core: bool = False  # it has cores in the place of LoRA factors


@dataclass(frozen=True)
class _Place:
    leg: int
    steps: int  # of that leg
    path: Path


class ResumableRun:
    """One adapter on its way."""

    def __init__(self, folder: Path, form: AdapterShape, trainer: TrainerProcess) -> None:
        """`folder` is absolute, and holds nothing else."""
        self._folder = folder
        self._form = form
        self._trainer = trainer

    @property
    def has_begun(self) -> bool:
        """Whether there is anything to go on from."""
        return self._place() is not None

    @property
    def legs_done(self) -> int:
        """How many lie behind it."""
        place = self._place()
        return place.leg if place else 0

    def begin(self, content: bytes) -> None:
        """From this adapter."""
        write_durably(self._file(0, 0), content)

    async def go(self, legs: Sequence[Stage], on_step: OnStep = no_matter) -> Path:
        """The adapter after these legs, of which the first ones may lie behind it. Raises TaskFailed, TrainerDied."""
        place = self._place()
        if place is None:
            raise RuntimeError("begin() comes first")
        while place.leg < len(legs):
            on_step(place.leg, place.steps)
            place = await self._train(place, rest_of(legs[place.leg], place.steps), on_step)
        on_step(place.leg, 0)
        return place.path

    async def _train(self, place: _Place, leg: Stage, on_step: OnStep) -> _Place:
        made = self._folder / "made"
        for left_over in self._folder.glob("made*"):  # by a life that was killed
            left_over.unlink()
        order = Train(
            slice_path=str(place.path),
            update_path=str(made),
            lora_rank=self._form.lora_rank,
            scaling=self._form.scaling,
            wire_dtype=DTYPE,
            plan=leg.plan,
            round=leg.round,
            remainder=self._form.remainder,
            decays=leg.decays,
            keeps_steps=True,
            trains_core=self._form.trains_core,
        )
        is_done = False
        try:
            async with self._trainer.turn("home"):
                leg_number, before = place.leg, place.steps
                await self._trainer.train(order, lambda made: on_step(leg_number, before + made.step))
            is_done = True
        finally:
            if is_done:
                place = self._move(place, made, _Place(place.leg + 1, 0, made))
            else:  # a task came, or the end of this worker
                for part in self._folder.glob("made.*"):
                    with suppress(ValueError):
                        steps = int(part.suffix.removeprefix("."))
                        is_whole = steps >= leg.plan.local_steps
                        after = (place.leg + 1, 0) if is_whole else (place.leg, place.steps + steps)
                        place = self._move(place, part, _Place(*after, part))
        return place

    def _move(self, before: _Place, made: Path, after: _Place) -> _Place:
        target = self._file(after.leg, after.steps)
        rename_durably(made, target)
        before.path.unlink(missing_ok=True)
        return _Place(after.leg, after.steps, target)

    def _file(self, leg: int, steps: int) -> Path:
        return self._folder / f"{leg}-{steps}.safetensors"

    def _place(self) -> _Place | None:
        """The farthest: a kill may have left the one before it."""
        named = [(_NAME.fullmatch(path.name), path) for path in self._folder.glob("*.safetensors")]
        places = [_Place(int(found[1]), int(found[2]), path) for found, path in named if found]
        return max(places, key=lambda place: (place.leg, place.steps), default=None)
