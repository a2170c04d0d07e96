"""Training of the candidate adapters, with provisional results along the way.

Fine-tuning the global adapter takes few steps, so it runs first and gives the site its model. If somebody has asked for
the comparison, the local-only baseline follows. It takes as long as the site's training in the federation, and never
changes the site's model.

A closed-form head stays frozen. Fine-tuning then starts from the class prior, so that LoRA need not distort the
features to learn the site's class shares.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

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
from raflora.worker.agent.personalization.local_only.baseline_search import best_baseline
from raflora.worker.agent.personalization.local_pass.plan import Choice
from raflora.worker.agent.personalization.local_pass.report import WARM_START, gain_of
from raflora.worker.agent.personalization.messages import (
    DEFERRED,
    PARTIAL_RANGE,
    first_sentence,
    gain_sentence,
    rare_classes_note,
    sentence_so_far,
    unmeasured_note,
)
from raflora.worker.agent.personalization.recipe import local_only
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
        await asyncio.to_thread(self._store_starts, together)
        paths = await self._make(together)
        gain = _gain(self._evaluator.outcomes)
        if _reports_answers(self._context):
            gain = await self._with_scored_answers(paths, gain)
        gain = self._with_notes(gain)
        located = self._located(paths)
        await self._runner.export(located[gain.kept], gain)
        await self._runner.offer(located, gain)
        return gain

    def _store_starts(self, together: Path) -> None:
        """Write the global adapter in the form that this site trains, and also with its class prior."""
        context = self._context
        received, _ = read_result(self._received, context.spec)
        if context.trains_core and not self._received.trains_core:
            received = from_lora(received, context.spec)
        write_durably(together, encode(received))
        counts = context.loaded.class_counts
        if shifted := with_class_prior(received, context.spec, counts, has_closed_form_head=context.past.freezes_head):
            self._class_prior = together.with_name(CLASS_PRIOR_FILE)
            write_durably(self._class_prior, encode(shifted))

    async def _make(self, together: Path) -> dict[Kept, Path]:
        """Train and evaluate the candidates that are needed, keeping the best one so far in the output folder."""
        context = self._context
        evaluator = self._evaluator
        paths = {Kept.TOGETHER: together}
        if self._runner.has_no_model:
            await self._runner.export(evaluator.located(Kept.TOGETHER, together), Gain(_NOT_YET, Kept.TOGETHER))
        await evaluator.see(Kept.TOGETHER, together)
        if not context.compares and choose(evaluator.outcomes) is Kept.TOGETHER:  # whatever the others would score
            return paths
        if self._class_prior is not None:
            await evaluator.see_class_prior(self._class_prior)
        paths[Kept.HOME] = await self._fine_tune(
            (self._class_prior or together) if context.past.freezes_head else together
        )
        outcomes = evaluator.outcomes
        if not (context.compares and outcomes.tell_something):
            return paths
        if self._runner.model is None:
            so_far = Gain(first_sentence(outcomes), choose(outcomes), personalization=outcomes.personalization)
            await self._runner.export(self._located(paths)[so_far.kept], so_far)
            self._progress.answer(so_far.sentence)
        return paths | {Kept.ALONE: await best_baseline(self._runner, evaluator, await self._alone())}

    def _located(self, paths: Mapping[Kept, Path]) -> dict[str, Evaluate]:
        if self._class_prior and self._evaluator.outcomes.personalization is Personalization.CLASS_PRIOR:
            paths = {**paths, Kept.HOME: self._class_prior}
        return {kept: self._evaluator.located(kept, path) for kept, path in paths.items()}

    async def _with_scored_answers(self, paths: Mapping[Kept, Path], gain: Gain) -> Gain:
        """Report the chosen adapter as after a local pass: by each model's generated answers."""
        located = self._located(paths)
        located[BASE] = replace(located[Kept.TOGETHER], is_base=True)
        scores = {name: await self._runner.score_part(each, TEST) for name, each in located.items()}
        notes = [WARM_START] if self._context.past.federation.is_warm and Kept.ALONE in scores else []
        scored = gain_of(Choice(gain.kept), scores, self._context.loaded.num_test_examples, notes)
        return replace(scored, personalization=gain.personalization)

    def _with_notes(self, gain: Gain) -> Gain:
        """Say which classes the kept adapter neglects or has been kept for, and how to get the comparison."""
        context = self._context
        names = context.class_names
        is_measured = self._evaluator.outcomes.tell_something
        result = self._evaluator.result_of(gain.kept)
        note = rare_classes_note(result, names) if result is not None and is_measured else ""
        note += unmeasured_note(context.unmeasured_classes, len(names)) * (gain.kept is Kept.TOGETHER)
        note += f" {PARTIAL_RANGE}" * (gain.kept is Kept.TOGETHER and self._evaluator.lacks_part_of_range)
        is_deferred = is_measured and not context.compares
        lacking = tuple(name for name, count in zip(names, context.class_counts, strict=False) if not count)
        sentence = gain.sentence + note + f" {DEFERRED}" * is_deferred
        return replace(gain, sentence=sentence, lacking_classes=lacking, is_deferred=is_deferred)

    async def _alone(self) -> Path:
        """Train and evaluate the local-only baseline."""
        rank = self._received.lora_rank
        scaling = self._received.scaling
        stages = self._context.legs_alone
        baseline = self._baseline_run
        done = self._context.alone_on_its_way(rank, scaling).legs_done
        steps = [*self._context.steps_in(stages), *self._last_steps]
        done_in_all = len(stages) + baseline.legs_done if baseline.has_begun else done
        if done_in_all < len(steps):
            self._progress.begin("training alone, to compare", steps, done_in_all)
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

    async def _fine_tune(self, start: Path) -> Path:
        """Fine-tune and evaluate this adapter, or resume the interrupted run."""
        shape = replace(self._shape, remainder=self._received.remainder)
        run = ResumableRun(self._runner.folder / HOME, shape, self._context.trainer)
        if not run.has_begun:
            await asyncio.to_thread(lambda: run.begin(start.read_bytes()))
        if run.legs_done < len(self._last_steps):
            self._progress.begin("training on at home", self._last_steps, run.legs_done)
        path = await run.go(self._context.last_legs, self._progress.at)
        await self._evaluator.see(Kept.HOME, path)
        return path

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
    if not (outcomes.tell_something and outcomes.alone):
        return Gain(sentence, kept, personalization=outcomes.personalization)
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
