"""The worker's main loop: handshake, load the model, join, then poll for tasks until the federation finishes.

The agent communicates with the coordinator and with the trainer process. It never imports torch.
"""

import asyncio
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial

import structlog

from raflora.common.auth.certificates import private_key, read_certificate
from raflora.common.errors import (
    AdapterMismatch,
    BadJoinToken,
    BaseModelMismatch,
    CorruptTransfer,
    Evicted,
    IdentityConflict,
    InvalidRequest,
    LeaseSuperseded,
    NotAllowed,
    NotAuthenticated,
    NotFinite,
    OutOfBounds,
    ProtocolTooOld,
    RafloraError,
    Revoked,
    SpecMismatch,
    StaleRound,
    StaleSlice,
    UnknownBlob,
    UnknownClient,
    UnknownTask,
    UpdateConflict,
    UploadTakenOver,
    WrongOffset,
    WrongRank,
    WrongSize,
)
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import WireDtype
from raflora.common.modes import Protection, TrainedParts
from raflora.common.reports.clearance import WITHDRAWN
from raflora.common.reports.counts import CountsStatus
from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.quantities import HEAD_STATISTICS
from raflora.common.reports.vectors import scale_of
from raflora.common.secure_aggregation.roster import MIN_BATCHES, MaskedStep
from raflora.common.system.file_stamp import NO_FILE
from raflora.common.version import is_older, software_version
from raflora.worker.agent import notices
from raflora.worker.agent.context import JoinTerms, WorkerContext, record_egress, record_refusal
from raflora.worker.agent.display import current_display
from raflora.worker.agent.drift_store import DRIFT
from raflora.worker.agent.final_adapter import deliver_final_adapter
from raflora.worker.agent.guard import policy, validation
from raflora.worker.agent.guard.agreed_protection import check_agreed_protection, mark_of
from raflora.worker.agent.guard.report_offer import (
    SENDS_CLEARANCE,
    SENDS_PREPROCESSING,
    SENDS_RETENTION,
    is_summing,
    offered_layer,
    offered_reports,
    preprocessing_to_send,
    sends_clearance,
    sends_retention,
    summary_to_send,
    summary_to_sum,
    will_score,
)
from raflora.worker.agent.lease import LeaseLost, keep_alive
from raflora.worker.agent.messages import (
    HandshakeResult,
    JoinDetails,
    JoinResult,
    Outcome,
    PollResult,
    RankProfile,
    Task,
    printable,
)
from raflora.worker.agent.personalization.gain import result_table
from raflora.worker.agent.personalization.scheduler import PersonalizationScheduler
from raflora.worker.agent.personalization.site_model import may_hold_opt_outs
from raflora.worker.agent.privacy.counts import NoisedCounts, has_noised_counts, noised_counts
from raflora.worker.agent.privacy.disclosure import claim_of, reported_examples, reported_speed
from raflora.worker.agent.privacy.ledger import unit_of
from raflora.worker.agent.privacy.shared_ledger import set_up_ledger
from raflora.worker.agent.privacy.spending import check_budget_is_kept, check_private_site
from raflora.worker.agent.privacy.units import PrivacyUnit
from raflora.worker.agent.profiling.measurement import ResolvedConfig, apply_probe
from raflora.worker.agent.result_cache import compute_data_stamp, keep_checkpoints
from raflora.worker.agent.secure_aggregation.report_participant import check_is_in_no_group
from raflora.worker.agent.site_copy import SiteCopy
from raflora.worker.agent.stored_texts import delete_texts_before_opt_outs, opt_out_stamp
from raflora.worker.agent.supervision.custom_script import ScriptLeft, check_script
from raflora.worker.agent.supervision.process import TaskFailed, UploadTimedOut
from raflora.worker.agent.tasks.checks import NOTHING_TO_EVALUATE
from raflora.worker.agent.tasks.runner import TaskRunner
from raflora.worker.agent.transport.replicas import CHANGES
from raflora.worker.config import WorkerConfig
from raflora.worker.migrate import KEPT_MOMENTUM
from raflora.worker.site_state import egress
from raflora.worker.site_state.egress import CLAIMS_BUDGET, NOISED
from raflora.worker.trainer_protocol import Load, Loaded

