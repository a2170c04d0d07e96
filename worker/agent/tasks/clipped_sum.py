"""The task kind of a private federation: an exact sum that no record or person moves by more than 1.

The sum stays on disk. Only the noised sender reads it.
"""

import asyncio
from dataclasses import replace

import numpy as np
import structlog

from raflora.common.errors import InvalidRequest
from raflora.common.lora.codec import digest_of
from raflora.common.privacy.queries import HEAD_QUERIES, Query, SumRequest, gradient_size, head_size
from raflora.common.reports.quantities import ANSWER_SUMS, NOISED_COUNTS, QUANTITIES, REQUESTED
from raflora.common.secure_aggregation.quantization import Numbers
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES
from raflora.worker.agent.guard.policy import steps_of
from raflora.worker.agent.messages import Progress, Task, TaskKind
from raflora.worker.agent.personalization import history
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.tasks.answer_scores import score_answers
from raflora.worker.agent.tasks.context import TaskContext
from raflora.worker.trainer_protocol import Collect, ProgressMade

_QUERIES = {TaskKind.STATISTICS: HEAD_QUERIES, TaskKind.TRAIN: (Query.GRADIENTS,), TaskKind.EVALUATE: (Query.TEST,)}

log = structlog.get_logger()


def sum_request_of(task: Task) -> SumRequest:
    """Return the task's request for a noised sum. Raises InvalidRequest unless it has one of its kind."""
    if task.sum_request is None or task.sum_request.query not in _QUERIES[task.kind]:
        raise InvalidRequest(f"round {task.round}: the task does not ask for a noised sum of its kind")
    return task.sum_request


class ClippedSum:
    """A round's gradients, one of the head's sums, or the sums of an evaluation."""

    def __init__(self, site: TaskContext) -> None:
        self.request = sum_request_of(site.task)
        self._site = site
        self._path = site.state_dir / f"exact-sum-{site.task.kind.value}"

    @property
    def upload_bytes(self) -> int:
        """The size that the site policy checks before anything is computed."""
        terms = self._site.terms
        if self.request.query is Query.TEST:
            return self._site.update_layout.size_bytes
        if self.request.query is Query.GRADIENTS:
            return WIDE_WORD_BYTES * gradient_size(terms.spec, terms.global_rank)
        assert terms.statistics_layer is not None, "the policy check has passed"  # noqa: S101
        return WIDE_WORD_BYTES * head_size(self.request.query, terms.statistics_layer)

    async def compute_summand(self, *, per_person: bool) -> str:
        """Store the sum, and return its digest."""
        return digest_of(await self._collect(per_person=per_person))

    def load_summand(self, digest: str) -> Numbers:
        """Return the sum that `compute_summand` has stored. Blocking. Raises TaskFailed if it is lost."""
        content = self._path.read_bytes() if self._path.exists() else b""
        if digest_of(content) != digest:
            raise TaskFailed("update_lost", "the sum for secure aggregation is no longer on disk")
        return np.frombuffer(content, "<f8")

    async def compute_test_sums(self, *, per_person: bool) -> dict[str, Numbers]:
        """Return the sums of an evaluation by quantity. Each is clipped by itself."""
        if self._site.task.evaluation.method == ANSWER_SUMS.name:
            found = await score_answers(self._site, is_noised=True, per_person=per_person)
            return {ANSWER_SUMS.name: np.array(found.sums[ANSWER_SUMS.name]) / ANSWER_SUMS.clip}
        further = tuple(name for name in self._site.terms.sums if name not in REQUESTED)
        values = np.frombuffer(await self._collect(per_person=per_person, quantities=further), "<f8")
        sums = {}
        for name in reversed(further):  # the counts come first, and their number depends on the task
            values, sums[name] = np.split(values, [-QUANTITIES[name].size])
        right, wrong = values.reshape(-1, 2).sum(axis=0).tolist()
        log.info("evaluated", round=self._site.task.round, right=round(right, 1), wrong=round(wrong, 1))
        return {NOISED_COUNTS.name: values, **sums}

    async def _collect(self, *, per_person: bool, quantities: tuple[str, ...] = ()) -> bytes:
        site = self._site
        task = site.task
        query = self.request.query
        given = replace(await site.fetch_adapter(), remainder=None, round=task.round, quantities=quantities)
        await asyncio.to_thread(self._path.with_suffix(".whitening").write_bytes, self.request.whitening)
        async with site.checkpoints(per_person) as folder, site.trainer("collect", f"summing {query}") as trainer:
            log.info("summing", round=task.round, what=query.value)
            started = site.worker.clock.now()
            await trainer.collect(
                Collect(given, str(self._path), 1, query.value, per_person, folder), self._on_progress
            )
        if task.kind is not TaskKind.STATISTICS:  # personalization repeats a round as one local epoch
            steps = int(steps_of(task.plan, site.terms.num_examples)) if task.kind is TaskKind.TRAIN else 0
            seconds = site.worker.clock.now() - started
            await asyncio.to_thread(history.record_task, site.state_dir, task, steps, seconds)
        site.worker.meter.done(task)
        return await asyncio.to_thread(self._path.read_bytes)

    def _on_progress(self, report: ProgressMade) -> None:
        site = self._site
        if site.policy.hides_num_examples:  # the steps count the records
            site.lease.progress = Progress(report.activity)
        else:
            site.lease.progress = Progress(report.activity, report.step, report.total_steps)
        site.worker.meter.at(site.task, report)
