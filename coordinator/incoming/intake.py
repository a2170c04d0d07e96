"""The intake of clients' uploads and submissions.

A submission always follows the same order: validate it, make its bytes durable, append one event, then respond.
"""

import asyncio
import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import structlog

from raflora.common.errors import CorruptTransfer, InspectionFailed, InvalidRequest, TooBusy, UnknownBlob
from raflora.common.system.failpoints import reach
from raflora.common.system.resource_limits import usable_cores
from raflora.common.telemetry.metric_names import SHARES
from raflora.common.transport.prefetch import OneBehind
from raflora.common.transport.transfer import check_digest
from raflora.coordinator.federation.requests import MAX_EXAMPLES, Outcome, SubmitEvaluation, SubmitUpdate
from raflora.coordinator.federation.rounds import Assignment, Kind, kind_of_upload
from raflora.coordinator.federation.state import Client, check_lease_holds
from raflora.coordinator.global_adapter.slices import BlobReference
from raflora.coordinator.incoming.inspectors import InspectionLimits, Inspectors
from raflora.coordinator.incoming.limits import UploadLedger
from raflora.coordinator.incoming.updates import ExpectedUpdates, StatisticsUploads, expected_updates
from raflora.coordinator.initialization import CoordinatorContext
from raflora.coordinator.settings_rules import counts_facts
from raflora.coordinator.stores.object_store.delivery import Delivery
from raflora.coordinator.stores.uploads import ChunkReceiver, Upload

MAX_METRICS = 64
# Chunks hashed and written concurrently. More threads than this, or than CPU cores, would starve the event loop.
MAX_WRITES = min(4, usable_cores())
MAX_SMALL_WRITES = 32
SMALL_CHUNK_BYTES = 64 << 10
_METRIC_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}")
MAX_METRIC = 1e30  # keeps weighted means over a federation finite
MAX_TRAINING_SECONDS = 1e9
CHUNK_WAIT_SECONDS = 60.0  # a stream that is idle for longer is closed; the sender resumes at its offset
STREAM_SECONDS = 600.0  # longest duration of a stream, so that a very slow sender cannot hold a slot indefinitely


log = structlog.get_logger()


@dataclass(frozen=True)
class DeliveryProgress:
    """The number of durable bytes of a direct upload, and the presigned URLs for its next pieces."""

    committed_bytes: int
    read_bytes: int = 0
    addresses: Sequence[str] = ()
    piece_bytes: int = 0