_SHORTEST_POLL_SECONDS = 1.0  # minimum poll interval, even if the coordinator answers at once without a task
_WORKER_ERROR = "worker_error"  # an unexpected exception; only its type name is reported
# Failure reasons whose messages may be sent to the coordinator. These messages come from the coordinator itself, or are
# our own and contain only numbers and names that it already knows. Any other message may quote a path or a record, so
# only its reason is sent.
_SHAREABLE_REASONS = frozenset(
    {
        "policy_refused",
        "time_limit",
        "diverged",
        "out_of_memory",
        "trainer_died",
        "wrong_method",
        "uneven_batch",
        NOTHING_TO_EVALUATE,
        "not_private",
        _WORKER_ERROR,
        ScriptLeft.reason,
        *(kind.reason for kind in (AdapterMismatch, NotFinite, OutOfBounds, WrongSize, WrongRank)),
        *(kind.reason for kind in (UnknownTask, UnknownBlob, StaleRound, StaleSlice, UpdateConflict)),
        *(kind.reason for kind in (CorruptTransfer, WrongOffset, UploadTakenOver)),
    }
)

# Failure reasons that are recorded in the refusal log: the worker rejected a request or data from the coordinator.
_REFUSED = frozenset(
    {
        "policy_refused",
        "wrong_method",
        "uneven_batch",
        "not_private",
        *(kind.reason for kind in (InvalidRequest, AdapterMismatch, NotFinite, OutOfBounds, WrongSize, WrongRank)),
        *(kind.reason for kind in (ProtocolTooOld, CorruptTransfer)),
    }
)

# Errors that a retry cannot fix. The worker reports them and exits.
FATAL_ERRORS: tuple[type[RafloraError], ...] = (
    *(Evicted, IdentityConflict, BaseModelMismatch, SpecMismatch, ProtocolTooOld),
    *(NotAuthenticated, NotAllowed, Revoked, BadJoinToken),
)
_WORKER_LEVEL_ERRORS: tuple[type[RafloraError], ...] = (*FATAL_ERRORS, UnknownClient)

log = structlog.get_logger()


class _OptOutsChanged(Exception):
    """The loaded data may hold a person who has opted out since."""


