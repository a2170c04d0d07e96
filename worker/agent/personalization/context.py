"""The settings, trainer and training history that personalization needs."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, AdapterSpec, initial_adapter
from raflora.common.lora.codec import encode
from raflora.common.lora.core_matrix import initial_cores
from raflora.common.reports.counts import class_names
from raflora.worker.agent.guard.policy import steps_of
from raflora.worker.agent.personalization.data_digest import DataDigests, discard_stale_runs
from raflora.worker.agent.personalization.history import BEST, WORK, ReceivedAdapter, TrainingHistory
from raflora.worker.agent.personalization.recipe import Stage, fine_tuning_rounds, fine_tuning_stage, local_only
from raflora.worker.agent.personalization.resumable_run import AdapterShape, OnStep, ResumableRun, ignore_step
from raflora.worker.agent.personalization.selection import unmeasured_classes
from raflora.worker.agent.personalization.site_model import output_folder
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.agent.transport.downloads import REMAINDERS, SLICES, file_of
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import CheckFacts, Evaluate, Evaluated, Loaded, RemainderFile

_MANY_STEPS = 1e9  # upper bound for a plan whose number of steps cannot be determined


@dataclass(frozen=True)
class PersonalizationContext:
    """A site's settings, trainer process, loaded model and training history."""

    config: WorkerConfig
    trainer: TrainerProcess
    loaded: Loaded
    past: TrainingHistory
    digests: DataDigests = field(default_factory=DataDigests)  # of the data that the trainer has loaded
    is_asked: bool = False  # by `raflora personalize`

    @property
    def compares(self) -> bool:
        """Whether to train the local-only baseline, which takes as long as all rounds."""
        return self.is_asked or self.config.asks_for_comparison

    @property
    def work(self) -> Path:
        """The folder for intermediate files."""
        return self.config.state_dir.absolute() / WORK

    @property
    def output(self) -> Path:
        """The folder of the model that is being made."""
        return output_folder(self.config.state_dir)

    @property
    def spec(self) -> AdapterSpec:
        """The shapes of the trained modules and tensors."""
        return self.loaded.spec

    @property
    def newest(self) -> Evaluate:
        """The most recent global adapter that this site received. Raises ConfigError if there is none."""
        return self._located(self.past.newest, SLICES, REMAINDERS)

    @property
    def start(self) -> Evaluate:
        """The global adapter to personalize. Raises ConfigError if there is none."""
        return self._located(self.past.best, BEST, BEST) if self.past.best else self.newest

    def _located(self, received: ReceivedAdapter | None, slices: str, remainders: str) -> Evaluate:
        folder = self.config.state_dir.absolute()
        if received is None or not self.past.all_plans:
            raise ConfigError(f"state_dir: {folder}: its worker has trained no round yet; retry after the first one")
        if not file_of(folder / slices, received.adapter.digest).exists():
            raise ConfigError(f"state_dir: {folder}: the federation's last adapter is missing; start the worker again")
        remainder = None
        if received.remainder is not None:
            path = file_of(folder / remainders, received.remainder.digest)
            remainder = RemainderFile(str(path), self.past.federation.global_rank)
        return Evaluate(
            slice_path=str(file_of(folder / slices, received.adapter.digest)),
            lora_rank=received.lora_rank,
            scaling=received.scaling,
            wire_dtype=self.past.federation.wire_dtype,
            remainder=remainder,
            trains_core=received.trains_core,
        )

    @property
    def legs_alone(self) -> Sequence[Stage]:
        """The stages of the local-only baseline, which repeat the federation's rounds."""
        return [local_only(Stage(plan, round=number)) for number, plan in self.past.whole_rounds.items()]

    @property
    def last_legs(self) -> Sequence[Stage]:
        """The stages of local fine-tuning. A custom script can train only in rounds."""
        if self.past.is_of_own_code:
            return fine_tuning_rounds(self.past.all_plans)
        return [fine_tuning_stage(self.past.rounds)]

    @property
    def trains_core(self) -> bool:
        """Whether the federation, and therefore this site, trains core matrices."""
        return self.past.federation.load.order.trains_core

    async def evaluate(self, request: Evaluate | CheckFacts) -> Evaluated:
        """Have the trainer score an adapter, when it is this site's turn."""
        async with self.trainer.turn("home"):
            return await self.trainer.evaluate(request, lambda _: None)

    def alone(self, lora_rank: int, scaling: float) -> AdapterShape:
        """Return the shape of a local-only adapter, which has no remainder."""
        return AdapterShape(lora_rank, scaling, trains_core=self.trains_core)

    def untrained(self, lora_rank: int) -> Adapter:
        """Return the adapter from which local-only training starts."""
        initialize = initial_cores if self.trains_core else initial_adapter
        return initialize(self.spec, lora_rank, self.past.federation.load.order.seed)

    @property
    def class_names(self) -> Sequence[str]:
        """The names of the classes, or of the entity types for NER."""
        order = self.past.federation.load.order
        return class_names(order.task, order.labels)

    @property
    def class_counts(self) -> Sequence[int]:
        """The training records by class, or the entities by type; empty if the task has neither."""
        summary = self.loaded.summary
        return self.loaded.class_counts or (summary.class_counts if summary else ())

    @property
    def unmeasured_classes(self) -> Sequence[str]:
        """The names of the classes whose loss this site could not see. Without counts, those are all."""
        names = () if self.past.is_of_own_code else self.class_names
        tested = self.loaded.summary.test_class_counts if self.loaded.summary else ()
        return [names[number] for number in unmeasured_classes(self.class_counts or [0] * len(names), tested)]

    def steps_in(self, legs: Sequence[Stage]) -> Sequence[int]:
        """Return the number of steps in each stage."""
        return [max(1, round(min(steps_of(stage.plan, self.loaded.num_examples), _MANY_STEPS))) for stage in legs]

    @property
    def seconds_per_step(self) -> float:
        """The mean duration of a step in the federation's rounds, or 0 if the site has trained none."""
        steps = self.steps_in([Stage(plan) for plan in self.past.plans.values()])
        return sum(self.past.seconds.values()) / max(1, sum(steps))

    def alone_on_its_way(self, lora_rank: int, scaling: float) -> ResumableRun:
        """Return the resumable run of the local-only baseline."""
        return ResumableRun(self.work / f"alone-{lora_rank}", self.alone(lora_rank, scaling), self.trainer)

    async def train_alone(
        self, lora_rank: int, scaling: float, *, num_rounds: int | None = None, on_step: OnStep = ignore_step
    ) -> Path:
        """Train the local-only baseline through `num_rounds` rounds (default: all) and return its path."""
        await asyncio.to_thread(discard_stale_runs, self.work, self.digests.train, self.config.data)
        run = self.alone_on_its_way(lora_rank, scaling)
        if not run.has_begun:
            await asyncio.to_thread(run.begin, encode(self.untrained(lora_rank)))
        return await run.go(self.legs_alone[:num_rounds], on_step)
