"""The agent's execution of the plan: the pass, the choice, any local-only baseline, and the comparison.

A site without a model gets the best adapter so far at once, so it can use that while the baseline trains.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from math import inf

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter
from raflora.common.reports.knowledge import Knowledge
from raflora.worker.agent.final_adapter import read_result
from raflora.worker.agent.personalization.answer_page import write_compared_answers
from raflora.worker.agent.personalization.data_digest import has_changed_after
from raflora.worker.agent.personalization.gain import BASE, TITLES, Gain
from raflora.worker.agent.personalization.local_pass import report
from raflora.worker.agent.personalization.local_pass.candidates import Candidates
from raflora.worker.agent.personalization.local_pass.plan import (
    FRACTIONS,
    Choice,
    Evidence,
    SiteAdapter,
    choose,
    for_what_is_left,
    interpolated,
    missed_share,
    next_lower,
    plan_for,
    truncated,
    untrained,
    with_slice_of,
)
from raflora.worker.agent.personalization.messages import DEFERRED
from raflora.worker.agent.personalization.recipe import Stage
from raflora.worker.agent.personalization.runner import Runner
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import too_few_to_compare
from raflora.worker.agent.profiling.measurement import FILE_NAME as PROBE_FILE
from raflora.worker.agent.profiling.measurement import read_probe
from raflora.worker.agent.supervision.process import TaskFailed, TrainerDied
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import FACTS, TEST, TRAINED, UNDIVIDED, VALIDATION, CheckFacts, Evaluate, Evaluated

_PHASE = "training on at home"  # a released log event
_NO_SPEED = "This site has trained no round, so its speed is unknown, and max_personalization_seconds cannot apply."


class LocalPass:
    """The training plan of a language model."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._model = runner.model
        self._context = context = runner.context
        self._received = received = runner.received
        self._progress = runner.progress
        self._global_rank = received.remainder.global_rank if received.remainder else received.lora_rank
        begun = Candidates(context, runner.folder, received.scaling).begun_rank(Kept.HOME, own=received.lora_rank)
        self._rank = begun or max(received.lora_rank, min(self._global_rank, _highest_rank(context.config)))
        self._compares = context.loaded.num_test_examples > too_few_to_compare(has_local_pass=True)
        self._located: dict[str, Evaluate] = {Kept.TOGETHER: received}
        self._notes: list[str] = []

    async def run(self) -> Gain:
        """Write the output folder and the page, and return the gain. Raises TaskFailed or TrainerDied."""
        try:
            return await self._run()
        finally:
            await asyncio.to_thread(self._candidates.delete_stored)

    @property
    def _candidates(self) -> Candidates:
        received = self._received
        raised_rank = self._rank if self._rank > received.lora_rank else 0
        return Candidates(self._context, self._runner.folder, received.scaling, raised_rank)

    async def _run(self) -> Gain:
        planned, alone = self._stages()
        own = await self._for_what_is_left(planned)
        is_deferred = self._compares and not self._context.compares
        is_cut = self._compares and alone is None and not is_deferred
        self._notes += [DEFERRED] * is_deferred
        if not self._context.past.plans:
            self._progress.answer(_NO_SPEED)
        elif self._model is None:
            words = report.time_sentence(own, alone, self._context.seconds_per_step, is_cut=is_cut)
            is_raised = own is not None and self._rank > self._received.lora_rank
            self._progress.answer(f"{words} {report.RAISED_RANK.format(self._rank)}" if is_raised else words)
        choice = await self._personalize(own) if own else Choice(Kept.TOGETHER)
        if own and self._rank < self._global_rank:
            self._notes.append(report.LOWER_RANK.format(self._rank, self._global_rank))
        if self._runner.has_no_model:
            ready = report.ready_sentence(choice)
            await self._runner.export(self._located[choice.kept], Gain(ready, choice.kept))
            self._progress.answer(ready)
        await self._add_baselines(alone)
        if self._model:
            self._located[self._model.kept] = self._model.located
        scores: dict[str, Evaluated] = {}
        if self._compares:
            for name, located in self._located.items():
                self._progress.answer(f"Scoring model {len(scores) + 1} of {len(self._located)} on the test records.")
                scores[name] = await self._runner.score_part(located, TEST)
        choice = Choice(self._model.kept) if self._model else choice
        gain = report.gain_of(choice, scores, self._context.loaded.num_test_examples, self._notes)
        facts = await self._context.evaluate(CheckFacts(self._located[choice.kept], "Your model"))
        gain = replace(report.with_knowledge(gain, Knowledge.of(facts.sums)), is_deferred=is_deferred)
        await self._runner.offer(self._located, gain)
        if self._model and self._model.is_compared:
            return gain
        await self._runner.export(self._located[choice.kept], gain)
        shown = {title: self._located[name] for name, title in TITLES.items() if name in self._located.keys() - {BASE}}
        await write_compared_answers(self._context.config, self._context.trainer, self._context.loaded, shown)
        return replace(gain, max_seconds=self._context.config.max_personalization_seconds)

    def _stages(self) -> tuple[Stage, Stage | None]:
        """Return the pass and any baseline within the time limit. A shortened baseline would flatter the federation."""
        context = self._context
        limit = context.config.max_personalization_seconds
        max_steps = limit / context.seconds_per_step if limit and context.seconds_per_step else inf
        examples = context.loaded.batched_examples or context.loaded.num_examples
        plan = plan_for(context.past.rounds, examples)
        own = plan.own
        if own.plan.local_steps > max_steps and not self._candidates.is_trained(Kept.HOME, own):
            own = plan_for(context.past.rounds, examples, max_steps).own
            self._notes.append(report.SHORTENED.format(own.plan.local_steps, plan.own.plan.local_steps))
        if not (self._compares and context.compares):
            return own, None
        alone = plan.alone
        if context.past.federation.is_warm:  # replay would teach it the initial adapter's answers
            alone = replace(alone, plan=replace(alone.plan, uses_replay=False))
        fits = own.plan.local_steps + alone.plan.local_steps <= max_steps
        if fits or self._candidates.is_trained(Kept.ALONE, alone):
            return own, alone
        self._notes.append(report.NO_TIME)
        return own, None

    async def _for_what_is_left(self, stage: Stage) -> Stage | None:
        past = self._context.past
        # In records that no round has seen, even a few wrong tokens are facts that are still to be learned.
        has_new_records = not past.plans or has_changed_after(self._context.work, past.last_round)
        if has_new_records or self._candidates.is_trained(Kept.HOME, stage):
            return stage
        found = await self._runner.score_part(self._received, TRAINED)
        missed = missed_share(Knowledge.of(found.sums), found.metrics)
        if (needed := for_what_is_left(stage, missed)) is None:
            self._notes = [
                report.NOTHING_LEFT.format(1 - missed, "facts" if found.sums else "training answers"),
                *(note for note in self._notes if note == report.NO_TIME),
            ]
        return needed

    async def _personalize(self, stage: Stage) -> Choice:
        evidence = {}
        try:
            start, update = await self._train_highest_rank(stage)
            for fraction in FRACTIONS:
                located = await self._store(Kept.HOME, start, update, fraction) if fraction else self._received
                facts = Knowledge.of((await self._runner.score_part(located, FACTS)).sums)
                evidence[fraction] = replace(await self._on_validation(located), knowledge=facts)
        except TaskFailed as error:
            self._drop_diverged(Kept.HOME, error)
            return Choice(Kept.TOGETHER)
        choice = choose(evidence)
        await self._store(Kept.HOME, start, update, choice.fraction)
        return choice

    async def _train_highest_rank(self, stage: Stage) -> tuple[SiteAdapter, Adapter]:
        """Return the start and the update of the pass. It uploads nothing, so only the memory limits its rank."""
        received = self._received
        held = SiteAdapter(*await asyncio.to_thread(read_result, received, self._context.spec))
        while True:
            start = await asyncio.to_thread(with_slice_of, self._rank, held, scaling=received.scaling)
            if self._rank == received.lora_rank:
                return start, await self._train(Kept.HOME, start, stage, _PHASE)
            if (update := await self._train_if_it_fits(start, stage)) is not None:
                return start, update
            await asyncio.to_thread(self._candidates.delete_checkpoints, Kept.HOME, stage)
            too_high = self._rank
            self._rank = next_lower(too_high, own=received.lora_rank)
            self._progress.answer(report.NO_MEMORY.format(too_high, self._rank))

    async def _train_if_it_fits(self, start: SiteAdapter, stage: Stage) -> Adapter | None:
        """The kernel kills a trainer that lacks main memory, so a second death counts as out of memory."""
        for _ in range(2):
            try:
                with suppress(TrainerDied):
                    return await self._train(Kept.HOME, start, stage, _PHASE)
            except TaskFailed as error:
                if error.word != "out_of_memory":
                    raise
                break
        return None

    async def _add_baselines(self, stage: Stage | None) -> None:
        """Add the base model and any local-only adapter to the models that are compared."""
        if not self._compares:
            return
        start = await asyncio.to_thread(untrained, self._context.spec, rank=self._rank, global_rank=self._global_rank)
        self._located[BASE] = replace(await self._candidates.store(BASE, replace(start, remainder={})), is_base=True)
        if stage is None:
            return
        try:
            update = await self._train(Kept.ALONE, start, stage, "training alone, to compare")
            await self._on_validation(await self._store(Kept.ALONE, start, update, 1.0))  # raises if it has diverged
        except TaskFailed as error:
            self._drop_diverged(Kept.ALONE, error)
            return
        if Kept.HOME in self._located:
            self._notes.append(report.FEWER_PASSES)
        if self._context.past.federation.is_warm:
            self._notes.append(report.WARM_START)

    async def _train(self, name: Kept, start: SiteAdapter, stage: Stage, phase: str) -> Adapter:
        if not self._candidates.is_trained(name, stage):
            self._progress.begin(phase, [stage.plan.local_steps])
        return await self._candidates.train(name, start, stage, lambda step: self._progress.at(0, step))

    def _drop_diverged(self, name: Kept, error: TaskFailed) -> None:
        """Leave out a candidate whose training or validation loss is not finite. Raises any other error again."""
        if error.word != "diverged":
            raise error
        self._located.pop(name, None)
        self._notes.append(f"The training of the {TITLES[name].lower()} diverged.")

    async def _store(self, name: Kept, start: SiteAdapter, update: Adapter, fraction: float) -> Evaluate:
        whole = await asyncio.to_thread(interpolated, start, update, fraction)
        candidate = await asyncio.to_thread(truncated, whole, self._global_rank, scaling=self._received.scaling)
        self._located[name] = await self._candidates.store(name, candidate)
        return self._located[name]

    async def _on_validation(self, located: Evaluate) -> Evidence:
        if not self._context.loaded.num_test_examples:
            return Evidence()
        found = await self._runner.score_part(located, VALIDATION if self._compares else UNDIVIDED)
        return Evidence(found.losses, found.right_answers)


def _highest_rank(config: WorkerConfig) -> int:
    """Return the highest rank to try, or 0 with a time limit, which needs the speed that the rounds have measured."""
    if config.max_personalization_seconds:
        return 0
    with suppress(ConfigError):
        if (probe := read_probe(config.state_dir / PROBE_FILE)) and probe.proposal:
            return min(probe.proposal.lora_rank, config.policy.max_rank)
    return config.policy.max_rank
