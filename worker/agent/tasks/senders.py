"""The three senders, which turn a task kind's values into a release: as they are, masked, or noised and masked.

A sender only prepares. The runner charges the ledger, writes the egress log and contacts the coordinator.
"""

import asyncio
import json
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from raflora.common.lora.codec import digest_of
from raflora.common.modes import TrainedParts
from raflora.common.privacy.noise import noise_part, with_noise
from raflora.common.reports.counts import CountsStatus
from raflora.common.secure_aggregation.quantization import Numbers
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Evaluation, MaskedTask, Progress, TaskKind, Update
from raflora.worker.agent.privacy.ledger import LedgerEntry
from raflora.worker.agent.privacy.spending import NoisedSumBudget
from raflora.worker.agent.result_cache import blob_of
from raflora.worker.agent.secure_aggregation import record
from raflora.worker.agent.secure_aggregation.fixed_parts import with_earlier_totals
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.secure_aggregation.report_participant import ReportParticipant
from raflora.worker.agent.secure_aggregation.shared_noise import warn_of_unconfirmed_sum
from raflora.worker.agent.secure_aggregation.vector import KeptTraining
from raflora.worker.agent.tasks.clipped_sum import ClippedSum
from raflora.worker.agent.tasks.context import TaskContext
from raflora.worker.agent.tasks.kinds import Description, Report, ReportKind, UploadKind
from raflora.worker.site_state import egress

_REPEATED_NOISE = 3.0  # of a site without a budget, for values that were already in a sum with other members


@dataclass(frozen=True)
class Upload:
    """A file to upload, and the update that names it."""

    path: Path
    update: Update
    description: Description


@dataclass(frozen=True)
class StepAnswer:
    """The answer to a step of secure aggregation."""

    step: MaskedTask
    content: bytes


@dataclass(frozen=True)
class Release:
    """A message that is ready to leave the site, and its entries for the egress log."""

    message: Upload | Evaluation | StepAnswer
    entries: tuple[egress.EgressEntry, ...]


@dataclass(frozen=True)
class UnpaidRelease:
    """Exact values that get their noise only once the ledger holds their cost."""

    budget: NoisedSumBudget
    cost: LedgerEntry | None  # None: the site has no budget
    add_noise: Callable[[LedgerEntry | None], Release]  # takes the entry as it is stored; blocking


@dataclass(frozen=True)
class PlainSender:
    """The sender of values that the coordinator may read."""

    site: TaskContext
    kind: ReportKind | UploadKind

    async def prepare(self) -> Release:
        """Compute the values, and return their release."""
        if isinstance(self.kind, UploadKind):
            path, description = await self.kind.compute()
            return await asyncio.to_thread(_upload_release, self.site, path, description)
        report = await self.kind.compute(is_summed=False)
        words = f"class counts: {report.counts_status}" if report.counts_status else ""
        evaluation = Evaluation(
            self.site.task,
            report.num_examples,
            report.metrics,
            report.class_counts,
            report.counts_status,
            report.sums,
            test_version=report.test_version,
        )
        return Release(evaluation, (_report_entry(self.site, report, words),))


@dataclass(frozen=True)
class SecureSender:
    """The sender of values that the coordinator sees only in a sum. Each step of that sum is a task of its own."""

    site: TaskContext
    kind: ReportKind | UploadKind

    async def prepare(self) -> Release:
        """Return the release that answers the task's step."""
        site = self.site
        step = _masked_task(site).step
        if isinstance(self.kind, UploadKind) and step is MaskedStep.WORK:
            return await self._offer(self.kind)
        if isinstance(self.kind, UploadKind) and step is MaskedStep.MASK:
            return await self._mask(self.kind)
        if isinstance(self.kind, ReportKind) and step is MaskedStep.WORK:
            return await asyncio.to_thread(self._offer_report, await self.kind.compute(is_summed=True))
        return await _answer_from_record(site)

    def _offer_report(self, report: Report) -> Release:
        """Offer a report that does not show who has opted out since the earlier sums. Blocking."""
        site = self.site
        if site.worker.config.data.opt_out is not None:
            sums = with_earlier_totals(report.sums, _participant(site, ReportParticipant).summed_fixed_parts())
            if changed := sorted(name for name in sums if tuple(sums[name]) != tuple(report.sums[name])):
                report = replace(report, sums=sums, logged={**report.logged, "with_earlier_totals": changed})
        return _offer_report(site, report)

    async def _offer(self, kind: UploadKind) -> Release:
        summand = await kind.compute_summand()
        keys = await asyncio.to_thread(
            _participant(self.site, Participant).offer,
            summand.identity,
            summand.num_examples,
            trained_cores=summand.trained_cores,
            has_loss=summand.has_loss,
        )
        return _answer_release(self.site, keys)

    async def _mask(self, kind: UploadKind) -> Release:
        self.site.lease.set_activity(Progress("masking"))
        participant = _participant(self.site, Participant)
        values, description = await kind.load_summand(await asyncio.to_thread(lambda: participant.update))
        if isinstance(values, KeptTraining):
            vector = await asyncio.to_thread(participant.vector, values)
        else:
            vector = await asyncio.to_thread(participant.wide_vector, values)
        return await asyncio.to_thread(_upload_release, self.site, vector, description)


