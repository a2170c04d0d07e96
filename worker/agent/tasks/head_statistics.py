"""The task kind that computes head statistics, in one forward pass over the training data."""

import asyncio
from pathlib import Path

import structlog

from raflora.common.lora.statistics_file import StatisticsLayout, secure_values
from raflora.common.modes import TrainedParts
from raflora.common.secure_aggregation.quantization import Numbers
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES, statistics_attempt
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.result_cache import blob_of
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.tasks.context import TaskContext
from raflora.worker.agent.tasks.kinds import Description, Summand, UploadKind
from raflora.worker.site_state import egress
from raflora.worker.trainer_protocol import Collect

MAX_DISTINCT = 3  # per federation; a coordinator that varies the frozen layers of the head could learn more each time

log = structlog.get_logger()


class HeadStatistics(UploadKind):
    """An exchange of head statistics."""

    def __init__(self, site: TaskContext) -> None:
        terms = site.terms
        assert terms.statistics_layer is not None, "the policy check has passed"  # noqa: S101
        self._site = site
        self._path = site.state_dir / "statistics.safetensors"
        sums_impurity = terms.trained_parts is TrainedParts.FACTORS_AND_CORE
        self._layout = StatisticsLayout(terms.statistics_layer, sums_impurity=sums_impurity)

    @property
    def upload_bytes(self) -> int:
        """See UploadKind."""
        return self._layout.size_bytes if self._site.task.masked is None else WIDE_WORD_BYTES * self._layout.num_words

    async def compute(self) -> tuple[Path, Description]:
        """See UploadKind. Raises PolicyRefused if the site has already sent too many different statistics."""
        site = self._site
        fewest = site.policy.min_class_records
        await self._collect(fewest)
        federation = await asyncio.to_thread(self._check_distinct)
        return self._path, self._describe("float32", f"without classes of fewer than {fewest} records; {federation}")

    async def compute_summand(self) -> Summand:
        """See UploadKind. All statistics of a federation have one identity, so they never go into a second sum."""
        await self._collect(1)
        task = self._site.task
        return Summand(
            statistics_attempt(task.manifest_digest, task.attempt).manifest_digest, self._site.terms.num_examples
        )

    async def load_summand(self, identity: str) -> tuple[Numbers, Description]:  # noqa: ARG002
        """See UploadKind."""
        try:
            content = await asyncio.to_thread(self._path.read_bytes)
        except FileNotFoundError:
            raise TaskFailed("update_lost", "the statistics for secure aggregation are no longer on disk") from None
        values = await asyncio.to_thread(secure_values, content, self._layout, "own head statistics")
        return values, self._describe("uint64", egress.MASKED)

    async def _collect(self, min_records: int) -> None:
        """Download the slice, which holds the head's frozen layers, and leave the statistics on disk."""
        site = self._site
        given = await site.fetch_slice()
        async with site.checkpoints(min_records) as folder, site.trainer("collect", "collecting statistics") as trainer:
            log.info("collecting head statistics", examples=site.terms.num_examples)
            await trainer.collect(Collect(given, str(self._path), min_records, checkpoint_dir=folder), site.on_progress)
        site.worker.meter.done(site.task)

    def _check_distinct(self) -> str:
        """Raise PolicyRefused for one file too many. Return the words that end its egress entry, so that it counts."""
        federation = f"manifest {self._site.terms.manifest_digest[:12]}"
        entries, _ = egress.read_entries(self._site.state_dir)
        sent = {e["digest"] for e in entries if e["kind"] == egress.STATISTICS and e["words"].endswith(federation)}
        if len(sent | {blob_of(self._path).digest}) > MAX_DISTINCT:
            raise PolicyRefused(f"site policy: this site has already sent {MAX_DISTINCT} different head statistics")
        return federation

    def _describe(self, dtype: str, words: str) -> Description:
        entry = egress.EgressEntry(
            kind=egress.STATISTICS,
            attempt=self._site.task.attempt,
            num_tensors=len(self._layout.shapes),
            dtype=dtype,
            num_examples=self._site.terms.num_examples,
            words=words,
        )
        return Description(entry, "head statistics sent", {"masked": self._site.task.masked is not None})
