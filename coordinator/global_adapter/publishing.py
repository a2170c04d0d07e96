"""The work that follows a closed round: aggregate, publish, collect garbage and export."""

import asyncio
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial

import structlog

from raflora.common.errors import NotFinite, RafloraError, StaleRound, StorageFailed, TooBusy
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.head_statistics import output_layer_of
from raflora.common.reports.calibration import fitted_temperature
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.reports.protection import PrivacyRecord, ProtectionSummary
from raflora.common.reports.quantities import CALIBRATION
from raflora.common.system.durable import shortage_of
from raflora.common.system.failpoints import reach
from raflora.coordinator.federation.requests import AbortRound, Outcome, Publish, PublishSums
from raflora.coordinator.federation.rounds import SecureSum
from raflora.coordinator.federation.schedule import Change
from raflora.coordinator.federation.state import Membership, State
from raflora.coordinator.federation.step import Aggregate, SumReports, SumStatistics, pending
from raflora.coordinator.global_adapter.head_exchange import compute_head
from raflora.coordinator.global_adapter.merging import AdapterDiverged, MergedRound, change_rule, make_pool, merge
from raflora.coordinator.global_adapter.slices import published_form, read_global_adapter
from raflora.coordinator.initialization import CoordinatorContext
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.membership.preprocessing_check import trained_preprocessing
from raflora.coordinator.secure_aggregation.report_sum import sum_reports
from raflora.coordinator.watching.participation import record_with_passes

_MAX_WAIT_SECONDS = 60.0  # an upper bound; any state change ends the wait

type _Version = tuple[int, int, float | None, tuple[object, ...]]

log = structlog.get_logger()


@dataclass(frozen=True)
class PublishedAdapter:
    """The effective global adapter of a round, as passed to export callbacks."""

    adapter: Adapter
    manifest: Manifest
    round: int
    num_rounds: int  # the current setting; the manifest holds the initial one
    preprocessing: Preprocessing | None = None  # that of the most training examples; None if no site reported one
    preprocessing_differs: tuple[str, ...] = ()  # the settings in which the sites differ
    changes: tuple[Change, ...] = ()
    protection: ProtectionSummary | None = None
    temperature: float | None = None  # for the export to apply; `adapter` does not include it
    privacy: PrivacyRecord | None = None
    is_result: bool = True  # the status scores it: it is the best one, or no trained round is
    is_latest: bool = True
    digest: str = ""  # as the status shows it


def temperature_of(manifest: Manifest, state: State, number: int) -> float | None:
    """Return the temperature that calibrates a round's adapter, or None if the sites' sums give none."""
    record = state.record_of(number)
    temperature = fitted_temperature(record.sums.get(CALIBRATION.name, ())) if record else None
    return temperature if temperature and output_layer_of(manifest.spec, len(manifest.model.labels)) else None


def protection_of(manifest: Manifest, state: State, number: int | None = None) -> ProtectionSummary:
    """Return the protection of a round's adapter, by default the global one, with each site's weakest claim in it."""
    sites = state.adapter_claims if number is None else state.claims_in(number)
    claims = [claim for claim in sites.values() if claim is not None]
    return ProtectionSummary(
        secure_aggregation=manifest.protection.is_masked,
        min_organisations=manifest.aggregation.min_organisations if manifest.protection.is_masked else 0,
        num_sites=len(sites),
        num_private_sites=len(claims),
        max_epsilon=max((claim.epsilon for claim in claims), default=None),
        max_delta=max((claim.delta for claim in claims), default=None),
    )