class Agent:
    """The main loop of one worker in one federation."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._federation = ""
        self._last_status = ""
        self._rank_warning = ""
        self._data_stamp = ""
        self._opt_outs = NO_FILE  # the stamp of `data.opt_out` before the data was loaded
        self._shared_refusal: RafloraError | None = None  # a refusal whose full message goes to the operator
        self._personalization = PersonalizationScheduler(context)

    async def run(self) -> None:
        """Run until the federation finishes.

        Raises PolicyRefused or TaskFailed if this site cannot take part, after notifying the coordinator. Also raises
        the errors in FATAL_ERRORS.
        """
        try:
            await self._participate()
        except FATAL_ERRORS:  # these come from the coordinator, so there is nothing to report to it
            raise
        except Exception as error:
            await self._report_exit(error)
            raise
        finally:
            await self._personalization.rest()

    async def _participate(self) -> None:
        rejoins = 0
        heartbeat_seconds = None
        while True:
            handshake = await self._context.retrier.run(self._context.client.handshake)
            async with keep_alive(self._context.client, self._context.clock, heartbeat_seconds):
                settled, loaded = await self._load(handshake)
            terms = await self._join(handshake, settled, loaded)
            await self._personalization.joined(terms, loaded, self._opt_outs)
            await self._report_opt_outs(terms)
            try:
                await self._serve(terms, loaded)
                return
            except _OptOutsChanged:
                log.info("the list of opt-outs has changed; loading the data again")
                await self._context.trainer.stop()
                heartbeat_seconds = terms.heartbeat_seconds
            except UnknownClient as error:
                # The coordinator lost its state, or an operator reset it.
                rejoins += 1
                heartbeat_seconds = None
                log.warning("joining again", why=str(error))
                await self._context.retrier.pause(rejoins)

    async def leave(self) -> None:
        """Notify the coordinator that this worker is leaving, if the coordinator is reachable."""
        if self._federation:  # the calling task's log context does not have the federation name
            structlog.contextvars.bind_contextvars(federation=self._federation)
        try:
            await notices.send_leave(self._context)
            log.info("left the federation")
        except RafloraError as error:
            log.info("left without a goodbye", why=str(error))

    async def _load(self, handshake: HandshakeResult) -> tuple[ResolvedConfig, Loaded]:
        """Load the federation's model. Return the settings with the rank resolved, and what the trainer loaded."""
        model = handshake.model
        await self._refuse_unless(lambda: validation.check_handshake(handshake))
        await self._refuse_unless(lambda: policy.check_handshake(self._context.config.policy, handshake))
        await self._refuse_unless(lambda: check_agreed_protection(self._context.config, handshake), is_shared=True)
        check_script(self._context.config, model.task)
        settled = apply_probe(self._context.config, handshake)
        config = settled.config
        self._federation = handshake.federation
        structlog.contextvars.bind_contextvars(federation=self._federation)
        order = handshake.order_for(config.rank_in(model.global_rank))
        log.info("loading", base_model=model.base_model, task=model.task, coordinator=handshake.software_version)
        if is_older(handshake.software_version, than=software_version()):
            log.warning("the coordinator is older than this worker: upgrade it first", worker=software_version())
        await asyncio.to_thread(set_up_ledger, config)
        await self._refuse_unless(lambda: check_budget_is_kept(config, handshake.epsilon))
        self._opt_outs = opt_out_stamp(config.data)
        before = await asyncio.to_thread(compute_data_stamp, config, model.task)
        # The name is for the trainer's log. A core matrix's rank may exceed max_rank, which valid settings cannot say.
        rank = min(config.rank, config.policy.max_rank)
        named = config.model_copy(update={"name": self._context.client.client_id, "rank": rank})
        load = Load(
            named.model_dump_json(),
            order,
            handshake.federation,
            batch_size=handshake.batch_size,
            lists_token_layers=handshake.protection is Protection.SECURE,
            uses_replay=handshake.uses_replay,
            initial_adapter=handshake.initial_adapter_digest,
        )
        loaded = await self._load_in_trainer(load)
        # Data that changed while it was being read gets no stamp, so no cached result can match it.
        self._data_stamp = before if before == await asyncio.to_thread(compute_data_stamp, config, model.task) else ""
        if loaded.opt_outs:
            log.info(loaded.opt_outs)
            await record_egress(self._context, egress.EgressEntry(egress.OPT_OUT, words=loaded.opt_outs))
        digest = loaded.base_model_digest
        examples = loaded.num_examples
        await self._refuse_unless(lambda: policy.check_base_model(config.policy, digest, "model.path"))
        what = "test" if config.evaluator else "training"
        await self._refuse_unless(lambda: policy.check_examples(config.policy, examples, what))
        if handshake.protection is Protection.PRIVATE and not config.evaluator:
            await self._refuse_unless(lambda: check_private_site(config), is_shared=True)
        return settled.on(loaded), loaded

    async def _load_in_trainer(self, order: Load) -> Loaded:
        """Send the load request to the trainer. Raises TaskFailed, after recording it if it is a refusal."""
        try:
            return await self._context.trainer.load(order)
        except TaskFailed as error:
            if error.word in _REFUSED:
                await record_refusal(self._context, egress.Refusal(error.word, printable(str(error))))
            raise

    async def _join(self, handshake: HandshakeResult, settled: ResolvedConfig, loaded: Loaded) -> JoinTerms:
        config = settled.config
        spec = loaded.spec
        await self._check_can_join(handshake, config, spec)
        is_private = handshake.protection is Protection.PRIVATE
        offer = await asyncio.to_thread(offered_reports, config, handshake)
        layer = offered_layer(config, handshake, spec, offer)
        max_rank = min(config.rank_in(handshake.model.global_rank), spec.largest_rank)
        counts = await self._count(handshake, config, loaded)
        told = replace(loaded, num_examples=counts.train, num_test_examples=counts.test) if counts else loaded
        profile = _profile_of(settled, told, max_rank, sends_statistics=bool(layer), of_sums=is_private)
        profile = replace(profile, min_round_examples=policy.min_round_examples(config, handshake))
        profile = replace(profile, batched_examples=loaded.batched_examples if config.policy.privacy is None else 0)
        profile = replace(profile, scores_answers=will_score(offer, config.policy, loaded, is_private=is_private))
        data = summary_to_send(offer, config.policy, loaded.summary)
        sums = is_summing(config, handshake)
        summed = summary_to_sum(offer, config.policy, loaded.summary, handshake) if sums else None
        if summed:
            data = DataSummary(test_digest=summed.test_digest, status=CountsStatus.SUMMED.value)
        data = DataSummary(status=CountsStatus.DIFFERENTIAL_PRIVACY.value) if is_private and data is None else data
        used = await asyncio.to_thread(preprocessing_to_send, config, handshake, loaded.preprocessing, loaded.prompting)
        details = JoinDetails(handshake.protocol, profile, loaded.base_model_digest, spec, loaded.reading, data, used)
        has_retention = await asyncio.to_thread(sends_retention, config, handshake)
        marks = HEAD_STATISTICS.mark * (layer is not None) + offer.marks + SENDS_RETENTION * has_retention
        marks += SENDS_CLEARANCE * (clears := await asyncio.to_thread(sends_clearance, config)) + mark_of(handshake)
        joined = await notices.send_join(self._context, details, _join_entry(details, marks, counts))
        await self._refuse_unless(lambda: validation.check_join_result(joined))
        await self._refuse_unless(lambda: policy.check_manifest(config.policy, joined.manifest_digest))
        terms = JoinTerms(
            spec=spec,
            manifest_digest=joined.manifest_digest,
            wire_dtype=WireDtype(joined.wire_dtype),
            max_rank=profile.max_rank,
            num_examples=loaded.num_examples,
            num_test_examples=loaded.num_test_examples,
            heartbeat_seconds=joined.heartbeat_seconds,
            global_rank=handshake.model.global_rank,
            data_stamp=self._data_stamp,
            min_organisations=handshake.min_organisations,
            trains_core=handshake.trains_core,
            extra_core_rank=handshake.extra_core_rank,
            statistics_layer=layer,
            class_counts=offer.counts,
            offered={one.name: one.name in offer.sent for one in offer.statuses},
            is_summing=sums,
            summary=summed,
            scale=scale_of(handshake.model.task, handshake.model.labels) if sums else None,
            has_noised_sums=is_private,
            noised_counts=(counts.train, counts.test) if counts else None,
            sends_retention=has_retention,
            sends_clearance=clears,
            initial_findings=joined.initial_findings,
            is_warm=bool(handshake.initial_adapter_digest),
            freezes_token_layers=policy.freezes_token_layers(config.policy, handshake),
            token_layers=None if loaded.token_layers is None else frozenset(loaded.token_layers),
        )
        self._log_join(handshake, joined, terms, loaded)
        return terms

    async def _check_can_join(self, handshake: HandshakeResult, config: WorkerConfig, spec: AdapterSpec) -> None:
        certificates = self._context.client.tls_credentials
        if handshake.protection.is_masked and certificates is not None and certificates.key is not None:
            private_key(certificates.key)  # secure aggregation signs with this key; fail now rather than after training
        if handshake.trained_parts is TrainedParts.CORE:
            await self._refuse_unless(lambda: policy.check_core(config.policy, spec, handshake.model.global_rank))
        if handshake.sums_reports and not is_summing(config, handshake):
            await self._refuse_unless(lambda: check_is_in_no_group(config.state_dir))

    async def _count(self, handshake: HandshakeResult, config: WorkerConfig, loaded: Loaded) -> NoisedCounts | None:
        """Return the site's noised counts, if it has any. Raises PolicyRefused if it is too small for a secure sum."""
        counts = await asyncio.to_thread(noised_counts, config, loaded, self._context.timestamp())
        if handshake.protection is not Protection.SECURE or config.evaluator:
            return counts
        if counts is not None:  # DP-SGD hides the records of any site, so the count's noise must not exclude one
            return replace(counts, train=max(counts.train, MIN_BATCHES * handshake.batch_size))
        reported = reported_examples(config.policy, loaded.num_examples)  # the refusal message reveals this count
        await self._refuse_unless(lambda: policy.check_batches(reported, handshake.batch_size), is_shared=True)
        return None

    def _log_join(self, handshake: HandshakeResult, joined: JoinResult, terms: JoinTerms, loaded: Loaded) -> None:
        certificates = self._context.client.tls_credentials
        size_bytes = terms.layout(joined.lora_rank).size_bytes
        more = {"computes_with": f"all {terms.global_rank} ranks"} if handshake.gives_whole_adapter else {}
        if handshake.protection.is_masked and certificates is not None and certificates.certificate is not None:
            more["own_key"] = read_certificate(certificates.certificate).key_digest  # for the other sites' policies
        log.info(
            "joined",
            rank=joined.lora_rank,
            why=joined.rank_reason,
            examples=loaded.num_examples,
            adapter_kb=round(size_bytes / 1000, 1),
            device=loaded.device,
            **more,
        )
        for warning in joined.warnings:
            log.warning("the coordinator warns", why=warning)
        self._log_status(joined.status_sentence)

    async def _report_opt_outs(self, terms: JoinTerms) -> None:
        """Tell the operator at once if the adapter may hold a person who has opted out. That holds for every round."""
        config = self._context.config
        if terms.sends_clearance and await asyncio.to_thread(may_hold_opt_outs, config.state_dir, config.data):
            try:
                await notices.send_clearance(self._context, 0, WITHDRAWN)
            except RafloraError as error:
                log.warning("the operator was not told of an opt-out; start the worker again", why=str(error))

    async def _serve(self, terms: JoinTerms, loaded: Loaded) -> None:
        """Run tasks one at a time. Raises UnknownClient when the coordinator no longer knows this client."""
        retrier = self._context.retrier
        clock = self._context.clock
        poll = partial(self._context.client.poll_task, wants_result=True, takes_unbuilt_slice=True)
        failures = 0
        while True:
            polled_at = clock.now()
            try:
                polled = await self._personalization.meanwhile(self._context.trainer.while_there(retrier.run(poll)))
            except ScriptLeft as error:
                log.info(str(error), for_good=error.for_good)
                await (self.leave() if error.for_good else self._report_exit(error))
                return
            has_begun = any(task.masked and task.masked.step is not MaskedStep.WORK for task in polled.tasks)
            if polled.tasks and not has_begun and opt_out_stamp(self._context.config.data) != self._opt_outs:
                raise _OptOutsChanged  # the next poll brings any task again
            for task in polled.tasks:
                # A revoked task counts as a failure, so that assigning and revoking at once cannot cause a busy loop.
                failures = 0 if await self._run_task(task, terms) else failures + 1
            if polled.is_finished:
                await self._conclude(polled, terms, loaded)
                return
            if failures:
                await retrier.pause(failures)
            elif not polled.tasks:
                self._log_status(polled.status_sentence)
                await clock.sleep(max(0.0, _SHORTEST_POLL_SECONDS - (clock.now() - polled_at)))

    async def _conclude(self, polled: PollResult, terms: JoinTerms, loaded: Loaded) -> None:
        config = self._context.config
        log.info("the federation is over", why=polled.status_sentence)
        for folder in (DRIFT, CHANGES, KEPT_MOMENTUM):  # only a next round would read them
            await asyncio.to_thread(shutil.rmtree, config.state_dir / folder, ignore_errors=True)
        await asyncio.to_thread(keep_checkpoints, config.state_dir, "")
        copy = SiteCopy(self._context, terms, loaded)
        await copy.keep(polled, self._opt_outs, will_personalize=self._personalization.is_wanted)
        await self._personalization.conclude(polled.result)
        if config.trainer.script:
            await deliver_final_adapter(self._context, terms, polled.result)
        await asyncio.to_thread(delete_texts_before_opt_outs, config.state_dir, config.data)
        gain = self._personalization.final_gain
        copy.log_usage(gain)
        if display := current_display():
            ending = f"The federation is over ({polled.status_sentence})."
            display.conclude(result_table(gain) if gain else (), copy.closing_sentences(gain) or (ending,))

    async def _run_task(self, task: Task, terms: JoinTerms) -> bool:
        """Run a task and return whether it completed, as opposed to being revoked or reported as failed."""
        if display := current_display():
            display.begin_task(task)
        if task.rank_warning not in ("", self._rank_warning):
            self._rank_warning = task.rank_warning
            log.warning("this site holds the federation's rank down", rank=task.lora_rank, why=task.rank_warning)
        try:
            outcome = await TaskRunner(self._context, terms, task).run()
        except (LeaseLost, LeaseSuperseded) as error:
            log.info("dropped", why=str(error))
            _warn_if_missed(task)
            return False
        except _WORKER_LEVEL_ERRORS:
            raise
        except TaskFailed as error:
            await self._report_failure(task, error.word, str(error), is_upload=isinstance(error, UploadTimedOut))
            return error.word == NOTHING_TO_EVALUATE
        except RafloraError as error:
            await self._report_failure(task, error.reason, str(error))
            return False
        except Exception as error:
            # A bug or a full disk must fail only the task, not the worker.
            log.exception("unexpected", round=task.round)
            await self._report_failure(task, _WORKER_ERROR, type(error).__name__)
            return False
        else:
            log.info("submitted", round=task.round, task=task.kind.value, outcome=outcome.value)
            if outcome in (Outcome.STALE, Outcome.ROUND_CLOSED):
                _warn_if_missed(task)
        return True

    async def _report_failure(self, task: Task, reason: str, message: str, *, is_upload: bool = False) -> None:
        log.warning("task failed", round=task.round, reason=reason, message=message)
        message = printable(message)
        if reason in _REFUSED:
            await record_refusal(self._context, egress.Refusal(reason, message, task.round, task.attempt))
        reported = _message_or_placeholder(message if reason in _SHAREABLE_REASONS else "")
        try:
            await notices.send_failure(self._context, task, reason, reported, is_upload=is_upload)
        except _WORKER_LEVEL_ERRORS:
            raise
        except RafloraError as error:
            log.info("the coordinator wants that task no more", why=str(error))

    async def _refuse_unless(self, check: Callable[[], None], *, is_shared: bool = False) -> None:
        """Run a check. If it fails, record the refusal and re-raise the error.

        With `is_shared`, the message is also sent to the operator, who can fix the cause. Otherwise the details of the
        site policy stay private.
        """
        try:
            check()
        except RafloraError as error:
            await record_refusal(self._context, egress.Refusal(error.reason, printable(str(error))))
            if is_shared:
                self._shared_refusal = error
            raise

    async def _report_exit(self, error: Exception) -> None:
        """Report why this worker is exiting, as far as that may be disclosed. The worker may never have joined."""
        reason = _WORKER_ERROR
        message = type(error).__name__
        if isinstance(error, RafloraError):
            reason = error.word if isinstance(error, TaskFailed) else error.reason
            message = str(error)
        may_share = error is self._shared_refusal or reason in _SHAREABLE_REASONS - {"policy_refused"}
        report = f"{reason}: {_message_or_placeholder(message if may_share else '')}"
        with suppress(RafloraError, OSError):  # a failure to report must not hide the original error
            await notices.send_leave(self._context, report)

    def _log_status(self, status: str) -> None:
        """Log why the worker is waiting, unless the status is unchanged."""
        if status and status != self._last_status:
            log.info("waiting", why=status)
        self._last_status = status