@dataclass(frozen=True)
class NoisedSender:
    """The sender of a private federation, which adds noise to a clipped sum before it goes into a secure sum."""

    site: TaskContext
    kind: ClippedSum

    async def prepare(self) -> Release | UnpaidRelease:
        """Return the release that answers the task's step."""
        step = _masked_task(self.site).step
        is_evaluation = self.site.task.kind is TaskKind.EVALUATE
        if step is MaskedStep.WORK:
            return await (self._evaluate() if is_evaluation else self._offer())
        if step is MaskedStep.MASK and not is_evaluation:
            self.site.lease.set_activity(Progress("masking"))
            return await asyncio.to_thread(self._mask)
        return await _answer_from_record(self.site)

    @property
    def _budget(self) -> NoisedSumBudget:
        site = self.site
        return NoisedSumBudget(site.worker.config, site.task, self.kind.request, site.terms.num_public_examples)

    async def _offer(self) -> Release:
        """Compute the sum and announce its noise. This site's part of it depends on the roster, so it is added last."""
        site = self.site
        participant = _participant(site, Participant)
        planned = await asyncio.to_thread(self._budget.planned)
        digest = await self.kind.compute_summand(per_person=planned is not None and planned.per_person)
        noise = 0.0
        if planned:
            noise = planned.noise
        elif await asyncio.to_thread(record.has_summed, site.state_dir, _identity(digest), participant.attempt):
            noise = _REPEATED_NOISE
        identity = _identity(digest, noise, planned, participant.attempt.attempt if noise else 0)
        num_examples = site.num_reported_examples
        return _answer_release(site, await asyncio.to_thread(participant.offer, identity, num_examples, noise=noise))

    def _mask(self) -> UnpaidRelease:
        site = self.site
        budget = site.policy.privacy
        participant = _participant(site, Participant)
        digest, noise, planned, _ = json.loads(participant.update)
        exact = self.kind.load_summand(digest)
        me = participant.roster.member(participant.client_id)
        if (me.noise, me.shares_noise) != (noise, bool(budget and budget.shared_noise)) or (budget and not planned):
            raise PolicyRefused(f"site policy: the roster of round {site.task.round} has another noise for this site")
        participant.check_sharers()  # the ledger must not hold the part of a roster that is refused
        me = replace(me, needs_confirmation=bool(budget and budget.require_consistency_round))  # whatever is relayed
        if me.shares_noise and not participant.roster.is_confirmed:
            warn_of_unconfirmed_sum(me)
        variance = noise_part(participant.roster.members, me)
        cost = None
        if planned:
            own_noise = variance**0.5 if me.shares_noise else 0.0
            cost = replace(LedgerEntry(**planned), own_noise=own_noise, sum_key=me.mask_key.hex())
        return UnpaidRelease(self._budget, cost, partial(self._noised_upload, participant, exact, variance))

    def _noised_upload(
        self, participant: Participant, exact: Numbers, variance: float, paid: LedgerEntry | None
    ) -> Release:
        site = self.site
        vector = participant.wide_vector(with_noise(exact, variance, participant.secret))
        entry = site.egress_entry(
            "update" if site.task.kind is TaskKind.TRAIN else egress.STATISTICS,
            num_examples=site.num_reported_examples,
            words=egress.MASKED_PRIVATE if paid else egress.MASKED,
            training=paid.mark if paid else "",
            report={"query": self.kind.request.query.value, "noise": variance**0.5},
        )
        return _upload_release(site, vector, Description(entry))

    async def _evaluate(self) -> UnpaidRelease:
        site = self.site
        participant = _participant(site, ReportParticipant)
        planned = await asyncio.to_thread(self._budget.planned)
        if await asyncio.to_thread(record.has_summed, site.state_dir, participant.report_name, participant.attempt):
            raise PolicyRefused(f"site policy: the adapter of round {site.task.round} has already been evaluated here")
        exact = await self.kind.compute_test_sums(per_person=planned is not None and planned.per_person)
        return UnpaidRelease(self._budget, planned, partial(self._noised_report, exact))

    def _noised_report(self, exact: Mapping[str, Numbers], paid: LedgerEntry | None) -> Release:
        """Add this site's whole noise, because a part of the secure sum may lack any other site."""
        site = self.site
        # One ledger entry pays for all k sums. Their joint squared sensitivity is k, so each gets k times the variance.
        variance = len(exact) * paid.noise**2 if paid else 0.0
        sums = {
            name: (*with_noise(values, variance, secrets.token_bytes(32)).tolist(), variance)
            for name, values in exact.items()
        }
        num_examples = site.reported_tests(site.terms.num_test_examples)
        report = Report(num_examples, sums, logged=sums, counts_status=CountsStatus.DIFFERENTIAL_PRIVACY.value)
        return _offer_report(site, report, paid.mark if paid else "")


