"""Training of the candidate adapters, with provisional results along the way.

Fine-tuning the global adapter takes few steps, so it runs first and gives a preliminary result. The local-only baseline
follows and takes as long as the site's training in the federation. Fine-tuning then runs again, starting from a
combination of the two adapters. If the test records allow no comparison, only the first fine-tuning runs.

A closed-form head cannot be combined with the baseline's, so there fine-tuning runs once, with the head frozen. It
starts from the class prior, so that LoRA need not distort the features to learn the site's class shares.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import encode
from raflora.common.lora.core_matrix import from_lora
from raflora.common.system.durable import write_durably
from raflora.common.tasks import task_spec
from raflora.worker.agent.final_adapter import read_result
from raflora.worker.agent.personalization.class_prior import with_class_prior
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.evaluation import CandidateEvaluator
from raflora.worker.agent.personalization.export import HOME
from raflora.worker.agent.personalization.gain import BASE, Gain
from raflora.worker.agent.personalization.initialization import from_both
from raflora.worker.agent.personalization.local_only.baseline_search import best_baseline
from raflora.worker.agent.personalization.local_pass.plan import Choice
from raflora.worker.agent.personalization.local_pass.report import WARM_START, gain_of
from raflora.worker.agent.personalization.messages import (
    first_sentence,
    gain_sentence,
    lacking_classes_note,
    rare_classes_note,
    sentence_so_far,
)
from raflora.worker.agent.personalization.recipe import FINE_TUNING_ROUNDS, local_only
from raflora.worker.agent.personalization.resumable_run import AdapterShape, ResumableRun
from raflora.worker.agent.personalization.runner import Runner
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import Outcomes, Personalization, choose, share, too_few_to_compare
from raflora.worker.trainer_protocol import LOSS, TEST, Evaluate

TOGETHER_FILE = "together.safetensors"
CLASS_PRIOR_FILE = "class-prior.safetensors"
_NOT_YET = "Not fine-tuned locally yet: wait for the worker to finish, or resume with `raflora personalize`."


class CandidateTraining:
    """The training plan of a model that has no local pass."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._context = runner.context
        self._received = runner.received
        self._progress = runner.progress
        self._evaluator = CandidateEvaluator(runner)
        self._class_prior: Path | None = None  # the global adapter with the site's class prior, if the model allows one

    async def run(self) -> Gain:
        """Write the output folder, and return the gain. Raises TaskFailed or TrainerDied."""
        together = self._runner.folder / TOGETHER_FILE
        received = await asyncio.to_thread(self._store_starts, together)
        paths = await self._made_before(together) or await self._make(together, received)
        if Kept.ALONE in paths:
            paths[Kept.ALONE] = await best_baseline(self._runner, self._evaluator, paths[Kept.ALONE])
        gain = _gain(self._evaluator.outcomes)
        if _reports_answers(self._context):
            gain = await self._with_scored_answers(paths, gain)
        return await self._export(paths, gain)

    def _store_starts(self, together: Path) -> Adapter:
        """Write the global adapter in the form that this site trains, also with its class prior, and return it."""
        context = self._context
        received, _ = read_result(self._received, context.spec)
        if context.trains_core and not self._received.trains_core:
            received = from_lora(received, context.spec)
        write_durably(together, encode(received))
        counts = context.loaded.class_counts
        if shifted := with_class_prior(received, context.spec, counts, has_closed_form_head=context.past.freezes_head):
            self._class_prior = together.with_name(CLASS_PRIOR_FILE)
            write_durably(self._class_prior, encode(shifted))
        return received

    async def _make(self, together: Path, received: Adapter) -> dict[Kept, Path]:
        """Train all candidates, keeping the best one so far in the output folder."""
        paths = {Kept.TOGETHER: together}
        if self._runner.has_no_model:  # the rest takes as long as the site's federated training
            await self._runner.export(self._evaluator.located(Kept.TOGETHER, together), Gain(_NOT_YET, Kept.TOGETHER))
        if (first := await self._first(together)) is not None:
            paths[Kept.HOME] = first
            outcomes = self._evaluator.outcomes
            so_far = Gain(first_sentence(outcomes), choose(outcomes), personalization=outcomes.personalization)
            await self._export(paths, so_far)
        if self._needs_baseline:
            paths[Kept.ALONE] = await self._alone()
        paths[Kept.HOME] = await self._home(paths.get(Kept.ALONE, together), received)
        return paths

    async def _with_scored_answers(self, paths: Mapping[Kept, Path], gain: Gain) -> Gain:
        """Report the chosen adapter as after a local pass: by each model's generated answers."""
        located: dict[str, Evaluate] = {kept: self._evaluator.located(kept, path) for kept, path in paths.items()}
        located[BASE] = replace(located[Kept.TOGETHER], is_base=True)
        scores = {name: await self._runner.score_part(each, TEST) for name, each in located.items()}
        notes = [WARM_START] if self._context.past.federation.is_warm and Kept.ALONE in scores else []
        scored = gain_of(Choice(gain.kept), scores, self._context.loaded.num_test_examples, notes)
        return replace(scored, personalization=gain.personalization)

    async def _export(self, paths: Mapping[Kept, Path], gain: Gain) -> Gain:
        """Export the selected adapter, and return the gain with a note on the classes that this adapter neglects."""
        if self._class_prior is not None and gain.personalization is Personalization.CLASS_PRIOR:
            paths = {**paths, Kept.HOME: self._class_prior}
        names = self._context.class_names
        counts = self._context.class_counts
        result = self._evaluator.result_of(gain.kept)
        note = rare_classes_note(result, names) if result is not None and gain.num_records else ""
        note += lacking_classes_note(gain.kept, names, counts)
        lacking = tuple(name for name, count in zip(names, counts, strict=False) if not count)
        gain = replace(gain, sentence=gain.sentence + note, lacking_classes=lacking)
        if self._runner.model is None:
            located = self._evaluator.located(gain.kept, paths[gain.kept])
            await self._runner.export(located, gain, has_baseline=Kept.ALONE in paths)
        return gain

    async def _made_before(self, together: Path) -> dict[Kept, Path]:
        """Evaluate the three candidates of an earlier run and return their paths, or {} if one is missing."""
        runs = {Kept.ALONE: self._baseline_run, Kept.HOME: self._fine_tuning_run(HOME)}
        stages = self._context.last_legs
        if any(run.legs_done < len(stages) for run in runs.values()):
            return {}
        paths = {Kept.TOGETHER: together, **{kept: await run.go(stages) for kept, run in runs.items()}}
        for kept, path in paths.items():
            await self._evaluator.see(kept, path)
        await self._see_class_prior()
        return paths

    async def _first(self, together: Path) -> Path | None:
        """Fine-tune the global adapter for a preliminary result.

        Return None if the site has its model, the final result would come as soon, or no comparison is possible.
        """
        await self._evaluator.see(Kept.TOGETHER, together)
        if not self._evaluator.outcomes.tell_something:
            return None
        await self._see_class_prior()
        if self._evaluator.model:
            return None
        rounds_alone = self._context.alone_on_its_way(self._received.lora_rank, self._received.scaling).legs_done
        if self._baseline_run.has_begun or len(self._context.legs_alone) - rounds_alone <= FINE_TUNING_ROUNDS:
            return None
        self._progress.begin("training on at home", self._last_steps)
        name, start = (HOME, self._class_prior or together) if self._context.past.freezes_head else ("first", together)
        path = await self._fine_tune(name, await asyncio.to_thread(start.read_bytes))
        await self._evaluator.see(Kept.HOME, path)
        self._progress.answer(first_sentence(self._evaluator.outcomes))
        return path

    @property
    def _needs_baseline(self) -> bool:
        """Whether the local-only adapter is worth its time, which it is only if it can be compared."""
        return self._evaluator.outcomes.tell_something

    async def _alone(self) -> Path:
        """Train and evaluate the local-only baseline."""
        rank = self._received.lora_rank
        scaling = self._received.scaling
        stages = self._context.legs_alone
        baseline = self._baseline_run
        done = self._context.alone_on_its_way(rank, scaling).legs_done
        steps = [*self._context.steps_in(stages), *self._last_steps]
        self._progress.begin("training alone, to compare", steps, len(stages) if baseline.has_begun else done)
        if not baseline.has_begun:
            for num_rounds in _evaluation_rounds(steps, len(stages)):
                if num_rounds > done and self._evaluator.outcomes.tell_something:
                    path = await self._context.train_alone(
                        rank, scaling, num_rounds=num_rounds, on_step=self._progress.at
                    )
                    await self._evaluator.see(Kept.ALONE, path)
                    part = sum(steps[:num_rounds]) / sum(steps)
                    self._progress.answer(sentence_so_far(self._evaluator.outcomes, part))
            path = await self._context.train_alone(rank, scaling, on_step=self._progress.at)
            await asyncio.to_thread(lambda: baseline.begin(path.read_bytes()))
        last = [local_only(stage) for stage in self._context.last_legs]
        path = await baseline.go(last, lambda stage, step: self._progress.at(len(stages) + stage, step))
        await self._evaluator.see(Kept.ALONE, path)
        return path

    async def _home(self, alone: Path, received: Adapter) -> Path:
        """Fine-tune and evaluate the global adapter, combined with the local-only one if there is a use for it."""
        name = HOME
        if self._context.past.freezes_head:
            self._progress.begin("training on at home", self._last_steps, self._fine_tuning_run(HOME).legs_done)
            start = await asyncio.to_thread(self._class_prior.read_bytes) if self._class_prior else encode(received)
        elif not self._needs_baseline:
            name = "first"  # not HOME, which starts from the combination once there are enough test records
            self._progress.begin("training on at home", self._last_steps, self._fine_tuning_run(name).legs_done)
            start = encode(received)
        else:
            self._progress.begin("training on at home, with what was learnt alone", self._last_steps)
            baseline = await asyncio.to_thread(self._context.adapter_in, alone, self._received.lora_rank)
            start = encode(from_both(baseline, received))
        path = await self._fine_tune(name, start)
        await self._evaluator.see(Kept.HOME, path)
        return path

    async def _see_class_prior(self) -> None:
        if self._class_prior is not None:
            await self._evaluator.see_class_prior(self._class_prior)

    async def _fine_tune(self, name: str, initial: bytes) -> Path:
        """Fine-tune the `initial` adapter, or resume the interrupted run with this name."""
        run = self._fine_tuning_run(name)
        if not run.has_begun:
            await asyncio.to_thread(run.begin, initial)
        return await run.go(self._context.last_legs, self._progress.at)

    def _fine_tuning_run(self, name: str) -> ResumableRun:
        return ResumableRun(
            self._runner.folder / name, replace(self._shape, remainder=self._received.remainder), self._context.trainer
        )

    @property
    def _shape(self) -> AdapterShape:
        return self._context.alone(self._received.lora_rank, self._received.scaling)

    @property
    def _baseline_run(self) -> ResumableRun:
        """The baseline's fine-tuning run, which starts after the baseline has repeated the federation's rounds."""
        return ResumableRun(self._runner.folder / "alone", self._shape, self._context.trainer)

    @property
    def _last_steps(self) -> Sequence[int]:
        return self._context.steps_in(self._context.last_legs)