def _warn_if_missed(task: Task) -> None:
    """Warn of a result that was not used. The last steps of a secure sum need only the fastest sites."""
    if task.masked is None or not task.masked.step.is_unmasking:
        log.warning(
            "this site's result was not used",
            round=task.round,
            task=task.kind.value,
            why="the round ended or started again without it; if this site is too slow, the operator can raise "
            "rounds.max_wait_seconds",
        )


def _message_or_placeholder(message: str) -> str:
    return printable(message) or "see the worker's log for details"


def _profile_of(
    settled: ResolvedConfig, loaded: Loaded, max_rank: int, *, sends_statistics: bool, of_sums: bool = False
) -> RankProfile:
    config = settled.config
    claim = (
        None
        if config.evaluator
        else claim_of(config.policy, loaded.num_examples, of_sums=of_sums, is_noised=has_noised_counts(config))
    )
    unit = unit_of(config)
    return RankProfile(
        max_rank=max_rank,
        device=loaded.device,
        memory_bytes=loaded.memory_bytes,
        num_examples=reported_examples(config.policy, loaded.num_examples),
        examples_per_second=reported_speed(config.policy, settled.examples_per_second),
        measured=settled.measured,
        evaluates_only=config.evaluator,
        num_eval_examples=reported_examples(config.policy, loaded.num_test_examples),
        privacy=claim and replace(claim, unit=unit.kind, group_by=unit.group_by),
        sends_statistics=sends_statistics,
    )


