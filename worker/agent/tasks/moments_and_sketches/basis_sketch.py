"""The task kind that computes a basis sketch (common/moments_and_sketches/basis_sketch.py)."""

import asyncio
from pathlib import Path

import structlog

from raflora.common.lora.codec import check_file, read_module
from raflora.common.moments_and_sketches.basis_sketch import sketch_layout
from raflora.common.reports.quantities import BASIS_SKETCH
from raflora.common.secure_aggregation.wide_sum import statistics_attempt
from raflora.worker.agent.guard import validation
from raflora.worker.agent.secure_aggregation.vector import KeptTraining
from raflora.worker.agent.tasks.context import TaskContext
from raflora.worker.agent.tasks.head_statistics import check_distinct
from raflora.worker.agent.tasks.kinds import Description, Summand, UploadKind
from raflora.worker.site_state import egress
from raflora.worker.trainer_protocol import Sketch

# Not "sketch.safetensors", which in a state folder may hold a sketch that includes the token layers.
_FILE = "basis-sketch.safetensors"

log = structlog.get_logger()


class BasisSketch(UploadKind):
    """An exchange of basis sketches."""

    def __init__(self, site: TaskContext) -> None:
        validation.check_plan(site.task.plan, "basis sketch:")  # the trainer takes its batch size from the plan
        terms = site.terms
        self._site = site
        self._path = site.state_dir / _FILE
        self._layout = sketch_layout(terms.spec, site.task.lora_rank, terms.global_rank, terms.wire_dtype)

    @property
    def upload_bytes(self) -> int:
        """See UploadKind."""
        return self._layout.size_bytes

    async def compute(self) -> tuple[Path, Description]:
        """See UploadKind. Raises PolicyRefused if the site has already sent too many different sketches."""
        await self._collect()
        words = await asyncio.to_thread(check_distinct, self._site, self._path, egress.SKETCH, "basis sketches")
        return self._path, await asyncio.to_thread(self._describe, words)

    async def compute_summand(self) -> Summand:
        """See UploadKind. All sketches of a federation have one identity, so they never go into a second sum."""
        await self._collect()
        task = self._site.task
        identity = statistics_attempt(task.manifest_digest, task.attempt).manifest_digest
        return Summand(identity, self._site.num_reported_examples)

    async def load_summand(self, identity: str) -> tuple[KeptTraining, Description]:  # noqa: ARG002
        """See UploadKind. After an upgrade, the sketch is computed again; no second vector gets the same masks."""
        if not await asyncio.to_thread(self._path.exists):
            await self._collect()
        await asyncio.to_thread(check_file, self._path, self._layout, "own basis sketch")
        return KeptTraining(None, self._path, self._layout), await asyncio.to_thread(self._describe, egress.MASKED)

    async def _collect(self) -> None:
        site = self._site
        limit = site.time_limit(site.task.time_limit_seconds) if site.task.time_limit_seconds else None
        request = Sketch(await site.fetch_slice(), str(self._path), self._layout.rank, site.task.plan, limit)
        async with site.trainer("collect", "collecting statistics") as trainer:
            log.info("computing a basis sketch", directions=self._layout.rank)
            await trainer.collect(request, site.on_progress)
        site.worker.meter.done(site.task)

    def _describe(self, words: str) -> Description:
        parts = (read_module(self._path, self._layout, module.name) for module in self._layout.spec.modules)
        entry = egress.EgressEntry(
            kind=egress.SKETCH,
            attempt=self._site.task.attempt,
            num_tensors=len(self._layout.shapes),
            dtype=self._layout.dtype.value,
            lora_rank=self._layout.rank,
            num_examples=self._site.num_reported_examples,
            words=words,
            report={BASIS_SKETCH.name: sum(bool(part.lora_A.any() or part.lora_B.any()) for part in parts)},
        )
        return Description(entry, f"{BASIS_SKETCH.title} sent", {"masked": self._site.task.masked is not None})