def _evaluation_rounds(steps: Sequence[int], num_rounds: int) -> Sequence[int]:
    """Return the round counts that come closest to one third and two thirds of all steps."""
    parts = {count: sum(steps[:count]) / sum(steps) for count in range(1, num_rounds + 1)}
    return sorted({min(parts, key=lambda count: abs(parts[count] - share)) for share in (1 / 3, 2 / 3)})


def _reports_answers(context: PersonalizationContext) -> bool:
    """Return whether this is a language model of a private federation, with enough test records for a table."""
    order = context.past.federation.load.order
    is_by_loss = context.past.evaluation.method == LOSS and not context.past.settings.trainer.script
    has_records = context.loaded.num_test_examples > too_few_to_compare(has_local_pass=True)
    return order.has_noised_sums and task_spec(order.task).writes_answers and is_by_loss and has_records


def _gain(outcomes: Outcomes) -> Gain:
    kept = choose(outcomes)
    sentence = gain_sentence(outcomes)
    if not outcomes.tell_something:
        return Gain(sentence, kept)
    federated: Sequence[float] = outcomes.of(Kept.HOME if kept is Kept.ALONE else kept)
    return Gain(
        sentence=sentence,
        kept=kept,
        num_records=len(outcomes.home),
        alone=share(outcomes.alone),
        together=share(outcomes.together),
        home=share(outcomes.home),
        give_or_take=min(1.0, outcomes.difference(federated, than=outcomes.alone).give_or_take),
        personalization=outcomes.personalization,
        metric=outcomes.metric,
    )
