"""Execution of a private federation's tasks, each of which adds one noised sum to a secure sum.

The trainer leaves the exact sum on disk. The agent pays for it in the ledger, and only then adds noise and masks.
"""

import asyncio
import json
import secrets
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import structlog

from raflora.common.errors import InvalidRequest
from raflora.common.lora.codec import digest_of
from raflora.common.privacy import scores
from raflora.common.privacy.noise import noise_part, with_noise
from raflora.common.privacy.queries import HEAD_QUERIES, Query, SumRequest, gradient_size, head_size
from raflora.common.reports.counts import CountsStatus
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES
from raflora.worker import egress
from raflora.worker.agent.assignment import Assignment
from raflora.worker.agent.guard.policy import PolicyRefused, check_rank, steps_of
from raflora.worker.agent.messages import Blob, Evaluation, MaskedTask, Progress, TaskKind, Update
from raflora.worker.agent.personalization import history
from raflora.worker.agent.privacy.disclosure import reported_examples
from raflora.worker.agent.privacy.ledger import LedgerEntry
from raflora.worker.agent.privacy.spending import NoisedSumBudget
from raflora.worker.agent.report_assignment import SummedEvaluation
from raflora.worker.agent.result_cache import blob_of
from raflora.worker.agent.secure_aggregation import record
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import Collect, Evaluate, ProgressMade

_QUERIES = {TaskKind.STATISTICS: HEAD_QUERIES, TaskKind.TRAIN: (Query.GRADIENTS,), TaskKind.EVALUATE: (Query.TEST,)}
_REPEATED_NOISE = 3.0  # of a site without a budget, for values that were already in a sum with other members

log = structlog.get_logger()


def check_private_site(config: WorkerConfig, proposed: float) -> None:
    """Raise PolicyRefused if this site cannot compute noised sums. Warn about what it leaves out of them."""
    if config.launch.is_group or config.data.packing:
        raise PolicyRefused("a private federation clips each record in one process; remove [launch] and data.packing")
    if config.policy.privacy is None:
        log.warning(
            "this site adds no noise", why=f"policy.privacy.epsilon is not set; the federation proposes {proposed:g}"
        )
    elif not config.policy.sends_noised_counts:
        log.warning("this site withholds a report", why='set policy.privacy.metrics = "noised" to add to the score')


class _ClippedSum(Assignment):
    """What the tasks of a private federation have in common."""

    @property
    def _release(self) -> NoisedSumBudget:
        request: SumRequest | None = self._task.sum_request
        if request is None or request.query not in _QUERIES[self._task.kind]:
            raise InvalidRequest(f"round {self._task.round}: the task does not ask for a noised sum of its kind")
        return NoisedSumBudget(self._context.config, self._task, request, self._terms.num_examples)

    @property
    def _sum_path(self) -> Path:
        return self._context.config.state_dir.absolute() / f"exact-sum-{self._task.kind.value}"

    def _check_sum(self) -> None:
        policy, terms = self._context.config.policy, self._terms
        check_rank(policy, self._task, max_rank=terms.max_rank, core_rank=terms.global_rank)
        if self._task.masked is None or self._task.masked.min_organisations < terms.min_organisations:
            raise PolicyRefused(
                f"site policy: round {self._task.round} asks for {self._release.request.query} that are not summed "
                f"over {terms.min_organisations} organizations, as this worker was promised when it joined"
            )

    async def _collect(self, planned: LedgerEntry | None) -> bytes:
        """Compute the exact sum, leave it on disk, and return it."""
        task, terms, trainer, request = self._task, self._terms, self._context.trainer, self._release.request
        slice_path, _ = await self._fetch()
        given = Evaluate(str(slice_path.absolute()), task.lora_rank, task.scaling, terms.wire_dtype.value)
        await asyncio.to_thread(self._sum_path.with_suffix(".whitening").write_bytes, request.whitening)
        per_person = planned is not None and planned.per_person
        collect = Collect(replace(given, trains_core=True), str(self._sum_path), 1, request.query.value, per_person)
        async with trainer.turn("collect", self._lease.seconds_left, self._lease.wait_for):
            self._lease.set_activity(Progress(f"summing {request.query}"))
            log.info("summing", round=task.round, what=request.query.value)
            started = self._context.clock.now()
            await trainer.collect(collect, self._on_progress)
        if task.kind is not TaskKind.STATISTICS:  # personalization repeats a round as one local epoch
            steps = int(steps_of(task.plan, terms.num_examples)) if task.kind is TaskKind.TRAIN else 0
            seconds = self._context.clock.now() - started
            await asyncio.to_thread(history.record_task, self._context.config.state_dir, task, steps, seconds)
        self._context.meter.done(task)
        return await asyncio.to_thread(self._sum_path.read_bytes)

    def _charge(self, entry: LedgerEntry) -> LedgerEntry:
        time = datetime.fromtimestamp(self._context.clock.wall_time(), UTC).isoformat(timespec="seconds")
        return self._release.charge(replace(entry, time=time))

    def _on_progress(self, report: ProgressMade) -> None:
        is_hidden = self._context.config.policy.hides_num_examples  # the steps count the records
        self._lease.progress = Progress(report.activity, *((0, 0) if is_hidden else (report.step, report.total_steps)))
        self._context.meter.at(self._task, report)


