"""Training of the candidate adapters, with provisional results along the way.

Fine-tuning the global adapter takes few steps, so it runs first and gives a preliminary result. The local-only baseline
follows and takes as long as the site's training in the federation. Fine-tuning then runs again, starting from a
combination of the two adapters. If the test records allow no comparison, only the first fine-tuning runs.

A closed-form head cannot be combined with the baseline's, so there fine-tuning runs once, with the head frozen. It
starts from the class prior, so that LoRA need not distort the features to learn the site's class shares.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import encode
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.evaluation import CandidateEvaluator
from raflora.worker.agent.personalization.export import HOME
from raflora.worker.agent.personalization.initialization import from_both
from raflora.worker.agent.personalization.messages import first_sentence, sentence_so_far
from raflora.worker.agent.personalization.progress import ProgressReporter
from raflora.worker.agent.personalization.recipe import FINE_TUNING_ROUNDS, local_only
from raflora.worker.agent.personalization.resumable_run import AdapterShape, ResumableRun
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.trainer_protocol import Evaluate


@dataclass(frozen=True)
class CandidateTraining:
    """One personalization run, based on one global adapter."""

    bench: PersonalizationContext
    handed: Evaluate
    ending: Path  # this run's working folder
    judge: CandidateEvaluator
    reporter: ProgressReporter
    class_prior: Path | None = None  # the global adapter with the site's class prior, if the model allows one

    async def made_before(self, together: Path) -> Mapping[Kept, Path]:
        """Evaluate the three candidates of an earlier run and return their paths, or {} if one is missing."""
        runs = {Kept.ALONE: self._baseline_run, Kept.HOME: self._fine_tuning_run(HOME)}
        stages = self.bench.last_legs
        if any(run.legs_done < len(stages) for run in runs.values()):
            return {}
        paths = {Kept.TOGETHER: together, **{kept: await run.go(stages) for kept, run in runs.items()}}
        for kept, path in paths.items():
            await self.judge.see(kept, path)
        await self._see_class_prior()
        return paths

    async def first(self, together: Path) -> Path | None:
        """Fine-tune the global adapter for a preliminary result.

        Return None if the site has its model, the final result would come as soon, or no comparison is possible.
        """
        await self.judge.see(Kept.TOGETHER, together)
        if not self.judge.outcomes.tell_something:
            return None
        await self._see_class_prior()
        if self.judge.model:
            return None
        rounds_alone = self.bench.alone_on_its_way(self.handed.lora_rank, self.handed.scaling).legs_done
        if self._baseline_run.has_begun or len(self.bench.legs_alone) - rounds_alone <= FINE_TUNING_ROUNDS:
            return None
        self.reporter.begin("training on at home", self._last_steps)
        name, start = (HOME, self.class_prior or together) if self.bench.past.freezes_head else ("first", together)
        path = await self._fine_tune(name, await asyncio.to_thread(start.read_bytes))
        await self.judge.see(Kept.HOME, path)
        self.reporter.answer(first_sentence(self.judge.outcomes))
        return path

    @property
    def needs_baseline(self) -> bool:
        """Whether the local-only adapter is worth its time, which it is only if it can be compared."""
        return self.judge.outcomes.tell_something

    async def alone(self) -> Path:
        """Train and evaluate the local-only baseline."""
        rank = self.handed.lora_rank
        scaling = self.handed.scaling
        stages = self.bench.legs_alone
        baseline = self._baseline_run
        done = self.bench.alone_on_its_way(rank, scaling).legs_done
        steps = [*self.bench.steps_in(stages), *self._last_steps]
        self.reporter.begin("training alone, to compare", steps, len(stages) if baseline.has_begun else done)
        if not baseline.has_begun:
            for num_rounds in _evaluation_rounds(steps, len(stages)):
                if num_rounds > done and self.judge.outcomes.tell_something:
                    path = await self.bench.train_alone(rank, scaling, num_rounds=num_rounds, on_step=self.reporter.at)
                    await self.judge.see(Kept.ALONE, path)
                    part = sum(steps[:num_rounds]) / sum(steps)
                    self.reporter.answer(sentence_so_far(self.judge.outcomes, part))
            path = await self.bench.train_alone(rank, scaling, on_step=self.reporter.at)
            await asyncio.to_thread(lambda: baseline.begin(path.read_bytes()))
        last = [local_only(stage) for stage in self.bench.last_legs]
        path = await baseline.go(last, lambda stage, step: self.reporter.at(len(stages) + stage, step))
        await self.judge.see(Kept.ALONE, path)
        return path

    async def home(self, alone: Path, received: Adapter) -> Path:
        """Fine-tune and evaluate the global adapter, combined with the local-only one if there is a use for it."""
        name = HOME
        if self.bench.past.freezes_head:
            self.reporter.begin("training on at home", self._last_steps, self._fine_tuning_run(HOME).legs_done)
            start = await asyncio.to_thread(self.class_prior.read_bytes) if self.class_prior else encode(received)
        elif not self.needs_baseline:
            name = "first"  # not HOME, which starts from the combination once there are enough test records
            self.reporter.begin("training on at home", self._last_steps, self._fine_tuning_run(name).legs_done)
            start = encode(received)
        else:
            self.reporter.begin("training on at home, with what was learnt alone", self._last_steps)
            baseline = await asyncio.to_thread(self.bench.adapter_in, alone, self.handed.lora_rank)
            start = encode(from_both(baseline, received))
        path = await self._fine_tune(name, start)
        await self.judge.see(Kept.HOME, path)
        return path

    async def _see_class_prior(self) -> None:
        if self.class_prior is not None:
            await self.judge.see_class_prior(self.class_prior)

    async def _fine_tune(self, name: str, initial: bytes) -> Path:
        """Fine-tune the `initial` adapter, or resume the interrupted run with this name."""
        run = self._fine_tuning_run(name)
        if not run.has_begun:
            await asyncio.to_thread(run.begin, initial)
        return await run.go(self.bench.last_legs, self.reporter.at)

    def _fine_tuning_run(self, name: str) -> ResumableRun:
        return ResumableRun(
            self.ending / name, replace(self._shape, remainder=self.handed.remainder), self.bench.trainer
        )

    @property
    def _shape(self) -> AdapterShape:
        return self.bench.alone(self.handed.lora_rank, self.handed.scaling)

    @property
    def _baseline_run(self) -> ResumableRun:
        """The baseline's fine-tuning run, which starts after the baseline has repeated the federation's rounds."""
        return ResumableRun(self.ending / "alone", self._shape, self.bench.trainer)

    @property
    def _last_steps(self) -> Sequence[int]:
        return self.bench.steps_in(self.bench.last_legs)


def _evaluation_rounds(steps: Sequence[int], num_rounds: int) -> Sequence[int]:
    """Return the round counts that come closest to one third and two thirds of all steps."""
    parts = {count: sum(steps[:count]) / sum(steps) for count in range(1, num_rounds + 1)}
    return sorted({min(parts, key=lambda count: abs(parts[count] - share)) for share in (1 / 3, 2 / 3)})
