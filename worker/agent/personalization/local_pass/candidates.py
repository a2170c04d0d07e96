"""The training and scoring of a site's candidate adapters in the trainer process, with their files.

RUN/NAME-STEPS.safetensors    the update of a finished run
RUN/NAME-STEPS/               the checkpoints of an unfinished one
RUN/loaded/                   the candidates as the trainer reads them, until personalization ends

STEPS is followed by -rank-N if the run trains a higher rank than the site's rounds.
"""

import asyncio
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import Layout, decode, encoded_pieces
from raflora.common.lora.core_matrix import slice_and_core_spec
from raflora.common.system.durable import durable_file, rename_durably
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.local_pass.plan import SiteAdapter
from raflora.worker.agent.personalization.recipe import Stage
from raflora.worker.agent.personalization.resumable_run import DTYPE
from raflora.worker.trainer_protocol import Evaluate, RemainderFile, Train


@dataclass(frozen=True)
class Candidates:
    """The candidates that derive from one global adapter."""

    context: PersonalizationContext
    folder: Path
    scaling: float
    raised_rank: int = 0  # that they train, if it is higher than in the rounds

    def begun_rank(self, name: str, *, own: int) -> int | None:
        """Return the lowest rank at which a run of any length has left a file. `own` is the rank of the rounds."""
        runs = (re.fullmatch(rf"{name}-\d+(?:-rank-(\d+))?", path.stem) for path in self.folder.glob("*"))
        return min((max(own, int(run[1] or 0)) for run in runs if run), default=None)

    def delete_checkpoints(self, name: str, stage: Stage) -> None:
        """Delete the checkpoints of a run that has finished or cannot finish."""
        shutil.rmtree(self._update_file(name, stage).with_suffix(""), ignore_errors=True)

    def is_trained(self, name: str, stage: Stage) -> bool:
        """Return whether this run has finished before."""
        return self._update_file(name, stage).exists()

    async def train(self, name: str, start: SiteAdapter, stage: Stage, on_step: Callable[[int], None]) -> Adapter:
        """Run or resume a stage, and return its update. Raises TaskFailed or TrainerDied."""
        path = self._update_file(name, stage)
        if not path.exists():
            given = await self.store(name, start)
            request = Train(
                slice_path=given.slice_path,
                update_path=str(path.with_suffix(".part")),
                lora_rank=given.lora_rank,
                scaling=self.scaling,
                wire_dtype=DTYPE,
                plan=stage.plan,
                remainder=given.remainder,
                extra_core_rank=start.core_rank,
                decays=stage.decays,
                keeps_steps=True,
                checkpoint_dir=str(path.with_suffix("")),
            )
            async with self.context.trainer.turn("home"):
                await self.context.trainer.train(request, lambda made: on_step(made.step))
            await asyncio.to_thread(rename_durably, Path(request.update_path), path)
        await asyncio.to_thread(self.delete_checkpoints, name, stage)
        spec = self.context.spec
        layout = Layout(slice_and_core_spec(spec, start.core_rank) if start.core_rank else spec, start.adapter.rank)
        return await asyncio.to_thread(lambda: decode(path.read_bytes(), layout, "this site's adapter"))

    async def store(self, name: str, candidate: SiteAdapter) -> Evaluate:
        """Write a candidate for the trainer, in place of any earlier one with this name, and return its location."""
        own = await asyncio.to_thread(self._write, name, candidate.adapter)
        located = Evaluate(own, candidate.adapter.rank, self.scaling, DTYPE)
        if not candidate.remainder:
            return located
        frozen = await asyncio.to_thread(self._write, f"{name}-frozen", Adapter(candidate.remainder, {}))
        return replace(located, remainder=RemainderFile(frozen, candidate.rank, is_exact=True))

    def delete_stored(self) -> None:
        """Delete what `store` has written. The updates stay, to be scored on other records."""
        shutil.rmtree(self.folder / "loaded", ignore_errors=True)

    def _update_file(self, name: str, stage: Stage) -> Path:
        suffix = f"-rank-{self.raised_rank}" if self.raised_rank else ""
        return self.folder / f"{name}-{stage.plan.local_steps}{suffix}.safetensors"

    def _write(self, name: str, adapter: Adapter) -> str:
        path = self.folder / "loaded" / f"{name}.safetensors"
        with durable_file(path) as file:
            file.writelines(encoded_pieces(adapter))
        return str(path)
