"""What task kinds and senders know of one task: its terms, its lease, its downloads and its trainer."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import structlog

from raflora.common.changes.references import ChangeTransfer
from raflora.common.changes.replica import ReplicaLayout
from raflora.common.lora.codec import Layout
from raflora.common.recipe.partial_training import TimeLimit
from raflora.common.reports.knowledge import FACT_COUNTS
from raflora.common.reports.quantities import REQUESTED
from raflora.common.secure_aggregation.roster import MIN_BATCHES
from raflora.common.system.durable import write_durably
from raflora.common.text.durations import approximate_duration
from raflora.worker.agent.context import JoinTerms, WorkerContext
from raflora.worker.agent.guard.policy import has_builtin_steps
from raflora.worker.agent.lease import Lease
from raflora.worker.agent.messages import Blob, Progress, Task, TaskKind
from raflora.worker.agent.privacy.disclosure import reported_examples, reported_metrics, reported_progress
from raflora.worker.agent.result_cache import checkpoint_name, keep_checkpoints, work_digest
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.agent.transport.downloads import SliceCache, cached_blob
from raflora.worker.agent.transport.replicas import ReplicaCache
from raflora.worker.policy_config import SitePolicy
from raflora.worker.site_state.egress import EgressEntry
from raflora.worker.trainer_protocol import REFERENCE_FILE, Evaluate, ProgressMade, RemainderFile, Train, to_line

_INTERRUPTIONS = ("time_limit", "script_failed")  # the failures that count as a kill
_FIRST_SECONDS = 10.0
_LONGEST_SECONDS = 300.0

log = structlog.get_logger()


class ProgressLog:
    """The progress lines of one task. Their interval doubles, so that a task of hours does not fill the log."""

    def __init__(self, round_number: int, now: Callable[[], float]) -> None:
        self._round = round_number
        self._now = now
        self._first: tuple[ProgressMade, float] | None = None  # of the current pass over the records
        self._step = 0
        self._interval = _FIRST_SECONDS
        self._due_at = 0.0

    def note(self, report: ProgressMade, stops_at: float) -> None:
        """Log the report if a line is due. `stops_at` is when the work should end even if steps are left."""
        now = self._now()
        if self._first is None or report.activity != self._first[0].activity or report.step < self._step:
            self._first = report, now
            self._due_at = now + self._interval
        self._step = report.step
        first, began_at = self._first
        if now < self._due_at or not first.step < report.step < report.total_steps:
            return
        self._interval = min(2 * self._interval, _LONGEST_SECONDS)
        self._due_at = now + self._interval
        needed = (now - began_at) / (report.step - first.step) * (report.total_steps - report.step)
        left = min(needed, stops_at - now) if stops_at > now else needed
        log.info(
            "progress",
            doing=report.activity,
            round=self._round,
            step=report.step,
            of=report.total_steps,
            time_left=approximate_duration(left),
        )


@dataclass(frozen=True)
class TaskContext:
    """One task at this site."""

    worker: WorkerContext
    terms: JoinTerms
    task: Task
    lease: Lease

    @property
    def policy(self) -> SitePolicy:
        """The site policy."""
        return self.worker.config.policy

    @property
    def num_reported_examples(self) -> int:
        """The number of training examples that the coordinator is told."""
        return reported_examples(self.policy, self.terms.num_public_examples)

    def reported_tests(self, num_evaluated: int) -> int:
        """Return the number of test examples that the coordinator is told for an evaluation of so many."""
        if (counts := self.terms.noised_counts) is None:
            return reported_examples(self.policy, num_evaluated)
        return reported_examples(self.policy, min(counts[1], self.task.evaluation.max_examples or counts[1]))

    @property
    def reports_facts(self) -> bool:
        """Whether a round's evaluation includes the fact counts. A site with very few records sends none."""
        fewest = max(self.policy.min_class_records, self.policy.min_cell_size)
        is_usual = self.task.evaluation.method not in REQUESTED
        return is_usual and FACT_COUNTS in self.terms.sums and self.terms.num_examples >= fewest

    @property
    def reports_only_facts(self) -> bool:
        """Whether the site has too few test records for an evaluation, but training records with facts to count."""
        return self.reports_facts and self.terms.num_test_examples < self.policy.min_examples

    @property
    def has_cursor(self) -> bool:
        """Whether the round trains on whole blocks from the site's position (common/recipe/cursor.py)."""
        task = self.task
        return task.continues_round is not None and not task.plan.local_steps and has_builtin_steps(self.worker.config)

    @property
    def state_dir(self) -> Path:
        """The site's state folder, as an absolute path for the trainer."""
        return self.worker.config.state_dir.absolute()

    @cached_property
    def slice_layout(self) -> Layout:
        """The file layout of the task's slice."""
        return self.terms.layout(self.task.lora_rank)

    @cached_property
    def update_layout(self) -> Layout:
        """The file layout of an update of the task's rank."""
        return self.terms.update_layout(self.task.lora_rank)

    @cached_property
    def replicas(self) -> ReplicaCache:
        """The site's replicas, for a task that has one."""
        layout = ReplicaLayout(self.terms.layout(self.terms.global_rank))
        return ReplicaCache(self.state_dir, layout, self.worker.transfers, self.worker.retrier)

    def as_received(self, given: Evaluate | Train) -> Task:
        """Return the task with the cached files that the trainer got, which differ if they come from a replica."""
        if self.task.transfer is None:
            return self.task
        remainder = None if given.remainder is None else cached_blob(Path(given.remainder.path))
        return replace(self.task, adapter=cached_blob(Path(given.slice_path)), remainder=remainder)

    async def fetch_slice(self) -> Evaluate:
        """Download only the task's slice, and return its location."""
        if self.task.transfer is not None:
            return await self._from_replica(self.task.transfer, None)
        return await self._fetch((self.worker.slices, self.task.adapter), (self.worker.remainders, None))

    async def fetch_adapter(self) -> Evaluate:
        """Download the task's slice, its remainder and DPO's reference, and return the location of the first two."""
        worker = self.worker
        task = self.task
        if task.reference is not None:
            file = self.state_dir / REFERENCE_FILE
            cache = SliceCache(file.parent, worker.transfers, worker.retrier, "reference")
            reference = await self._fetch((cache, task.reference), (cache, task.reference_remainder))
            await asyncio.to_thread(write_durably, file, to_line(reference))
        if task.transfer is not None:
            return await self._from_replica(task.transfer, task.remainder)
        return await self._fetch((worker.slices, task.adapter), (worker.remainders, task.remainder))

    @asynccontextmanager
    async def trainer(self, purpose: str, activity: str) -> AsyncIterator[TrainerProcess]:
        """Wait for this worker's turn on the device, report the activity, and yield the trainer."""
        async with self.worker.trainer.turn(purpose, self.lease.seconds_left, self.lease.wait_for):
            self.lease.set_activity(Progress(activity))
            yield self.worker.trainer

    @asynccontextmanager
    async def checkpoints(self, details: object) -> AsyncIterator[str]:
        """Yield the folder of this task's checkpoints, which is deleted unless the work is interrupted.

        `details` are what decides the result besides the task, the data and the settings.
        """
        work = work_digest(self.task, f"{self.terms.data_stamp} {details}")
        name = checkpoint_name(work, self.worker.config, self.terms.num_examples)
        keep_only = partial(keep_checkpoints, self.state_dir, kind=self.task.kind.value)
        try:
            yield await asyncio.to_thread(keep_only, name)
        except TaskFailed as error:
            # The coordinator learns of a failure that the records may have caused, so another attempt must pay again.
            if self.policy.privacy and error.word not in _INTERRUPTIONS:
                await asyncio.to_thread(keep_only, "")
            raise
        await asyncio.to_thread(keep_only, "")

    def time_limit(self, seconds: float) -> TimeLimit:
        """Return a limit for the trainer, with the fewest steps that the site allows."""
        min_steps = max(MIN_BATCHES, math.ceil(self.policy.min_examples / self.task.plan.batch_size))
        return TimeLimit(seconds, min_steps, is_masked=self.task.masked is not None)

    def on_progress(self, report: ProgressMade) -> None:
        """Show the trainer's progress at the site, and put the part that may leave it into the heartbeats."""
        progress = Progress(report.activity, report.step, report.total_steps, report.train_loss)
        reports_loss = self.task.masked is None  # secure aggregation reveals only the mean loss, as part of the sum
        reported = reported_metrics(self.policy, {"loss": report.train_loss}) if reports_loss else {}
        told = reported_progress(self.policy, self.task, progress)
        self.lease.advance(replace(told, train_loss=reported.get("loss", 0.0)))
        stops_in_time = self.task.kind is TaskKind.TRAIN and not self.policy.privacy
        self._progress_log.note(report, self.lease.upload_by if stops_in_time else math.inf)
        self.worker.curve_logger.at(self.task, progress)
        self.worker.meter.at(self.task, report)

    def egress_entry(self, kind: str, **fields: Any) -> EgressEntry:
        """Return an entry of the egress log that names this task, with these further fields."""
        return EgressEntry(
            kind=kind,
            round=self.task.round,
            attempt=self.task.attempt,
            num_tensors=len(self.update_layout.shapes) if kind == "update" else 0,
            dtype=self.terms.wire_dtype.value,
            lora_rank=self.task.lora_rank,
            **fields,
        )

    async def within_time_limit[Result](
        self, transfer: Coroutine[Any, Any, Result], what: str, failure: type[TaskFailed] = TaskFailed
    ) -> Result:
        """Await a transfer. Raises `failure` at the time limit, so that a slow peer cannot block the worker."""
        limit_seconds = self.policy.max_task_seconds
        try:
            async with asyncio.timeout(limit_seconds):
                return await transfer
        except TimeoutError:
            raise failure("time_limit", f"{what} took longer than {limit_seconds:g} s") from None

    @cached_property
    def _progress_log(self) -> ProgressLog:
        return ProgressLog(self.task.round, self.worker.clock.now)

    async def _fetch(self, own: tuple[SliceCache, Blob], rest: tuple[SliceCache, Blob | None]) -> Evaluate:
        slices, adapter = own
        remainders, remainder = rest
        began_at = self.worker.clock.now()
        slice_path = await self.within_time_limit(slices.fetch(adapter), "download")
        remainder_path = await self.within_time_limit(remainders.fetch(remainder), "download") if remainder else None
        size_bytes = adapter.size_bytes + (remainder.size_bytes if remainder else 0)
        self.worker.link.note_download(size_bytes, self.worker.clock.now() - began_at)
        return self._located(slice_path, remainder_path)

    async def _from_replica(self, offer: ChangeTransfer, remainder: Blob | None) -> Evaluate:
        worker = self.worker
        began_at = worker.clock.now()
        before = self.replicas.downloaded_bytes
        replica = await self.within_time_limit(self.replicas.fetch_if_usable(offer), "download")
        if replica is None:  # the coordinator replaces it only when the round ends
            return await self._fetch((worker.slices, self.task.adapter), (worker.remainders, remainder))
        if size_bytes := self.replicas.downloaded_bytes - before:
            worker.link.note_download(size_bytes, worker.clock.now() - began_at)
        source = offer.replica_digest, self.task.lora_rank, self.task.scaling
        pieces = replica.rank_slice(self.slice_layout, self.task.scaling)
        own = await asyncio.to_thread(worker.slices.add_once, source, pieces)
        if remainder is None:
            return self._located(own, None)
        rest = await asyncio.to_thread(worker.remainders.add_once, source, replica.remainder(self.task.lora_rank))
        return self._located(own, rest)

    def _located(self, slice_path: Path, rest: Path | None) -> Evaluate:
        remainder_file = None if rest is None else RemainderFile(str(rest.absolute()), self.terms.global_rank)
        return Evaluate(
            slice_path=str(slice_path.absolute()),
            lora_rank=self.task.lora_rank,
            scaling=self.task.scaling,
            wire_dtype=self.terms.wire_dtype.value,
            remainder=remainder_file,
            trains_core=self.terms.trains_core,
        )


def check_finite(metrics: Mapping[str, float]) -> None:
    """Raise TaskFailed if any of the trainer's metrics is NaN or infinite."""
    for name, value in metrics.items():
        if not math.isfinite(value):
            raise TaskFailed("diverged", f"the trainer reports {name} = {value}")