class Intake:
    """Receives uploads and commits them. `known_member` authorizes a client and records that it is alive."""

    def __init__(
        self,
        context: CoordinatorContext,
        known_member: Callable[[str, str], Awaitable[Client]],
        organisation_of: Callable[[str], str] = str,  # without certificates, each client is its own organization
    ) -> None:
        limits = context.config.limits
        self._counts_facts = counts_facts(context.config)
        self.ledger = UploadLedger(limits, organisation_of, context.engine.state, context.engine.now)
        self._inspectors = Inspectors(InspectionLimits(limits.inspection_seconds, limits.inspection_memory_bytes))
        self._statistics = StatisticsUploads(context)
        self._updates = expected_updates(context, self.ledger, self._inspectors)
        self._context = context
        self._engine = context.engine
        self._known_member = known_member
        self._uploads = context.uploads
        self._writers = ThreadPoolExecutor(MAX_WRITES, thread_name_prefix="write")
        self._small_writers = ThreadPoolExecutor(MAX_SMALL_WRITES, thread_name_prefix="write-small")
        self._unfinished: set[asyncio.Task[Any]] = set()
        self._announced: dict[str, tuple[BlobReference, int]] = {}  # client -> (announced upload, lease token)
        # One lock per client, dropped when it is no longer in use.
        self._submit_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def close(self) -> None:
        """Abort running inspections. Writes in progress run to completion."""
        self._inspectors.close()
        for writers in (self._writers, self._small_writers):
            writers.shutdown(wait=False)

    async def begin_upload(self, client_id: str, enrol_key: str, lease_token: int, reference: BlobReference) -> int:
        """Announce an upload and return how many of its bytes are already durable.

        Raises UnknownTask if the client has no task or lease, LeaseSuperseded if the lease is stale, and WrongRank or
        WrongSize if the size does not fit the task.
        """
        await self._known_member(client_id, enrol_key)
        check_digest(reference.digest, f"client {client_id!r}")
        assignment = self._training_task_of(client_id)
        if assignment and assignment.update is not None and assignment.update.digest == reference.digest:
            return reference.size_bytes  # already accepted, as the submission will report
        # Validate first, because an announcement drops the client's previous upload.
        self._expected.check_size(self._task_held_by(client_id, lease_token), reference.size_bytes)
        self.ledger.announce(client_id, reference.digest, reference.size_bytes, self._engine.now)
        self._announced[client_id] = (reference, lease_token)
        return await self._context.on_disk(self._uploads.begin, client_id, reference.digest, reference.size_bytes)

    async def receive(
        self, client_id: str, enrol_key: str, digest: str, offset: int, chunks: AsyncIterator[bytes | memoryview]
    ) -> int:
        """Receive a stream of chunks from an offset, and return the number of durable bytes.

        Raises UnknownBlob if the upload was not announced since this process started, LeaseSuperseded if a newer lease
        was granted since the announcement, and TooBusy if the stream takes too long.
        """
        reference = await self._announced_by(client_id, enrol_key, digest)
        with self._context.transfer_times.of(self._context.engine.state.open, client_id).phase("upload"):
            committed = await self._receive(client_id, digest, offset, chunks)
        if committed == reference.size_bytes and self._context.config.store.blobs:
            self._context.deliveries.end(client_id)
            # Upload to the object store now: the submission that follows is a small call with a short timeout.
            await self._context.in_store(self._send_ahead, client_id, digest)
        return committed

    async def collect(self, client_id: str, enrol_key: str, digest: str) -> DeliveryProgress:
        """Read the pieces that the client has put in the object store, and return URLs for the next pieces.

        Raises the same errors as `receive`.
        """
        reference = await self._announced_by(client_id, enrol_key, digest)
        return await self._run_shielded(self._collect(client_id, reference))

    async def _collect(self, client_id: str, reference: BlobReference) -> DeliveryProgress:
        digest = reference.digest
        size_bytes = reference.size_bytes
        context = self._context
        stream = partial(self._uploads.open, client_id, digest, self._uploads.announcements(client_id))
        before = committed = await context.on_disk(self._uploads.committed_bytes, client_id, digest)
        delivery = context.deliveries.of(client_id, digest)
        if delivery is None:
            if not committed:  # an upload that started over gRPC continues over gRPC
                delivery = await context.in_store(context.blobs.expect_delivery, digest, size_bytes)
            if delivery is None:
                return DeliveryProgress(committed)
            context.deliveries.begin(client_id, delivery)
        elif committed < size_bytes:
            with self.ledger.stream(client_id):
                committed = await context.in_store(self._read_delivery, client_id, delivery, stream, committed)
            self._engine.hear(client_id)
        if committed == size_bytes:
            return DeliveryProgress(committed, committed - before)
        addresses = await context.in_store(delivery.addresses, committed)
        return DeliveryProgress(committed, committed - before, addresses, delivery.piece_bytes)

    def _read_delivery(self, client_id: str, delivery: Delivery, stream: Callable[[], Upload], offset: int) -> int:
        """Read each newly arrived piece once, and return the number of durable bytes."""
        upload = stream()  # open the stream first, so that a newer call takes over from a stale one
        try:
            while offset < delivery.size_bytes and (piece := delivery.read(offset)):
                upload.append(offset, piece)
                offset += len(piece)
            committed = upload.finish()
        except CorruptTransfer:
            self._context.deliveries.end(client_id)  # the retry uses new object names
            self.ledger.forget(client_id)
            raise
        finally:
            upload.close()
        if committed == delivery.size_bytes and delivery.is_whole:
            self._context.blobs.keep_delivery(delivery)
            self._context.deliveries.keep(client_id)
        elif committed == delivery.size_bytes:
            self._context.deliveries.end(client_id)
            self._send_ahead(client_id, delivery.digest)
        return committed

    async def _announced_by(self, client_id: str, enrol_key: str, digest: str) -> BlobReference:
        await self._known_member(client_id, enrol_key)
        check_digest(digest, f"client {client_id!r}")
        reference, lease_token = self._announced.get(client_id, (None, 0))
        if reference is None or reference.digest != digest:
            raise UnknownBlob(f"client {client_id!r}: no upload of {digest[:12]} is open; announce it first")
        self._task_held_by(client_id, lease_token)
        return reference

    async def _receive(
        self, client_id: str, digest: str, offset: int, chunks: AsyncIterator[bytes | memoryview]
    ) -> int:
        on_disk = self._context.on_disk
        whose = f"client {client_id!r}"
        arrival = self._uploads.arrival(client_id, digest)
        ends_at = asyncio.get_running_loop().time() + STREAM_SECONDS
        writing = OneBehind(self._writers)  # each chunk is hashed and written while the next one arrives
        slot = ExitStack()
        slot.enter_context(self.ledger.stream(client_id))  # held until the last write has finished
        try:
            while (chunk := await _next_of(chunks, ends_at, whose)) is not None:
                if not chunk:
                    raise InvalidRequest(f"{whose}: an empty chunk at byte {offset}")
                # Small chunks are I/O-bound, not CPU-bound, and the disk can serve many at once.
                writers = self._writers if len(chunk) > SMALL_CHUNK_BYTES else self._small_writers
                await writing.start(self._context.watched(partial(arrival.take, offset, chunk)), writers)
                offset += len(chunk)
                del chunk  # do not keep a megabyte in memory for a sender that stalls
                self._engine.hear(client_id)  # upload progress counts as a heartbeat
                self._engine.note_progress(client_id)
            await writing.settle()
            return arrival.committed_bytes if arrival.is_complete else await on_disk(arrival.end)
        except CorruptTransfer:
            self.ledger.forget(client_id)
            raise
        finally:
            await self._run_shielded(self._clean_up(writing, arrival, slot))

    def _send_ahead(self, client_id: str, digest: str) -> None:
        with suppress(UnknownBlob):  # the client has started another upload
            self._context.blobs.send_ahead(self._uploads.completed_path(client_id, digest), digest)

    async def _clean_up(self, writing: OneBehind, arrival: ChunkReceiver, slot: ExitStack) -> None:
        with slot:
            await writing.abandon()
            if arrival.has_to_be_closed:
                await self._context.on_disk(arrival.close)

    async def committed_bytes(self, client_id: str, enrol_key: str, digest: str) -> int:
        """Return how many bytes of an upload are durable."""
        await self._known_member(client_id, enrol_key)
        return await self._context.on_disk(self._uploads.committed_bytes, client_id, digest)

    async def submit_update(self, request: SubmitUpdate, enrol_key: str) -> Outcome:
        """Validate an update, store it durably and record it. An invalid update is discarded and changes no state."""
        client_id = request.client_id
        update = request.update
        await self._known_member(client_id, enrol_key)
        _check_numbers(client_id, update.num_examples, update.metrics, update.training_seconds)
        if (partial := update.partial) is not None and not 0 < partial.steps < partial.planned_steps:
            raise InvalidRequest(
                f"client {client_id!r}: a partial update of {partial.steps} steps; 1 to less than its planned_steps, "
                f"{partial.planned_steps}, are expected"
            )
        self.ledger.check_examples(client_id, update.num_examples)
        # Serialize each client's submissions, so that a retry sees the first attempt's outcome, not half-moved files.
        lock = self._submit_locks.setdefault(client_id, asyncio.Lock())
        await lock.acquire()
        return await self._run_shielded(self._submit_and_unlock(request, lock))

    async def submit_evaluation(self, request: SubmitEvaluation, enrol_key: str) -> Outcome:
        """Validate and record an evaluation."""
        await self._known_member(request.client_id, enrol_key)
        evaluation = request.evaluation
        has_only_facts = not (evaluation.num_examples or evaluation.metrics) and self._counts_facts
        if not has_only_facts:
            _check_numbers(request.client_id, evaluation.num_examples, evaluation.metrics)
        self.ledger.check_examples(request.client_id, request.evaluation.num_examples)
        return (await self._engine.submit(request)).outcome

    async def _submit_and_unlock(self, request: SubmitUpdate, lock: asyncio.Lock) -> Outcome:
        try:
            return await self._submit(request)
        finally:
            lock.release()

    async def _submit(self, request: SubmitUpdate) -> Outcome:
        client_id = request.client_id
        update = request.update
        on_disk = self._context.on_disk
        state = self._engine.state
        assignment = state.takeable_by(client_id)
        opened = state.open
        asked = (request.number, kind_of_upload(request.number))
        if assignment is not None and assignment.update is not None:
            assignment = None  # the update was already accepted; secure aggregation keeps the task open for more steps
        if opened is None or assignment is None or (opened.number, opened.kind) != asked:
            return (await self._engine.submit(request)).outcome
        expected = self._expected  # the round may end during the next call
        path = await on_disk(self._uploads.checked_path, client_id, update.digest)
        try:
            size_bytes = await expected.inspect(path, request, assignment)
        except InvalidRequest as error:
            if isinstance(error, InspectionFailed):
                log.error("inspection failed", client=client_id, round=request.number, why=str(error))
            self.ledger.forget(client_id)
            await on_disk(self._uploads.discard, client_id, update.digest)
            raise
        reach("update.checked")
        return await self._commit(replace(request, update=replace(update, size_bytes=size_bytes)))

    async def _commit(self, request: SubmitUpdate) -> Outcome:
        client_id = request.client_id
        digest = request.update.digest
        with self._context.pinned(digest):
            await self._context.in_store(self._uploads.commit, client_id, digest)
            reach("update.stored")
            outcome = (await self._engine.submit(request)).outcome
        reach("update.recorded")
        if outcome is Outcome.ACCEPTED:
            if kind_of_upload(request.number) is Kind.STATISTICS:
                log.info("head statistics accepted", client=client_id, digest=digest[:12])
            else:
                log.info("update accepted", client=client_id, round=request.number, digest=digest[:12])
            self.ledger.forget(client_id)
            await self._context.on_disk(self._uploads.discard, client_id, digest)
        return outcome

    @property
    def _expected(self) -> ExpectedUpdates:
        """The checks for an upload to the open round."""
        return self._updates if self._engine.state.exchange is None else self._statistics

    def _training_task_of(self, client_id: str) -> Assignment | None:
        opened = self._engine.state.open
        return opened.assignment_of(client_id) if opened and opened.kind is not Kind.EVALUATE else None

    def _task_held_by(self, client_id: str, lease_token: int) -> Assignment:
        """Return the client's training task. Raises UnknownTask or LeaseSuperseded if the lease is not current."""
        assignment = self._training_task_of(client_id)
        newest = self._engine.state.last_lease_token
        check_lease_holds(assignment, lease_token, f"client {client_id!r}", newest=newest)
        assert assignment is not None, "a lease holds without a task"  # noqa: S101
        return assignment

    async def _run_shielded[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await the work, shielding it so that it runs to completion even if the caller disconnects."""
        task = asyncio.create_task(work)
        self._unfinished.add(task)
        task.add_done_callback(self._unfinished.discard)
        task.add_done_callback(_note_error)
        return await asyncio.shield(task)


def _note_error(task: asyncio.Task[Any]) -> None:
    """Retrieve the task's exception, so that asyncio does not log it as unretrieved after the caller disconnects."""
    if not task.cancelled():
        task.exception()


async def _next_of(chunks: AsyncIterator[bytes | memoryview], ends_at: float, whose: str) -> bytes | memoryview | None:
    """Return the next chunk, or None after the last one. Raises TooBusy on timeout."""
    now = asyncio.get_running_loop().time()
    try:
        if now >= ends_at:
            raise TimeoutError
        async with asyncio.timeout_at(min(now + CHUNK_WAIT_SECONDS, ends_at)):
            return await anext(chunks, None)
    except TimeoutError:
        raise TooBusy(
            f"{whose}: the upload was idle for {CHUNK_WAIT_SECONDS:g} s or took longer than "
            f"{STREAM_SECONDS:g} s, so its slot was released; start it again to resume where it stopped"
        ) from None


def _check_numbers(client_id: str, num_examples: int, metrics: Mapping[str, float], seconds: float = 0.0) -> None:
    if not 1 <= num_examples <= MAX_EXAMPLES:
        raise InvalidRequest(f"client {client_id!r}: num_examples {num_examples}; 1 to {MAX_EXAMPLES} are accepted")
    if len(metrics) > MAX_METRICS:
        raise InvalidRequest(f"client {client_id!r}: {len(metrics)} metrics; at most {MAX_METRICS} are accepted")
    for name in metrics:
        # Metric names appear in logs, on terminals and as table columns.
        if not _METRIC_NAME.fullmatch(name):
            raise InvalidRequest(
                f"client {client_id!r}: {name[:63]!r} is not a valid metric name; expected a lowercase letter followed "
                "by up to 62 lowercase letters, digits and underscores"
            )
    bad = [name for name, value in [*metrics.items(), ("training_seconds", seconds)] if not math.isfinite(value)]
    if bad:
        raise InvalidRequest(f"client {client_id!r}: {bad[0]} is not finite")
    if huge := next((name for name, value in metrics.items() if abs(value) > MAX_METRIC), None):
        raise InvalidRequest(f"client {client_id!r}: {huge} is {metrics[huge]:g}; at most {MAX_METRIC:g} is accepted")
    if off := next((name for name in sorted(SHARES & metrics.keys()) if not 0.0 <= metrics[name] <= 1.0), None):
        raise InvalidRequest(f"client {client_id!r}: {off} is {metrics[off]:g}; expected a fraction from 0 to 1")
    if not 0.0 <= seconds <= MAX_TRAINING_SECONDS:
        raise InvalidRequest(
            f"client {client_id!r}: training_seconds {seconds:g}; 0 to {MAX_TRAINING_SECONDS:g} are accepted"
        )
