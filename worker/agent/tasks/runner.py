"""The task runner: the only way for a task's values to leave the site.

Every task takes the same steps in the same order: site policy, computation, privacy ledger, egress log, sending.
Noise is added only after the ledger has its cost, and nothing is sent before the egress log has its entry.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import structlog

from raflora.common.modes import Protection
from raflora.common.reports.sums import ANSWER_SCORES, LEAKAGE
from raflora.common.system.failpoints import reach
from raflora.worker.agent.context import JoinTerms, WorkerContext, record_egress
from raflora.worker.agent.lease import Lease
from raflora.worker.agent.messages import Evaluation, Outcome, Task, TaskKind
from raflora.worker.agent.privacy import ledger
from raflora.worker.agent.supervision.process import UploadTimedOut
from raflora.worker.agent.tasks.answer_scores import AnswerScoring
from raflora.worker.agent.tasks.checks import check_policy, check_transfers
from raflora.worker.agent.tasks.clipped_sum import ClippedSum
from raflora.worker.agent.tasks.context import TaskContext
from raflora.worker.agent.tasks.evaluation import SliceEvaluation
from raflora.worker.agent.tasks.head_statistics import HeadStatistics
from raflora.worker.agent.tasks.kinds import ReportKind, UploadKind
from raflora.worker.agent.tasks.leakage import LeakageTest
from raflora.worker.agent.tasks.senders import (
    NoisedSender,
    PlainSender,
    Release,
    SecureSender,
    StepAnswer,
    UnpaidRelease,
    Upload,
)
from raflora.worker.agent.tasks.training import Training
from raflora.worker.agent.transport import uploads
from raflora.worker.policy_config import PrivacyPolicy
from raflora.worker.trainer_protocol import Privacy

# The kinds of the quantities that have a round of their own (`Quantity.is_requested`).
_REQUESTED_KINDS: Mapping[str, type[ReportKind]] = {LEAKAGE: LeakageTest, ANSWER_SCORES: AnswerScoring}

log = structlog.get_logger()


class TaskRunner:
    """The execution of one task, from the policy check to the submission."""

    def __init__(self, context: WorkerContext, terms: JoinTerms, task: Task) -> None:
        lease = Lease(task, context.client, context.retrier, context.clock, heartbeat_seconds=terms.heartbeat_seconds)
        self._worker = context
        self._site = TaskContext(context, terms, task, lease)

    async def run(self) -> Outcome:
        """Run the task and submit its result.

        Raises PolicyRefused, LeaseLost, TaskFailed, TrainerDied, or the error that the coordinator returned.
        """
        site = self._site
        protection = _protection_of(site.task, site.terms)
        await check_policy(site, protection)
        sender = self._sender(protection)
        kind = sender.kind
        check_transfers(site, site.update_layout.size_bytes if isinstance(kind, ReportKind) else kind.upload_bytes)
        # Heartbeats stop before the submission, because submitting ends the lease and must not look like losing it.
        release = await site.lease.hold(self._release(sender))
        return await self._submit(release.message)

    def _sender(self, protection: Protection) -> PlainSender | SecureSender | NoisedSender:
        match protection:
            case Protection.PLAIN:
                return PlainSender(self._site, self._kind())
            case Protection.SECURE:
                return SecureSender(self._site, self._kind())
            case Protection.PRIVATE:
                return NoisedSender(self._site, ClippedSum(self._site))

    def _kind(self) -> ReportKind | UploadKind:
        task = self._site.task
        match task.kind:
            case TaskKind.TRAIN:
                return Training(self._site, self._pay_for_training)
            case TaskKind.STATISTICS:
                return HeadStatistics(self._site)
            case TaskKind.EVALUATE:
                return _REQUESTED_KINDS.get(task.evaluation.method, SliceEvaluation)(self._site)

    async def _release(self, sender: PlainSender | SecureSender | NoisedSender) -> Release:
        """Compute the values, pay for them, record them in the egress log, and upload their file if they have one."""
        release = await sender.prepare()
        if isinstance(release, UnpaidRelease):
            release = await asyncio.to_thread(self._pay_for_noise, release)
        for entry in release.entries:
            await record_egress(self._worker, entry)
        if isinstance(release.message, Upload):
            await self._upload(release.message)
        return release

    def _pay_for_noise(self, unpaid: UnpaidRelease) -> Release:
        """Record a noised sum in the ledger, then add its noise. Blocking. Raises PolicyRefused or LedgerDamaged."""
        paid = None
        if unpaid.cost is not None:
            paid = unpaid.budget.charge(replace(unpaid.cost, time=self._worker.timestamp()))
        return unpaid.add_noise(paid)

    async def _pay_for_training(self, budget: PrivacyPolicy, checkpoints: Path) -> tuple[Privacy, str]:
        """Record a round of DP-SGD in the ledger (`PayForTraining`). Raises PolicyRefused or LedgerDamaged."""
        site = self._site
        file = site.state_dir / ledger.FILE
        is_new = not file.exists()
        time = self._worker.timestamp()
        known = await asyncio.to_thread(ledger.entries_in, site.state_dir)
        unit = ledger.unit_of_ledger(known, self._worker.config)
        if paid := await asyncio.to_thread(ledger.interrupted_training, site.state_dir, checkpoints):
            log.info("the interrupted round is already in the privacy ledger", round=site.task.round)
            return Privacy(paid.noise, paid.clip, paid.sampling_rate, paid.steps, paid.per_person), paid.mark
        privacy, spent, mark = await asyncio.to_thread(
            ledger.spend, site.state_dir, budget, site.task, site.terms.num_public_examples, time, unit=unit
        )
        if is_new:
            log.info("a new privacy ledger", file=str(file))
        log.info(
            "privacy budget",
            round=site.task.round,
            noise=round(privacy.noise, 3),
            epsilon=round(spent.epsilon, 3),
            of=budget.epsilon,
            delta=float(f"{spent.delta:.2g}"),
        )
        return privacy, mark

    async def _upload(self, upload: Upload) -> None:
        site = self._site
        worker = self._worker
        update = upload.update
        site.lease.set_activity(replace(site.lease.progress, activity="uploading"))
        file = uploads.Upload(upload.path, update.blob, site.task.lease_token)
        sending = uploads.send(file, worker.client, worker.retrier, worker.transfers)
        began_at = worker.clock.now()
        await site.within_time_limit(sending, "upload", UploadTimedOut)
        worker.link.note_upload(update.blob.size_bytes, worker.clock.now() - began_at)
        if upload.description.log_event:
            log.info(
                upload.description.log_event,
                **upload.description.log_fields,
                sent_kb=round(update.blob.size_bytes / 1000, 1),
                **{name: round(value, 4) for name, value in update.metrics.items()},
            )

    async def _submit(self, message: Upload | Evaluation | StepAnswer) -> Outcome:
        client = self._worker.client
        retrier = self._worker.retrier
        if isinstance(message, StepAnswer):
            return await retrier.run(lambda: client.answer_step(self._site.task, message.step, message.content))
        if isinstance(message, Evaluation):
            reach("evaluation.submitting")
            outcome = await retrier.run(lambda: client.submit_evaluation(message))
            reach("evaluation.submitted")
            return outcome
        reach("update.submitting")
        outcome = await uploads.submit(message.update, message.path, client, retrier)
        reach("update.submitted")
        return outcome


def _protection_of(task: Task, terms: JoinTerms) -> Protection:
    """Return the protection of this task's values. The policy check refuses one that is weaker than the terms."""
    if task.kind is TaskKind.EVALUATE:
        return terms.protection if terms.is_summing else Protection.PLAIN
    if terms.protection is Protection.PRIVATE:
        return Protection.PRIVATE
    return Protection.PLAIN if task.masked is None else Protection.SECURE
