"""Execution of a head statistics task: one forward pass over the training data, and the upload of its sums."""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import structlog

from raflora.common.lora.statistics_file import StatisticsLayout, secure_values
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES
from raflora.worker import egress
from raflora.worker.agent.assignment import Assignment
from raflora.worker.agent.context import record_egress
from raflora.worker.agent.guard.policy import PolicyRefused, check_masked_task, check_rank
from raflora.worker.agent.messages import Blob, MaskedTask, Progress, Update
from raflora.worker.agent.result_cache import blob_of
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.trainer_protocol import Collect, Evaluate

MAX_DISTINCT = 3  # per federation; a coordinator that varies the frozen layers of the head could learn more each time
_FILE = "statistics.safetensors"

log = structlog.get_logger()


class StatisticsAssignment(Assignment):
    """A head statistics task. It takes the same steps as a training task, with statistics in place of the update."""

    @property
    def _update_path(self) -> Path:
        return (self._context.config.state_dir / _FILE).absolute()

    @property
    def _statistics(self) -> StatisticsLayout:
        """The layout of this site's statistics. Raises PolicyRefused if the site did not offer any when it joined."""
        if self._terms.statistics_layer is None:
            raise PolicyRefused("site policy: head statistics are requested, but this site does not send any")
        return StatisticsLayout(self._terms.statistics_layer, sums_impurity=bool(self._terms.extra_core_rank))

    @property
    def _upload_bytes(self) -> int:
        layout = self._statistics
        return layout.size_bytes if self._task.masked is None else WIDE_WORD_BYTES * layout.num_words

    def _check_policy(self) -> None:
        policy, task, terms = self._context.config.policy, self._task, self._terms
        check_rank(policy, task, max_rank=terms.max_rank, core_rank=terms.global_rank if terms.trains_core else 0)
        check_masked_task(task, terms.min_organisations, terms.num_examples)

    async def _train(self) -> Update:
        fewest = self._context.config.policy.min_class_records
        await self._collect(fewest)
        blob = await asyncio.to_thread(blob_of, self._update_path)
        federation = f"manifest {self._terms.manifest_digest[:12]}"
        entries, _ = await asyncio.to_thread(egress.read_entries, self._context.config.state_dir)
        if len(_digests_sent(entries, federation) | {blob.digest}) > MAX_DISTINCT:
            raise PolicyRefused(f"site policy: this site has already sent {MAX_DISTINCT} different head statistics")
        words = f"without classes of fewer than {fewest} records; {federation}"
        return await self._send_statistics(self._update_path, blob, words)

    async def _offer(self, part: Participant) -> bytes:
        await self._collect(1)
        # All statistics of a federation count as the same update, so this site never adds them to a second sum.
        return await asyncio.to_thread(part.offer, part.attempt.manifest_digest, self._terms.num_examples)

    async def _mask(self, request: MaskedTask) -> Update:
        self._lease.set_activity(Progress("masking"))
        try:
            content = await asyncio.to_thread(self._update_path.read_bytes)
        except FileNotFoundError:
            raise TaskFailed("update_lost", "the statistics for secure aggregation are no longer on disk") from None
        values = await asyncio.to_thread(secure_values, content, self._statistics, "own head statistics")
        vector = await asyncio.to_thread(self._participant(request).wide_vector, values)
        return await self._send_statistics(vector, await asyncio.to_thread(blob_of, vector), egress.MASKED)

    async def _collect(self, min_records: int) -> None:
        """Download the slice, which holds the head's frozen layers, and leave the statistics on disk."""
        task, terms, trainer = self._task, self._terms, self._context.trainer
        slice_path = await self._with_timeout(self._context.slices.fetch(task.adapter), "download")
        given = Evaluate(
            slice_path=str(slice_path.absolute()),
            lora_rank=task.lora_rank,
            scaling=task.scaling,
            wire_dtype=terms.wire_dtype.value,
            trains_core=terms.trains_core,
        )
        async with trainer.turn("collect", self._lease.seconds_left, self._lease.wait_for):
            self._lease.set_activity(Progress("collecting statistics"))
            log.info("collecting head statistics", examples=terms.num_examples)
            await trainer.collect(Collect(given, str(self._update_path), min_records), self._on_progress)
        self._context.meter.done(task)

    async def _send_statistics(self, path: Path, blob: Blob, words: str) -> Update:
        task, num_examples = self._task, self._terms.num_examples
        departure = egress.EgressEntry(
            kind=egress.STATISTICS,
            attempt=task.attempt,
            digest=blob.digest,
            size_bytes=blob.size_bytes,
            num_tensors=len(self._statistics.shapes),
            dtype="float32" if task.masked is None else "uint64",
            num_examples=num_examples,
            words=words,
        )
        self._lease.set_activity(Progress("uploading"))
        await record_egress(self._context, departure)
        await self._send(path, blob)
        log.info("head statistics sent", sent_kb=round(blob.size_bytes / 1000, 1), masked=task.masked is not None)
        return Update(task, blob, num_examples, {}, 0.0)


def _digests_sent(entries: tuple[Mapping[str, Any], ...], federation: str) -> set[str]:
    return {e["digest"] for e in entries if e["kind"] == egress.STATISTICS and e["words"].endswith(federation)}
