"""Execution of one task, from downloading the rank slice to submitting the result."""

import asyncio
import math
from collections.abc import Coroutine, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

import structlog

from raflora.common.errors import AdapterMismatch
from raflora.common.lora.codec import check_file, digest_of
from raflora.common.lora.remainder import RemainderLayout
from raflora.common.reports.counts import CountLimits
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.common.secure_aggregation.training_roster import muon_reach, steps_in
from raflora.common.system.durable import write_durably
from raflora.common.system.failpoints import reach
from raflora.worker import egress
from raflora.worker.agent.context import JoinTerms, WorkerContext, record_egress
from raflora.worker.agent.drift_store import DriftStore
from raflora.worker.agent.guard import validation
from raflora.worker.agent.guard.counts_release import counting_for, release_of, sums_to_send
from raflora.worker.agent.guard.policy import check_masked_task, check_size, check_task, steps_of
from raflora.worker.agent.guard.report_offer import limits_of
from raflora.worker.agent.lease import Lease
from raflora.worker.agent.messages import Blob, Evaluation, MaskedTask, Outcome, Progress, Task, TaskKind, Update
from raflora.worker.agent.personalization import history
from raflora.worker.agent.privacy.disclosure import (
    reported_evaluation,
    reported_examples,
    reported_metrics,
    reported_progress,
    reported_speed,
)
from raflora.worker.agent.privacy.ledger import FILE as LEDGER
from raflora.worker.agent.privacy.ledger import is_per_person, spend, trainings_in
from raflora.worker.agent.result_cache import TrainingResult, blob_of, load_result, save_result, work_digest
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.secure_aggregation.vector import KeptTraining, has_trained_cores
from raflora.worker.agent.supervision.process import TaskFailed, UploadTimedOut
from raflora.worker.agent.transport import uploads
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.config import PrivacyPolicy
from raflora.worker.trainer_protocol import (
    REFERENCE_FILE,
    Evaluate,
    Evaluated,
    ProgressMade,
    RemainderFile,
    Train,
    to_line,
)

NOTHING_TO_EVALUATE = "no_test_data"  # failure reason of a site that cannot evaluate; a retry would not help

Result = TypeVar("Result")

_UPLOAD = "upload"  # name of the transfer that sends the update to the coordinator

log = structlog.get_logger()


