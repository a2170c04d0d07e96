"""What a site trains its own adapter with, once its federation has taught it how."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, AdapterSpec, ModuleShape, TensorShape, initial_adapter
from raflora.common.lora.codec import Layout, WireDtype, decode, encode
from raflora.common.lora.core_matrix import core_spec, initial_cores
from raflora.worker.config import WorkerConfig
from raflora.worker.guard.policy import steps_of
from raflora.worker.personalization.history import WORK, Past
from raflora.worker.personalization.recipe import Stage, leg_at_home, rounds_at_home
from raflora.worker.personalization.resumable_run import DTYPE, AdapterShape, OnStep, ResumableRun, no_matter
from raflora.worker.supervision.supervisor import TrainerProcess
from raflora.worker.trainer_protocol import Evaluate, Loaded, RemainderFile
from raflora.worker.transport.downloads import REMAINDERS, SLICES, file_of

_MANY_STEPS = 1e9  # of a plan that does not say how many


@dataclass(frozen=True)
class PersonalizationContext:
    """What a site trains with."""

    config: WorkerConfig
    trainer: TrainerProcess
    loaded: Loaded
    past: Past

    @property
    def work(self) -> Path:
        """The folder for what is not finished."""
        return self.config.state_dir.absolute() / WORK

    @property
    def spec(self) -> AdapterSpec:
        """What is trained."""
        return AdapterSpec(
            tuple(ModuleShape(*module) for module in self.loaded.modules),
            tuple(TensorShape(*tensor) for tensor in self.loaded.tensors),
        )

    @property
    def newest(self) -> Evaluate:
        """The newest adapter that the federation handed out here. Raises ConfigError if there is none."""
        handed, folder = self.past.newest, self.config.state_dir.absolute()
        if handed is None or not self.past.plans:
            raise ConfigError(f"state_dir: {folder}: its worker has trained no round yet; begin after the first one")
        if not file_of(folder / SLICES, handed.adapter.digest).exists():
            raise ConfigError(f"state_dir: {folder}: the federation's last adapter is gone; start the worker once more")
        remainder = None
        if handed.remainder is not None:
            path = file_of(folder / REMAINDERS, handed.remainder.digest)
            remainder = RemainderFile(str(path), self.past.federation.global_rank)
        return Evaluate(
            slice_path=str(file_of(folder / SLICES, handed.adapter.digest)),
            lora_rank=handed.lora_rank,
            scaling=handed.scaling,
            wire_dtype=self.past.federation.wire_dtype,
            remainder=remainder,
            trains_core=handed.trains_core,
        )

    @property
    def legs_alone(self) -> Sequence[Stage]:
        """The federation's rounds, for who trains the same without it."""
        return [Stage(plan, round=number) for number, plan in sorted(self.past.plans.items())]

    @property
    def last_legs(self) -> Sequence[Stage]:
        """The last steps, at home; own code trains in rounds only."""
        if self.past.is_of_own_code:
            return rounds_at_home(self.past.plans)
        return [leg_at_home(self.past.rounds)]

    @property
    def trains_core(self) -> bool:
        """Whether this site trains cores, as its federation does."""
        return self.past.federation.load.order.trains_core

    def adapter_in(self, path: Path, lora_rank: int) -> Adapter:
        """What was trained at this site."""
        spec = core_spec(self.spec, lora_rank) if self.trains_core else self.spec
        return decode(path.read_bytes(), Layout(spec, lora_rank, WireDtype(DTYPE)), "this site's adapter")

    def alone(self, lora_rank: int, scaling: float) -> AdapterShape:
        """How an adapter looks that is made without the federation."""
        return AdapterShape(lora_rank, scaling, trains_core=self.trains_core)

    def steps_in(self, legs: Sequence[Stage]) -> Sequence[int]:
        """How long each is."""
        return [max(1, round(min(steps_of(leg.plan, self.loaded.num_examples), _MANY_STEPS))) for leg in legs]

    @property
    def seconds_per_step(self) -> float:
        """As fast as the rounds were."""
        return sum(self.past.seconds.values()) / max(1, sum(self.steps_in(self.legs_alone)))

    def alone_on_its_way(self, lora_rank: int, scaling: float) -> ResumableRun:
        """The adapter that this site makes by itself."""
        return ResumableRun(self.work / f"alone-{lora_rank}", self.alone(lora_rank, scaling), self.trainer)

    async def train_alone(
        self, lora_rank: int, scaling: float, *, num_rounds: int | None = None, on_step: OnStep = no_matter
    ) -> Path:
        """The adapter that this site has made by itself, after so many rounds, or as many as there were."""
        walk = self.alone_on_its_way(lora_rank, scaling)
        if not walk.has_begun:
            begin = initial_cores if self.trains_core else initial_adapter
            untouched = begin(self.spec, lora_rank, self.past.federation.load.order.seed)
            await asyncio.to_thread(walk.begin, encode(untouched))
        return await walk.go(self.legs_alone[:num_rounds], on_step)