class NoisedSum(_ClippedSum):
    """A round, or one of the head's exchanges. The noise is added last, because its amount depends on the roster."""

    @property
    def _update_path(self) -> Path:
        return self._sum_path

    @property
    def _upload_bytes(self) -> int:
        query, layer = self._release.request.query, self._terms.statistics_layer
        if query is Query.GRADIENTS:
            return WIDE_WORD_BYTES * gradient_size(self._terms.spec, self._terms.global_rank)
        if layer is None:
            raise PolicyRefused("site policy: head statistics are requested, but this site does not send any")
        return WIDE_WORD_BYTES * head_size(query, layer)

    def _check_policy(self) -> None:
        self._check_sum()
        if self._context.config.evaluator:
            raise PolicyRefused(f"site policy: round {self._task.round} asks for training; this worker is an evaluator")

    async def _offer(self, part: Participant) -> bytes:
        config, planned = self._context.config, await asyncio.to_thread(self._release.planned)
        digest = digest_of(await self._collect(planned))
        noise = planned.noise if planned else 0.0
        if not planned and await asyncio.to_thread(
            record.has_summed, config.state_dir, _terms_of(digest), part.attempt
        ):
            noise = _REPEATED_NOISE
        terms = _terms_of(digest, noise, planned, part.attempt.attempt if noise else 0)
        return await asyncio.to_thread(
            part.offer, terms, reported_examples(config.policy, self._terms.num_examples), noise=noise
        )

    async def _mask(self, request: MaskedTask) -> Update:
        self._lease.set_activity(Progress("masking"))
        task, num_examples = self._task, reported_examples(self._context.config.policy, self._terms.num_examples)
        vector, paid, variance = await asyncio.to_thread(self._noised_vector, self._participant(request))
        blob = await asyncio.to_thread(blob_of, vector)
        kind = "update" if task.kind is TaskKind.TRAIN else egress.STATISTICS
        report = {"query": self._release.request.query.value, "noise": variance**0.5}
        words, mark = (egress.MASKED_PRIVATE, paid.mark) if paid else (egress.MASKED, "")
        self._lease.set_activity(Progress("uploading"))
        await self._record_egress(kind, blob, num_examples, {}, words, training=mark, report=report)
        await self._send(vector, blob)
        return Update(task, blob, num_examples, {}, 0.0)

    def _noised_vector(self, part: Participant) -> tuple[Path, LedgerEntry | None, float]:
        """Pay for the sum, and write its masked vector. Also return the ledger's entry and this site's variance."""
        digest, noise, planned, _ = json.loads(part.update)
        content = self._sum_path.read_bytes() if self._sum_path.exists() else b""
        if digest_of(content) != digest:
            raise TaskFailed("update_lost", "the sum for secure aggregation is no longer on disk")
        policy, me = self._context.config.policy.privacy, part.roster.member(part.client_id)
        if (me.noise, me.shares_noise) != (noise, bool(policy and policy.shared_noise)) or (policy and not planned):
            raise PolicyRefused(f"site policy: the roster of round {self._task.round} has another noise for this site")
        part.check_sharers()  # the ledger must not hold the part of a roster that is refused
        variance, paid = noise_part(part.roster.members, me), None
        if planned:
            own_noise = variance**0.5 if me.shares_noise else 0.0
            paid = self._charge(replace(LedgerEntry(**planned), own_noise=own_noise, sum_key=me.mask_key.hex()))
        return part.wide_vector(with_noise(np.frombuffer(content, "<f8"), variance, part.secret)), paid, variance


class NoisedEvaluation(_ClippedSum, SummedEvaluation):
    """An evaluation. Each site adds its whole noise to its test counts, because a part may lack any other site."""

    def _check_policy(self) -> None:
        self._check_sum()
        policy = self._context.config.policy
        if not policy.sends_noised_counts or self._terms.num_test_examples < policy.min_examples:
            why = (
                f"it has fewer than {policy.min_examples} test records (policy.min_examples); to be scored, give the "
                "site more with data.test"
                if policy.sends_noised_counts
                else "no metrics leave this site"
            )
            raise PolicyRefused(f"site policy: round {self._task.round} asks for an evaluation; {why}")

    async def _evaluate(self) -> Evaluation:
        task, planned = self._task, await asyncio.to_thread(self._release.planned)
        assert task.masked is not None, "the policy check has passed"  # noqa: S101
        part = self._participant(task.masked)
        if await asyncio.to_thread(record.has_summed, self._context.config.state_dir, part.report_name, part.attempt):
            raise PolicyRefused(f"site policy: the adapter of round {task.round} has already been evaluated here")
        exact = np.frombuffer(await self._collect(planned), "<f8")
        right, wrong = exact.reshape(-1, 2).sum(axis=0).tolist()
        log.info("evaluated", round=task.round, right=round(right, 1), wrong=round(wrong, 1))
        paid = await asyncio.to_thread(self._charge, planned) if planned else None
        variance = paid.noise**2 if paid else 0.0
        values = {scores.PART: (*with_noise(exact, variance, secrets.token_bytes(32)).tolist(), variance)}
        num_examples = reported_examples(self._context.config.policy, self._terms.num_test_examples)
        keys = await asyncio.to_thread(part.offer_report, values)
        blob, mark = Blob(task.adapter.digest, 0), paid.mark if paid else ""
        await self._record_egress("evaluation", blob, num_examples, {}, egress.MASKED, training=mark, report=values)
        await self._record_egress("masking", Blob(digest_of(keys), len(keys)), 0, {}, task.masked.step.value)
        return Evaluation(task, num_examples, {}, counts_status=CountsStatus.DIFFERENTIAL_PRIVACY.value, keys=keys)


def _terms_of(digest: str, noise: float = 0.0, planned: LedgerEntry | None = None, attempt: int = 0) -> str:
    """Return what the site stores with its keys: which values go into the sum, with which noise, and at what cost."""
    return json.dumps([digest, noise, planned and planned.content, attempt])