def _upload_release(site: TaskContext, path: Path, description: Description) -> Release:
    """Return the release of a file. Blocking."""
    blob = blob_of(path)
    entry = replace(description.entry, digest=blob.digest, size_bytes=blob.size_bytes)
    update = Update(
        site.task, blob, entry.num_examples, entry.metrics, description.training_seconds, *description.partial_steps
    )
    return Release(Upload(path, update, description), (entry,))


def _report_entry(site: TaskContext, report: Report, words: str, mark: str = "") -> egress.EgressEntry:
    return site.egress_entry(
        "evaluation",
        digest=site.task.adapter.digest,
        size_bytes=len(report.class_counts),
        num_examples=report.num_examples,
        metrics=report.metrics,
        words=words,
        training=mark,
        report={**report.logged, "test_version": report.test_version} if report.test_version else report.logged,
    )


def _offer_report(site: TaskContext, report: Report, mark: str = "") -> Release:
    """Store a report for its secure sum, and return the release of the public keys. Blocking."""
    keys = _participant(site, ReportParticipant).offer_report(report.sums)
    evaluation = Evaluation(
        site.task,
        report.num_examples,
        {},
        counts_status=report.counts_status,
        keys=keys,
        test_version=report.test_version,
    )
    return Release(evaluation, (_report_entry(site, report, egress.MASKED, mark), _masking_entry(site, keys)))


async def _answer_from_record(site: TaskContext) -> Release:
    """Answer a step of secure aggregation for which everything is stored already."""
    step = _masked_task(site).step
    if step is MaskedStep.MASK:
        return _answer_release(site, await asyncio.to_thread(_participant(site, ReportParticipant).report_vector))
    site.lease.set_activity(Progress("summing"))
    participant = _participant(site, Participant)
    answers = {
        MaskedStep.SHARE: participant.share,
        MaskedStep.CONFIRM: participant.confirmation,
        MaskedStep.OPEN: participant.opening,
    }
    return _answer_release(site, await asyncio.to_thread(answers[step]))


def _answer_release(site: TaskContext, content: bytes) -> Release:
    return Release(StepAnswer(_masked_task(site), content), (_masking_entry(site, content),))


def _masking_entry(site: TaskContext, content: bytes) -> egress.EgressEntry:
    words = _masked_task(site).step.value
    return site.egress_entry("masking", digest=digest_of(content), size_bytes=len(content), words=words)


def _masked_task(site: TaskContext) -> MaskedTask:
    assert site.task.masked is not None, "the policy check has passed"  # noqa: S101
    return site.task.masked


def _participant[Member: Participant](site: TaskContext, kind: type[Member]) -> Member:
    client = site.worker.client
    # The members of an evaluation's sum compare only its evaluation plan.
    has_cores = site.terms.trained_parts is TrainedParts.FACTORS_AND_CORE and site.task.kind is not TaskKind.EVALUATE
    return kind(
        state_dir=site.worker.config.state_dir,
        client_id=client.client_id,
        tls_credentials=client.tls_credentials,
        policy=site.policy,
        task=site.task,
        asked=_masked_task(site),
        has_cores=has_cores,
        freezes_token_layers=site.terms.freezes_token_layers,
        token_layers=site.terms.token_layers,
    )


def _identity(digest: str, noise: float = 0.0, planned: LedgerEntry | None = None, attempt: int = 0) -> str:
    """Return what the site stores with its keys: which values go into the sum, with which noise, and at what cost."""
    return json.dumps([digest, noise, planned and planned.content, attempt])