class Publisher:
    """The executor of the state machine's commands. Aggregates one round at a time, in threads or a process pool."""

    def __init__(
        self,
        context: CoordinatorContext,
        on_published: Callable[[PublishedAdapter], None] | None,
        on_best: Callable[[PublishedAdapter], None] | None = None,
    ) -> None:
        self._context = context
        self._on_published = on_published
        self._on_best = on_best
        self._pool = make_pool(context.config.aggregation.processes)
        self._merging = self._removals = 0
        self._exporting = asyncio.Lock()  # allows only one writer of the export folder
        self._exported: _Version = (0, 0, None, ())  # `_newest` at this process's last export

    def close(self) -> None:
        """Shut down the aggregation pool."""
        self._pool.shutdown(wait=False, cancel_futures=True)

    async def carry_out(self, command: Aggregate) -> None:
        """Aggregate and publish a round, or abort it with a reason. Any other error is fatal."""
        with ExitStack() as until_exported:
            await self._aggregate(command, until_exported)
            reach("round.sweeping")
            await self.sweep_if_possible()
        reach("round.swept")

    async def _aggregate(self, command: Aggregate, until_exported: ExitStack) -> None:
        self._merging += 1
        reach("round.merging")
        wait = self._context.retry_while_storage_is_blocked
        try:
            if isinstance(command, SumStatistics):
                what = "head statistics are collected but the head is not yet published"
                await wait(what, lambda: self._publish_head(command))
            elif isinstance(command, SumReports):
                await wait("an evaluation is not yet summed", lambda: self._publish_sums(command))
            else:
                await self._publish_round(command, until_exported)
        finally:
            self._merging -= 1

    async def sweep(self) -> None:
        """Reconcile the disk with the journal, at startup and after every round, finishing what a crash interrupted.

        Deletes unreferenced blobs and obsolete uploads, and exports the latest adapter unless this process has already
        done so.
        """
        context = self._context
        if context.manifest is None:
            return
        await context.slices.settle()  # a slice that is being written has no digest yet to protect it
        # Skip the cleanup during an aggregation: its output is unprotected too, and it cleans up when it finishes.
        if not self._merging:
            aside = context.sweep()
            await context.on_disk(context.blobs.remove, aside)
        clients = context.engine.state.clients.values()
        gone = [c.client_id for c in clients if c.membership not in (Membership.ACTIVE, Membership.LOST)]
        await context.on_disk(context.uploads.sweep, context.expected_uploaders(), gone, context.expects_upload)
        context.deliveries.sweep(context.expects_upload)
        await context.on_disk(context.disk.measure)
        if self._on_published is not None:
            await self._export_newest(self._on_published)

    async def watch_attempts(self) -> None:
        """Sweep after every rollback and retried round, whose uploads may fill the disk. Runs until stopped.

        Also exports the latest adapter again once its evaluation has given it a temperature, or a test a result.
        """
        engine = self._context.engine
        version = -1
        swept = 1
        changes = len(engine.state.changes)
        while not engine.changes.is_over:
            version = await engine.changes.wait(version, _MAX_WAIT_SECONDS)
            attempt = engine.state.attempt
            has_changed = len(engine.state.changes) > changes
            changes = len(engine.state.changes)
            if (attempt > 1 and attempt != swept) or has_changed or self._context.blobs.is_behind:
                await self.sweep_if_possible()
            elif self._on_published is not None and any(self._newest[2:]) and self._newest != self._exported:
                await self._export_newest(self._on_published)
            swept = attempt

    async def sweep_if_possible(self) -> None:
        """Run `sweep`. If the disk is full, leave the remaining work to the next sweep."""
        try:
            await self.sweep()
        except TooBusy as error:  # the next sweep does what this one could not
            log.warning("not everything could be swept", why=str(error))

    async def after_removal(self) -> None:
        """Sweep, and export again with a privacy record that shows the withdrawal."""
        self._removals += 1
        await self.sweep_if_possible()

    async def watch_best(self) -> None:
        """Export the best adapter once at startup and whenever it changes. Runs until stopped."""
        if self._on_best is None:
            return
        engine = self._context.engine
        version = -1
        exported: tuple[str, tuple[object, ...]] = ("", ())
        while not engine.changes.is_over:
            version = await engine.changes.wait(version, _MAX_WAIT_SECONDS)
            best = engine.state.best
            if best is None or (best.adapter_digest, self._records) == exported or self._context.manifest is None:
                continue
            exported = best.adapter_digest, self._records
            with self._context.pinned(best.adapter_digest):  # the best adapter may change during the export
                async with self._exporting:
                    await self._export(self._on_best, best.round, best.adapter_digest)

    async def _publish_round(self, command: Aggregate, until_exported: ExitStack) -> None:
        wait = self._context.retry_while_storage_is_blocked
        what = f"round {command.number} is closed but not yet published"
        merged = await wait(what, lambda: self._merge(command))
        if merged is not None:
            at_sites = self._context.transfer_times.slowest(self._context.engine.state.open, command.inputs)
            merged = replace(merged, phases={**at_sites, **merged.phases})
            until_exported.enter_context(self._context.slices.holding(merged.adapter_digest, merged.adapter))
            await wait(what, lambda: self._publish(command, merged))
            if merged.replica is None:
                await self._make_slices(merged.adapter_digest)

    async def _publish_head(self, command: SumStatistics) -> None:
        """Compute and publish the head, or end the exchange with a reason."""
        context = self._context
        engine = self._context.engine
        if command not in pending(engine.state):  # aborted while waiting for storage
            return
        try:
            head = await context.on_disk(compute_head, command, context.known_manifest, context.blobs)
        except (RafloraError, OSError, MemoryError) as error:
            _raise_if_of_storage(error)
            if command in pending(engine.state):
                with suppress(StaleRound):  # an operator has just aborted it
                    await engine.submit(AbortRound(command.number, str(error) or type(error).__name__))
            return
        await engine.submit(head)

    async def _publish_sums(self, command: SumReports) -> None:
        """Close the evaluation with its secure sum, or with the reason why that is unusable."""
        try:
            request = await self._context.on_disk(sum_reports, command, self._context)
        except (RafloraError, OSError, MemoryError) as error:
            _raise_if_of_storage(error)
            request = PublishSums(command.number, command.attempt, SecureSum(f"the secure sum is unusable: {error}"))
        await self._context.engine.submit(request)

    async def _merge(self, command: Aggregate) -> MergedRound | None:
        context = self._context
        manifest = context.known_manifest
        state = context.engine.state
        rule = change_rule(manifest, state)
        merging = partial(merge, command, manifest, state.rank_levels, context.blobs, rule=rule)
        if command not in pending(state):  # aborted while waiting for storage
            return None
        try:
            try:
                return await context.on_disk(merging, self._pool)
            except BrokenExecutor:
                log.warning("a helper process died; merging once more with new ones", round=command.number)
                self.close()
                self._pool = make_pool(context.config.aggregation.processes)
                return await context.on_disk(merging, self._pool)
        except (RafloraError, OSError, MemoryError, BrokenExecutor) as error:
            _raise_if_of_storage(error)
            log.error("aggregation failed", round=command.number, error=str(error))
            opened = context.engine.state.open
            if opened is not None and (opened.number, opened.attempt) == (command.number, command.attempt):
                reason = str(error) if isinstance(error, AdapterDiverged) else f"the aggregation failed: {error}"
                has_diverged = isinstance(error, AdapterDiverged | NotFinite)
                await context.engine.submit(AbortRound(command.number, reason, has_diverged))
            return None

    async def _publish(self, command: Aggregate, merged: MergedRound) -> None:
        reach("round.publishing")
        publish = Publish(command.number, command.attempt, merged.adapter_digest, merged.to_json(), merged.replica)
        outcome = (await self._context.engine.submit(publish)).outcome
        reach("round.published")
        if outcome is not Outcome.ACCEPTED:
            log.info("the round was aborted while it was merged", round=command.number, attempt=command.attempt)

    async def _make_slices(self, adapter_digest: str) -> None:
        """Build the slices for a round that has opened on this adapter, since its clients are about to request them."""
        opened = self._context.engine.state.open
        if opened is None or self._context.engine.state.start_digest != adapter_digest:
            return
        try:
            await self._context.slices.make(adapter_digest, {a.rank for a in opened.assignments})
        except StorageFailed:
            raise
        except (RafloraError, OSError, MemoryError) as error:  # the next request rebuilds the slice or gets the error
            log.warning("a slice could not be made", why=str(error))

    @property
    def _records(self) -> tuple[object, ...]:
        """What changes an adapter's privacy record. It is empty until anything has."""
        state = self._context.engine.state
        count = len(state.audits) + len(state.retrainings) + state.num_clearances + self._removals
        return (count,) * bool(count)

    @property
    def _newest(self) -> _Version:
        """The latest round, the global adapter's round, its temperature, and the changes to its record."""
        state = self._context.engine.state
        manifest = self._context.manifest
        temperature = temperature_of(manifest, state, state.adapter_round) if manifest else None
        return state.round, state.adapter_round, temperature, self._records if state.round else ()

    async def _export_newest(self, export: Callable[[PublishedAdapter], None]) -> None:
        async with self._exporting:
            context = self._context
            state = self._context.engine.state
            if self._newest == self._exported:
                return
            self._exported = self._newest
            with context.pinned(state.adapter_digest):
                await self._export(export, state.adapter_round, state.adapter_digest)

    async def _export(self, export: Callable[[PublishedAdapter], None], number: int, digest: str) -> None:
        context = self._context
        manifest = self._context.known_manifest
        try:
            read = await context.slices.held(digest)
            if read is None:
                read = await context.on_disk(read_global_adapter, context.blobs, manifest, digest)
            adapter = await context.on_disk(published_form, manifest, read)
            reach("adapter.exporting")
            state = context.engine.state
            used, differs = trained_preprocessing(state, prefers_chat=manifest.model.prefer_chat)
            num_rounds = state.known_rules.num_rounds
            protection = protection_of(manifest, state, number)
            findings = context.config.adapter.initial_findings
            published = PublishedAdapter(
                adapter,
                manifest,
                number,
                num_rounds,
                used,
                differs,
                state.changes,
                protection,
                temperature_of(manifest, state, number),
                replace(record_with_passes(state, manifest, number), initial_findings=findings),
                is_result=number == (state.result_round or state.adapter_round),
                is_latest=number == state.adapter_round,
                digest=digest,
            )
            await context.on_disk(export, published)
            reach("adapter.exported")
        except StorageFailed:
            raise
        except Exception as error:  # the callback is external code; its failure does not undo the publication
            log.error("export failed", round=number, error=str(error), exc_info=error)


def _raise_if_of_storage(error: Exception) -> None:
    """Raise StorageFailed or TooBusy if the storage is the cause, for which no round is aborted."""
    if isinstance(error, StorageFailed | TooBusy):
        raise error
    if shortage := shortage_of(error):
        raise TooBusy(f"the coordinator is out of resources: {shortage}") from error