def _join_entry(details: JoinDetails, offers: str, counts: NoisedCounts | None) -> egress.EgressEntry:
    profile = details.profile
    spec = details.spec
    more = f"; evaluates on {profile.num_eval_examples} examples" if profile.num_eval_examples else ""
    more += "; evaluates only" if profile.evaluates_only else ""
    more += f"; takes short rounds, min_examples {profile.min_round_examples}" * bool(profile.min_round_examples)
    more += f"; has the batches of {profile.batched_examples} examples" * bool(profile.batched_examples)
    more += offers
    if details.preprocessing is not None:
        settings = (f"{name} {value!r}" for name, value in vars(details.preprocessing).items() if value)
        more += f"{SENDS_PREPROCESSING} {', '.join(settings)}"
    more += "".join(f"; {what} {digest}" for what, digest in details.reading.items())
    if (claim := profile.privacy) is not None:
        more += f"{CLAIMS_BUDGET} of epsilon {claim.epsilon:g}"
        more += f" per {PrivacyUnit(claim.unit, claim.group_by)}" if claim.unit else ""
    more += NOISED if counts else ""
    if (measured := profile.measured) is not None:
        more += (
            f"; measured {measured.base_bytes} bytes plus {measured.bytes_per_rank} per rank at micro-batch "
            f"{measured.micro_batch} ({measured.quantization}), {profile.examples_per_second:.3g} examples/s"
        )
    return egress.EgressEntry(
        kind="join",
        digest=details.base_model_digest,
        num_tensors=len(spec.modules) + len(spec.tensors),
        lora_rank=profile.max_rank,
        num_examples=profile.num_examples,
        words=f"device {profile.device}, {profile.memory_bytes} bytes of memory{more}",
        training=counts.mark if counts else "",
        report={} if details.data is None else asdict(details.data),
    )
