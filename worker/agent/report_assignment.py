"""Execution of an evaluation whose results leave this site only as part of a secure sum."""

import asyncio
from base64 import b64decode

from raflora.common.lora.codec import digest_of
from raflora.common.reports.counts import CountLimits, CountsStatus, decode_counts
from raflora.common.reports.quantities import CLASS_COUNTS
from raflora.common.reports.vectors import counts_vector, metric_vectors, summary_vectors
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.worker import egress
from raflora.worker.agent.assignment import Assignment
from raflora.worker.agent.guard.counts_release import release_of, sums_to_send
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Blob, Evaluation, MaskedTask
from raflora.worker.agent.privacy.disclosure import reported_evaluation, reported_examples
from raflora.worker.agent.secure_aggregation.report_participant import ReportParticipant


class SummedEvaluation(Assignment):
    """An evaluation task. Its submission holds the number of records and public keys, and three more steps follow."""

    def _check_policy(self) -> None:
        super()._check_policy()
        if self._task.masked is None or self._task.masked.min_organisations < self._terms.min_organisations:
            raise PolicyRefused(
                f"site policy: round {self._task.round} asks for results that are not summed over "
                f"{self._terms.min_organisations} organizations, as this worker was promised when it joined"
            )

    async def _evaluate(self) -> Evaluation:
        terms, policy, request = self._terms, self._context.config.policy, self._task.masked
        assert request is not None, "the policy check has passed"  # noqa: S101
        limits = CountLimits(min_cell_size=policy.min_cell_size)  # the sum hides a small class
        counting = limits if terms.class_counts is CountsStatus.SENT else None
        evaluated = await self._measure(counting)
        metrics = reported_evaluation(policy, evaluated.metrics, evaluated.num_examples)
        num_examples = reported_examples(policy, evaluated.num_examples)
        counts = await asyncio.to_thread(release_of, terms.class_counts, counting, evaluated.counts)
        sums = sums_to_send(evaluated.sums, num_examples, terms.sums, limits)
        summary = summary_vectors(terms.summary) if terms.summary and terms.summary.num_records else {}
        values = {**metric_vectors(metrics, num_examples, terms.scale), **sums, **summary}
        # Counts that min_cell_size has emptied are offered too, or the coordinator would learn of a small class.
        if has_counts := bool(counts.content) or counts.status == CountsStatus.TOO_FEW:
            own = decode_counts(b64decode(evaluated.counts))
            values[CLASS_COUNTS.name] = await asyncio.to_thread(counts_vector, own, num_examples)
        keys = await asyncio.to_thread(self._participant(request).offer_report, values)
        blob, report = Blob(self._task.adapter.digest, 0), {**counts.logged, **sums, **summary, "parts": sorted(values)}
        await self._record_egress("evaluation", blob, num_examples, metrics, egress.MASKED, report=report)
        await self._record_egress("masking", Blob(digest_of(keys), len(keys)), 0, {}, request.step.value)
        status = CountsStatus.SUMMED.value if has_counts else counts.status
        return Evaluation(self._task, num_examples, {}, counts_status=status, keys=keys)

    async def _answer(self, request: MaskedTask) -> bytes:
        if request.step is MaskedStep.MASK:
            return await asyncio.to_thread(self._participant(request).report_vector)
        return await super()._answer(request)

    def _participant(self, request: MaskedTask) -> ReportParticipant:
        config, client = self._context.config, self._context.client
        return ReportParticipant(
            config.state_dir, client.client_id, client.tls_credentials, config.policy, self._task, request
        )
