"""Trains a site's own adapter, and says on the way what is known by then.

The steps at home on top of the federation's adapter are few, so they come first, with a first answer. What the site has
alone takes as long as the federation did. The steps at home then begin once more, between the two.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import encode
from raflora.worker.personalization.context import PersonalizationContext
from raflora.worker.personalization.evaluation import Judge
from raflora.worker.personalization.export import HOME
from raflora.worker.personalization.initialization import from_both
from raflora.worker.personalization.messages import first_sentence, gain_sentence, sentence_so_far
from raflora.worker.personalization.progress import ProgressReporter
from raflora.worker.personalization.recipe import ROUNDS_AT_HOME
from raflora.worker.personalization.resumable_run import AdapterShape, ResumableRun
from raflora.worker.personalization.selection import Adapter as Kept
from raflora.worker.trainer_protocol import Evaluate


@dataclass(frozen=True)
class Making:
    """One of them, on top of what the federation handed out."""

    bench: PersonalizationContext
    handed: Evaluate
    ending: Path  # the folder of this work
    judge: Judge
    course: ProgressReporter

    async def made_before(self, together: Path) -> Mapping[Kept, Path]:
        """All three, judged without training; empty if one of them is not there any more."""
        walks, legs = {Kept.ALONE: self._alone, Kept.HOME: self._on_top(HOME)}, self.bench.last_legs
        if any(walk.legs_done < len(legs) for walk in walks.values()):
            return {}
        paths = {Kept.TOGETHER: together, **{kept: await walk.go(legs) for kept, walk in walks.items()}}
        for kept, path in paths.items():
            await self.judge.see(kept, path)
        return paths

    async def first(self, together: Path) -> Path | None:
        """The federation's adapter after some steps at home; None if the last answer comes as soon, or none."""
        await self.judge.see(Kept.TOGETHER, together)
        if not self.judge.outcomes.tell_something:
            self.course.answer(gain_sentence(self.judge.outcomes))
            return None
        rounds_alone = self.bench.alone_on_its_way(self.handed.lora_rank, self.handed.scaling).legs_done
        if self._alone.has_begun or len(self.bench.legs_alone) - rounds_alone <= ROUNDS_AT_HOME:
            return None
        self.course.begin("training on at home", self._last_steps)
        path = await self._trained_on("first", await asyncio.to_thread(together.read_bytes))
        await self.judge.see(Kept.HOME, path)
        self.course.answer(first_sentence(self.judge.outcomes))
        return path

    async def alone(self) -> Path:
        """What this site has without the federation."""
        rank, scaling, legs = self.handed.lora_rank, self.handed.scaling, self.bench.legs_alone
        alone, done = self._alone, self.bench.alone_on_its_way(rank, scaling).legs_done
        steps = [*self.bench.steps_in(legs), *self._last_steps]
        self.course.begin("training alone, to compare", steps, len(legs) if alone.has_begun else done)
        if not alone.has_begun:
            for num_rounds in _looks(steps, len(legs)):
                if num_rounds > done and self.judge.outcomes.tell_something:
                    path = await self.bench.train_alone(rank, scaling, num_rounds=num_rounds, on_step=self.course.at)
                    await self.judge.see(Kept.ALONE, path)
                    part = sum(steps[:num_rounds]) / sum(steps)
                    self.course.answer(sentence_so_far(self.judge.outcomes, part))
            path = await self.bench.train_alone(rank, scaling, on_step=self.course.at)
            await asyncio.to_thread(lambda: alone.begin(path.read_bytes()))
        path = await alone.go(self.bench.last_legs, lambda leg, step: self.course.at(len(legs) + leg, step))
        await self.judge.see(Kept.ALONE, path)
        return path

    async def home(self, alone: Path, received: Adapter) -> Path:
        """What this site makes of what it has learnt alone and of the federation's adapter."""
        self.course.begin("training on at home, with what was learnt alone", self._last_steps)
        by_itself = await asyncio.to_thread(self.bench.adapter_in, alone, self.handed.lora_rank)
        path = await self._trained_on(HOME, encode(from_both(by_itself, received)))
        await self.judge.see(Kept.HOME, path)
        return path

    async def _trained_on(self, name: str, begun: bytes) -> Path:
        """Some steps on top of it, or what is left of them."""
        walk = self._on_top(name)
        if not walk.has_begun:
            await asyncio.to_thread(walk.begin, begun)
        return await walk.go(self.bench.last_legs, self.course.at)

    def _on_top(self, name: str) -> ResumableRun:
        return ResumableRun(
            self.ending / name, replace(self._form, remainder=self.handed.remainder), self.bench.trainer
        )

    @property
    def _form(self) -> AdapterShape:
        return self.bench.alone(self.handed.lora_rank, self.handed.scaling)

    @property
    def _alone(self) -> ResumableRun:
        """Its last steps, once it is where the federation is."""
        return ResumableRun(self.ending / "alone", self._form, self.bench.trainer)

    @property
    def _last_steps(self) -> Sequence[int]:
        return self.bench.steps_in(self.bench.last_legs)


def _looks(steps: Sequence[int], num_rounds: int) -> Sequence[int]:
    """After how many rounds a third and two thirds of all steps are made, as near as can be."""
    parts = {count: sum(steps[:count]) / sum(steps) for count in range(1, num_rounds + 1)}
    return sorted({min(parts, key=lambda count: abs(parts[count] - share)) for share in (1 / 3, 2 / 3)})