class Assignment:
    """One task assigned to this worker."""

    def __init__(self, context: WorkerContext, terms: JoinTerms, task: Task) -> None:
        self._context = context
        self._terms = terms
        self._task = task
        self._layout, self._update_layout = terms.layout(task.lora_rank), terms.update_layout(task.lora_rank)
        self._lease = Lease(
            task, context.client, context.retrier, context.clock, heartbeat_seconds=terms.heartbeat_seconds
        )

    async def carry_out(self) -> Outcome:
        """Run the task and submit its result.

        Raises PolicyRefused, LeaseLost, TaskFailed, TrainerDied, or the error that the coordinator returned.
        """
        validation.check_task(self._task)
        self._check_policy()
        if self._task.manifest_digest != self._terms.manifest_digest:
            raise AdapterMismatch(
                f"round {self._task.round}: the task is for manifest {self._task.manifest_digest[:12]}, but this "
                f"worker joined {self._terms.manifest_digest[:12]}"
            )
        if self._task.adapter.size_bytes != self._layout.size_bytes:
            raise AdapterMismatch(
                f"round {self._task.round}: the slice has {self._task.adapter.size_bytes} bytes, but rank "
                f"{self._task.lora_rank} in {self._terms.wire_dtype} is exactly {self._layout.size_bytes}"
            )
        down = self._layout.size_bytes + self._remainder_bytes()
        check_size(self._context.config.policy, self._task, max(down, self._upload_bytes))
        client, retrier = self._context.client, self._context.retrier
        # Heartbeats stop before the submission, because submitting ends the lease and must not look like losing it.
        request, is_evaluation = self._task.masked, self._task.kind is TaskKind.EVALUATE
        if is_evaluation and (request is None or request.step is MaskedStep.WORK or not self._terms.is_summing):
            evaluation = await self._lease.hold(self._evaluate())
            reach("evaluation.submitting")
            outcome = await retrier.run(lambda: client.submit_evaluation(evaluation))
            reach("evaluation.submitted")
            return outcome
        if request is not None and (request.step is not MaskedStep.MASK or is_evaluation):
            content = await self._lease.hold(self._answer(request))
            await self._record_egress("masking", Blob(digest_of(content), len(content)), 0, {}, request.step.value)
            return await retrier.run(lambda: client.answer_step(self._task, request, content))
        update = await self._lease.hold(self._train() if self._task.masked is None else self._mask(self._task.masked))
        reach("update.submitting")
        outcome = await uploads.submit(update, self._update_path, client, retrier)
        reach("update.submitted")
        return outcome

    def _check_policy(self) -> None:
        """Raise PolicyRefused unless the site policy allows the task, or TaskFailed if the site cannot evaluate."""
        cannot_evaluate = bool(self._context.config.trainer.script) and not self._terms.num_test_examples
        if self._task.kind is TaskKind.EVALUATE and cannot_evaluate:
            raise TaskFailed(NOTHING_TO_EVALUATE, "this site's custom training script does not evaluate")
        check_task(
            self._context.config.policy,
            self._task,
            max_rank=self._terms.max_rank,
            num_examples=self._terms.num_examples,
            num_test_examples=self._terms.num_test_examples,
            evaluates_only=self._context.config.evaluator,
            core_rank=self._terms.global_rank if self._terms.trains_core else 0,
        )
        reported = reported_examples(self._context.config.policy, self._terms.num_examples)
        check_masked_task(self._task, self._terms.min_organisations, reported)

    async def _train(self) -> Update:
        done = await self._fetch_and_train()
        policy = self._context.config.policy
        metrics = reported_metrics(policy, done.trained.metrics)
        words = egress.PRIVATE if done.trained.is_private else ""
        return await self._upload(done, self._update_path, done.update, metrics, words)

    async def _fetch_and_train(self) -> TrainingResult:
        """Download the slice and train it. The update is left on disk."""
        task = self._task
        slice_path, remainder = await self._fetch()
        request = Train(
            slice_path=str(slice_path.absolute()),
            update_path=str(self._update_path),
            lora_rank=task.lora_rank,
            scaling=task.scaling,
            wire_dtype=self._terms.wire_dtype.value,
            plan=task.plan,
            remainder=remainder,
            round=task.round,
            trains_core=self._terms.trains_core,
            extra_core_rank=self._terms.extra_core_rank,
        )
        return await self._train_or_reuse(request, self._update_path)

    async def _upload(
        self, done: TrainingResult, path: Path, blob: Blob, metrics: Mapping[str, float], words: str = ""
    ) -> Update:
        """Upload the update file and return the update to submit."""
        task, trained = self._task, done.trained
        num_examples = reported_examples(self._context.config.policy, trained.num_examples)
        self._lease.set_activity(replace(self._lease.progress, activity="uploading"))
        await self._record_egress("update", blob, num_examples, metrics, words, training=done.training)
        await self._send(path, blob)
        log.info(
            "trained",
            round=task.round,
            rank=task.lora_rank,
            seconds=round(trained.seconds, 1),
            sent_kb=round(blob.size_bytes / 1000, 1),
            **{name: round(value, 4) for name, value in metrics.items()},
        )
        return Update(task, blob, num_examples, metrics, reported_speed(self._context.config.policy, trained.seconds))

    async def _send(self, path: Path, blob: Blob) -> None:
        upload = uploads.Upload(path, blob, self._task.lease_token)
        await self._with_timeout(
            uploads.send(upload, self._context.client, self._context.retrier, self._context.transfers), _UPLOAD
        )

    async def _answer(self, request: MaskedTask) -> bytes:
        """Return this site's answer to a secure aggregation step other than the masked upload."""
        part = self._participant(request)
        if request.step is MaskedStep.WORK:
            return await self._offer(part)
        self._lease.set_activity(Progress("summing"))
        return await asyncio.to_thread(part.share if request.step is MaskedStep.SHARE else part.opening)

    async def _offer(self, part: Participant) -> bytes:
        """Train, and return the public keys for the sum that the update goes into."""
        done = await self._fetch_and_train()
        num_examples = reported_examples(self._context.config.policy, done.trained.num_examples)
        trained = not part.has_cores or await asyncio.to_thread(
            has_trained_cores, self._update_path, self._update_layout
        )
        may_say = part.has_cores or self._terms.sums_reports  # any other federation may have older workers
        has_loss = not may_say or "train_loss" in reported_metrics(self._context.config.policy, done.trained.metrics)
        return await asyncio.to_thread(
            part.offer, done.update.digest, num_examples, trained_cores=trained, has_loss=has_loss
        )

    async def _mask(self, request: MaskedTask) -> Update:
        """Mask this round's trained update and upload the masked vector in its place."""
        self._lease.set_activity(Progress("masking"))
        part, path = self._participant(request), self._update_path
        done = await asyncio.to_thread(load_result, self._context.config.state_dir, None, path)
        if done is None or done.update.digest != await asyncio.to_thread(lambda: part.update):
            raise TaskFailed("update_lost", "the update trained for secure aggregation is no longer on disk")
        loss = reported_metrics(self._context.config.policy, done.trained.metrics).get("train_loss")
        slice_path = await self._with_timeout(self._context.slices.fetch(self._task.adapter), "download")
        usual = part.usual_change(done.trained.num_examples)
        trained = KeptTraining(slice_path, path, self._layout, self._task.scaling, loss, usual, self._task.max_change)
        plan = self._task.plan
        reach = muon_reach(plan, steps_in(plan, done.trained.num_examples))
        trained = replace(trained, freezes_head=plan.freezes_head, update_layout=self._update_layout, muon_reach=reach)
        vector = await asyncio.to_thread(part.vector, trained)
        words = egress.MASKED_PRIVATE if done.trained.is_private else egress.MASKED
        return await self._upload(done, vector, await asyncio.to_thread(blob_of, vector), {}, words)

    def _participant(self, request: MaskedTask) -> Participant:
        config, client = self._context.config, self._context.client
        site = config.state_dir, client.client_id, client.tls_credentials, config.policy
        return Participant(*site, self._task, request, has_cores=bool(self._terms.extra_core_rank))

    @property
    def _upload_bytes(self) -> int:
        return self._update_layout.size_bytes

    @property
    def _update_path(self) -> Path:
        return (self._context.config.state_dir / "update.safetensors").absolute()

    async def _train_or_reuse(self, request: Train, update_path: Path) -> TrainingResult:
        """Train, or reuse the unsent result of the same task from before a restart."""
        state_dir, task, stamp = self._context.config.state_dir, self._task, self._terms.data_stamp
        work = work_digest(task, stamp)
        cached = await asyncio.to_thread(load_result, state_dir, work, update_path) if stamp else None
        privacy = self._context.config.policy.privacy
        if cached is not None and (cached.trained.is_private or privacy is None):
            log.info("trained already; sent now", round=task.round)
            return cached
        mark, drift = "", DriftStore(state_dir, self._terms, task)
        corrects_drift = task.plan.corrects_drift and bool(request.extra_core_rank) and privacy is None
        if corrects_drift:
            request = replace(request, drift_path=await asyncio.to_thread(drift.prepare, request))
        async with self._context.trainer.turn("train", self._lease.seconds_left, self._lease.wait_for):
            self._lease.set_activity(Progress("training"))
            shown: dict[str, object] = {"drift_correction": bool(request.drift_path)} if corrects_drift else {}
            shown |= {"why": task.rank_reason} if task.rank_reason else {}
            log.info("training", round=task.round, rank=task.lora_rank, examples=self._terms.num_examples, **shown)
            if privacy is not None:
                request, mark = await self._spend_budget(privacy, request)
            reach("task.training")
            trained = await self._context.trainer.train(request, self._on_progress)
            steps = trained.steps or int(steps_of(task.plan, trained.num_examples))
            await asyncio.to_thread(history.record_task, state_dir, task, steps, trained.seconds)
            reach("task.trained")
        if privacy is not None and not trained.is_private:
            raise TaskFailed("not_private", "this site's trainer does not train under differential privacy")
        counted = {"seconds": trained.seconds, "examples": float(trained.num_examples)}
        self._context.curve_logger.done(task, _finite(trained.metrics), counted)
        self._context.meter.done(task, trained.seconds)
        await asyncio.to_thread(check_file, update_path, self._update_layout, "own update")
        if corrects_drift:
            await asyncio.to_thread(drift.keep, request)
        done = TrainingResult(trained, await asyncio.to_thread(blob_of, update_path), mark)
        await asyncio.to_thread(save_result, state_dir, work, done)
        return done

    async def _spend_budget(self, policy: PrivacyPolicy, request: Train) -> tuple[Train, str]:
        """Spend privacy budget for this task.

        Returns the request with its DP-SGD parameters, and the digest of its privacy ledger entry. Raises PolicyRefused
        or LedgerDamaged.
        """
        context, task, num_examples = self._context, self._task, self._terms.num_examples
        time = datetime.fromtimestamp(context.clock.wall_time(), UTC).isoformat(timespec="seconds")
        file = context.config.state_dir.absolute() / LEDGER
        is_new = not file.exists()
        per_person = is_per_person(await asyncio.to_thread(trainings_in, file.parent), context.config)
        privacy, spent, mark = await asyncio.to_thread(
            spend, file.parent, policy, task, num_examples, time, per_person=per_person
        )
        if is_new:
            log.info("a new privacy ledger", file=str(file))
        log.info(
            "privacy budget",
            round=task.round,
            noise=round(privacy.noise, 3),
            epsilon=round(spent.epsilon, 3),
            of=policy.epsilon,
            delta=float(f"{spent.delta:.2g}"),
        )
        return replace(request, privacy=privacy), mark

    async def _measure(self, counting: CountLimits | None) -> Evaluated:
        """Evaluate the slice, and show the results to this site."""
        task = self._task
        slice_path, remainder = await self._fetch()
        request = Evaluate(
            counting=counting,
            wants_sums=bool(self._terms.sums),
            slice_path=str(slice_path.absolute()),
            lora_rank=task.lora_rank,
            scaling=task.scaling,
            wire_dtype=self._terms.wire_dtype.value,
            plan=task.evaluation,
            remainder=remainder,
            round=task.round,
            trains_core=self._terms.trains_core,
        )
        async with self._context.trainer.turn("evaluate", self._lease.seconds_left, self._lease.wait_for):
            self._lease.set_activity(Progress("evaluating"))
            evaluated = await self._context.trainer.evaluate(request, self._on_progress)
        await asyncio.to_thread(history.record_task, self._context.config.state_dir, task)
        metrics = _finite(evaluated.metrics)
        self._context.curve_logger.done(task, metrics, {"examples": float(evaluated.num_examples)})
        self._context.meter.done(task)
        log.info("evaluated", round=task.round, **{name: round(value, 4) for name, value in metrics.items()})
        return evaluated

    async def _evaluate(self) -> Evaluation:
        task, policy = self._task, self._context.config.policy
        evaluated = await self._measure(
            counting := counting_for(self._terms.class_counts, policy, task.max_count_bytes)
        )
        own = {} if policy.may_send_own_results is False else evaluated.metrics
        metrics = reported_evaluation(policy, own, evaluated.num_examples)
        num_examples = reported_examples(policy, evaluated.num_examples)
        counts = await asyncio.to_thread(release_of, self._terms.class_counts, counting, evaluated.counts)
        blob, words = Blob(task.adapter.digest, len(counts.content)), counts.status and f"class counts: {counts.status}"
        sums = sums_to_send(evaluated.sums, num_examples, self._terms.sums, limits_of(policy))
        await self._record_egress("evaluation", blob, num_examples, metrics, words, report={**counts.logged, **sums})
        return Evaluation(task, num_examples, metrics, counts.content, counts.status, sums)

    def _remainder_bytes(self) -> int:
        """Return the size of the task's remainder. Raises AdapterMismatch if it does not match this federation."""
        if self._task.remainder is None:
            return 0
        rank, global_rank = self._task.lora_rank, self._terms.global_rank
        found, expected = self._task.remainder.size_bytes, 0
        if rank < global_rank:
            expected = RemainderLayout(self._terms.spec, rank, global_rank).with_size(found).size_bytes
        if found != expected:
            raise AdapterMismatch(
                f"round {self._task.round}: the remainder has {found} bytes, but the part above rank {rank} of "
                f"{global_rank} is exactly {expected}"
            )
        return found

    async def _fetch(self) -> tuple[Path, RemainderFile | None]:
        """Download the task's slice and its remainder, if any, and DPO's reference unless it is on disk."""
        context, task, terms = self._context, self._task, self._terms
        if task.reference is not None:
            file = context.config.state_dir.absolute() / REFERENCE_FILE
            cache = SliceCache(file.parent, context.transfers, context.retrier, "reference")
            path, rest = await self._download((cache, task.reference), (cache, task.reference_remainder))
            found = Evaluate(str(path), task.lora_rank, task.scaling, terms.wire_dtype.value, remainder=rest)
            await asyncio.to_thread(write_durably, file, to_line(replace(found, trains_core=terms.trains_core)))
        return await self._download((context.slices, task.adapter), (context.remainders, task.remainder))

    async def _download(
        self, own: tuple[SliceCache, Blob], rest: tuple[SliceCache, Blob | None]
    ) -> tuple[Path, RemainderFile | None]:
        (slices, adapter), (remainders, remainder) = own, rest
        slice_path = await self._with_timeout(slices.fetch(adapter), "download")
        if remainder is None:
            return slice_path, None
        path = await self._with_timeout(remainders.fetch(remainder), "download")
        return slice_path, RemainderFile(str(path.absolute()), self._terms.global_rank)

    async def _with_timeout(self, transfer: Coroutine[Any, Any, Result], what: str) -> Result:
        """Await a transfer. Raises TaskFailed at the time limit, so that a slow peer cannot block the worker."""
        limit_seconds = self._context.config.policy.max_task_seconds
        try:
            async with asyncio.timeout(limit_seconds):
                return await transfer
        except TimeoutError:
            kind = UploadTimedOut if what == _UPLOAD else TaskFailed
            raise kind("time_limit", f"{what} took longer than {limit_seconds:g} s") from None

    async def _record_egress(
        self,
        kind: str,
        blob: Blob,
        num_examples: int,
        metrics: Mapping[str, float],
        words: str = "",
        *,
        training: str = "",
        report: Mapping[str, object] | None = None,
    ) -> None:
        departure = egress.EgressEntry(
            kind=kind,
            round=self._task.round,
            attempt=self._task.attempt,
            digest=blob.digest,
            size_bytes=blob.size_bytes,
            num_tensors=len(self._layout.shapes) if kind == "update" else 0,
            dtype=self._terms.wire_dtype.value,
            lora_rank=self._task.lora_rank,
            num_examples=num_examples,
            metrics=metrics,
            words=words,
            training=training,
            report=report or {},
        )
        await record_egress(self._context, departure)

    def _on_progress(self, report: ProgressMade) -> None:
        policy = self._context.config.policy
        progress = Progress(report.activity, report.step, report.total_steps, report.train_loss)
        reports_loss = self._task.masked is None  # secure aggregation reveals only the mean loss, as part of the sum
        reported = reported_metrics(policy, {"loss": report.train_loss}) if reports_loss else {}
        self._lease.progress = replace(
            reported_progress(policy, self._task, progress), train_loss=reported.get("loss", 0.0)
        )
        self._context.curve_logger.at(self._task, progress)
        self._context.meter.at(self._task, report)


def _finite(metrics: Mapping[str, float]) -> Mapping[str, float]:
    """Return the metrics unchanged. Raises TaskFailed if any of them is NaN or infinite."""
    for name, value in metrics.items():
        if not math.isfinite(value):
            raise TaskFailed("diverged", f"the trainer reports {name} = {value}")
    return metrics
