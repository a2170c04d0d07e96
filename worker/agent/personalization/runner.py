"""What every personalization does, whichever plan trains its candidates: progress, scoring and the export."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from raflora.common.lora.codec import encode
from raflora.common.lora.target_range import in_standard_units
from raflora.common.system.durable import write_durably
from raflora.worker.adapter_files.peft_format import CONFIG_FILE, WEIGHTS_FILE, read_peft_folder
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.export import HOME, OFFERED, ExportContents, write_personalized
from raflora.worker.agent.personalization.gain import Gain
from raflora.worker.agent.personalization.initialization import strongest_first
from raflora.worker.agent.personalization.progress import ProgressReporter
from raflora.worker.agent.personalization.resumable_run import DTYPE
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import Personalization
from raflora.worker.agent.personalization.site_model import global_copy
from raflora.worker.trainer_protocol import Evaluate, Evaluated, ModelOrder

MAX_SCORED_RECORDS = 200  # of each part; four models answer the test records
_NOT_KEPT = "This is not the site's model: it may have lost what only other sites have taught."


@dataclass(frozen=True)
class KeptModel:
    """The candidate that the site has kept, and its exported weights."""

    kept: Kept
    personalization: Personalization
    located: Evaluate
    is_compared: bool  # with the local-only baseline, on any records


@dataclass(frozen=True)
class Runner:
    """One personalization of one global adapter."""

    context: PersonalizationContext
    received: Evaluate  # the global adapter
    folder: Path  # for this run's files
    progress: ProgressReporter
    model: KeptModel | None = None  # a finished one is only compared with the other candidates

    @property
    def has_no_model(self) -> bool:
        """Whether the site has nothing to use yet, so that it should get the best candidate so far."""
        return self.context.output.name == HOME

    async def score_part(self, located: Evaluate, part: str) -> Evaluated:
        """Score a language model on each record of a part of the site's data."""
        plan = self.context.past.evaluation
        most = self.context.config.policy.max_new_tokens
        plan = replace(plan, max_examples=MAX_SCORED_RECORDS, max_new_tokens=min(plan.max_new_tokens or most, most))
        return await self.context.evaluate(replace(located, plan=plan, part=part))

    async def export(self, located: Evaluate, gain: Gain) -> None:
        """Write the kept candidate to the output folder, unless the site's model is finished."""
        if self.model is None:
            await asyncio.to_thread(self._write, self.context.output, located, gain)

    async def offer(self, candidates: Mapping[str, Evaluate], gain: Gain) -> None:
        """Write each trained candidate that is not kept to a folder with its name."""
        for kept, name in OFFERED.items():
            if kept in candidates and kept is not gain.kept:
                offered = replace(gain, kept=kept, sentence=_NOT_KEPT)
                await asyncio.to_thread(self._write, self.context.config.state_dir / name, candidates[kept], offered)

    def _write(self, folder: Path, located: Evaluate, gain: Gain) -> None:
        context = self.context
        contents = ExportContents.read(located, gain.kept, gain.sentence, context.loaded, context.config)
        if context.past.has_local_pass and gain.kept is not Kept.TOGETHER:
            contents = replace(contents, adapter=strongest_first(contents.adapter))
        copy = global_copy(context.config.state_dir) if gain.kept is not Kept.ALONE else None
        copy = copy if copy and copy.record.round == context.past.start_round else None
        digest = copy.record.adapter_digest if copy else ""
        contents = replace(contents, personalization=gain.personalization, adapter_digest=digest)
        write_personalized(folder, contents, context.past)
        if copy and gain.kept is Kept.TOGETHER and copy.record.rank == contents.adapter.rank:
            for name in (WEIGHTS_FILE, CONFIG_FILE):  # the tested weights, of which the trainer has a rounded form
                write_durably(folder / name, (copy.folder / name).read_bytes())


def stored_for_trainer(folder: Path, order: ModelOrder, file: Path) -> Evaluate:
    """Write a PEFT folder's adapter as the trainer reads it, and return its location. Raises AdapterMismatch."""
    adapter, scaling = read_peft_folder(folder)
    write_durably(file, encode(in_standard_units(adapter, order.task, order.labels)))
    return Evaluate(str(file), adapter.rank, scaling, DTYPE)
