"""What clients send: uploads and submissions.

The order of a submission is the promise: validate, make the bytes durable, append one event, answer.
"""

import asyncio
import math
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar
from weakref import WeakValueDictionary

import structlog

from raflora.common.errors import (
    CorruptTransfer,
    InspectionFailed,
    InvalidRequest,
    TooBusy,
    UnknownBlob,
)
from raflora.common.system.failpoints import reach
from raflora.common.telemetry.metric_names import SHARES
from raflora.common.transport.prefetch import OneBehind
from raflora.common.transport.transfer import check_digest
from raflora.coordinator.federation.requests import MAX_EXAMPLES, Outcome, SubmitEvaluation, SubmitUpdate
from raflora.coordinator.federation.rounds import Assignment, Kind
from raflora.coordinator.federation.state import Client, check_lease_holds
from raflora.coordinator.incoming.inspectors import Allowance, Inspectors
from raflora.coordinator.incoming.limits import UploadLedger
from raflora.coordinator.incoming.updates import ExpectedUpdates, MaskedUpdates, OpenUpdates
from raflora.coordinator.initialization import CoordinatorContext
from raflora.coordinator.slices import BlobReference
from raflora.coordinator.stores.delivery import Delivery
from raflora.coordinator.stores.uploads import Arrival, Upload

MAX_METRICS = 64
# Chunks that are hashed and written at one time: more threads, or more than cores, keep the event loop from its turn.
MAX_WRITES = min(4, os.cpu_count() or 1)
MAX_SMALL_WRITES = 32
SMALL_CHUNK_BYTES = 64 << 10
_METRIC_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}")
MAX_METRIC = 1e30  # weighted means over a federation stay finite
MAX_TRAINING_SECONDS = 1e9
CHUNK_WAIT_SECONDS = 60.0  # a sender that is silent for longer has gone; it resumes at its offset
STREAM_SECONDS = 600.0  # then it resumes too: who sends byte by byte must not hold a place that others need

T = TypeVar("T")

log = structlog.get_logger()


@dataclass(frozen=True)
class Collected:
    """How much of an upload is durable, and where its next pieces may be put in the object store."""

    committed_bytes: int
    read_bytes: int = 0
    addresses: Sequence[str] = ()
    piece_bytes: int = 0


class Intake:
    """Takes bytes in and commits them. `known_member` says who may, and notes that it is alive."""

    def __init__(
        self,
        foundation: CoordinatorContext,
        known_member: Callable[[str, str], Awaitable[Client]],
        organisation_of: Callable[[str], str] = str,  # without certificates a client is its own organisation
        inspectors: Inspectors | None = None,
    ) -> None:
        limits = foundation.config.limits
        self.ledger = UploadLedger(limits, organisation_of, foundation.engine.state, foundation.engine.now)
        self._inspectors = inspectors or Inspectors(
            Allowance(limits.inspection_seconds, limits.inspection_memory_bytes)
        )
        is_masked = foundation.config.aggregation.masked
        self._expected: ExpectedUpdates = (
            MaskedUpdates(foundation) if is_masked else OpenUpdates(foundation, self.ledger, self._inspectors)
        )
        self._foundation = foundation
        self._engine = foundation.engine
        self._known_member = known_member
        self._uploads = foundation.uploads
        self._writers = ThreadPoolExecutor(MAX_WRITES, thread_name_prefix="write")
        self._small_writers = ThreadPoolExecutor(MAX_SMALL_WRITES, thread_name_prefix="write-small")
        self._unfinished: set[asyncio.Task[Any]] = set()
        self._announced: dict[str, tuple[BlobReference, int]] = {}  # by client: what it may send, under which lease
        # By client; gone with the last user.
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def close(self) -> None:
        """Ends the inspections that are under way; what is being written is written to its end."""
        self._inspectors.close()
        for writers in (self._writers, self._small_writers):
            writers.shutdown(wait=False)

    async def begin_upload(self, client_id: str, enrol_key: str, lease_token: int, reference: BlobReference) -> int:
        """How much of an upload is durable.

        Raises UnknownTask without a task or lease, LeaseSuperseded, WrongRank or WrongSize if no task fits.
        """
        await self._known_member(client_id, enrol_key)
        check_digest(reference.digest, f"client {client_id!r}")
        assignment = self._training_task_of(client_id)
        if assignment and assignment.update is not None and assignment.update.digest == reference.digest:
            return reference.size_bytes  # accepted before; the submission will say so
        # Before anything is touched: an announcement drops what this client sent before.
        self._expected.check_size(self._task_held_by(client_id, lease_token), reference.size_bytes)
        self.ledger.announce(client_id, reference.digest, reference.size_bytes, self._engine.now)
        self._announced[client_id] = (reference, lease_token)
        return await self._foundation.on_disk(self._uploads.begin, client_id, reference.digest, reference.size_bytes)

    async def receive(
        self, client_id: str, enrol_key: str, digest: str, offset: int, chunks: AsyncIterator[bytes | memoryview]
    ) -> int:
        """Takes a stream of chunks from an offset; what is durable at its end.

        Raises UnknownBlob if it was not announced since this process started, LeaseSuperseded if a newer lease was
        given since then, TooBusy if it takes too long.
        """
        reference = await self._announced_by(client_id, enrol_key, digest)
        committed = await self._receive(client_id, digest, offset, chunks)
        if committed == reference.size_bytes and self._foundation.config.store.blobs:
            self._foundation.deliveries.end(client_id)
            # Here there is time for it: the submission is a small call, whose answer is expected soon.
            await self._foundation.in_store(self._send_ahead, client_id, digest)
        return committed

    async def collect(self, client_id: str, enrol_key: str, digest: str) -> Collected:
        """Takes what the client has put into the object store of its announced upload; where the next pieces go.

        Raises what `receive` does.
        """
        reference = await self._announced_by(client_id, enrol_key, digest)
        return await self._to_the_end(self._collect(client_id, reference))

    async def _collect(self, client_id: str, reference: BlobReference) -> Collected:
        digest, size_bytes, foundation = reference.digest, reference.size_bytes, self._foundation
        stream = partial(self._uploads.open, client_id, digest, self._uploads.announcements(client_id))
        before = committed = await foundation.on_disk(self._uploads.committed_bytes, client_id, digest)
        delivery = foundation.deliveries.of(client_id, digest)
        if delivery is None:
            if not committed:  # else the rest comes as the first bytes did
                delivery = await foundation.in_store(foundation.blobs.expect_delivery, digest, size_bytes)
            if delivery is None:
                return Collected(committed)
            foundation.deliveries.begin(client_id, delivery)
        elif committed < size_bytes:
            with self.ledger.stream(client_id):
                committed = await foundation.in_store(self._read_delivery, client_id, delivery, stream, committed)
            self._engine.hear(client_id)
        if committed == size_bytes:
            return Collected(committed, committed - before)
        addresses = await foundation.in_store(delivery.addresses, committed)
        return Collected(committed, committed - before, addresses, delivery.piece_bytes)

    def _read_delivery(self, client_id: str, delivery: Delivery, stream: Callable[[], Upload], offset: int) -> int:
        """Reads the pieces that have come, once; how much of the upload is durable then."""
        upload = stream()  # first: a newer call takes over from one that is late
        try:
            while offset < delivery.size_bytes and (piece := delivery.read(offset)):
                upload.append(offset, piece)
                offset += len(piece)
            committed = upload.finish()
        except CorruptTransfer:
            self._foundation.deliveries.end(client_id)  # it comes anew, under other names
            self.ledger.forget(client_id)
            raise
        finally:
            upload.close()
        if committed == delivery.size_bytes and delivery.is_whole:
            self._foundation.blobs.keep_delivery(delivery)
            self._foundation.deliveries.keep(client_id)
        elif committed == delivery.size_bytes:
            self._foundation.deliveries.end(client_id)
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
        on_disk, whose = self._foundation.on_disk, f"client {client_id!r}"
        arrival = self._uploads.arrival(client_id, digest)
        ends_at = asyncio.get_running_loop().time() + STREAM_SECONDS
        writing = OneBehind(self._writers)  # hashed and written while the next chunk arrives
        place = ExitStack()
        place.enter_context(self.ledger.stream(client_id))  # until nothing is written any more
        try:
            while (chunk := await _next_of(chunks, ends_at, whose)) is not None:
                if not chunk:
                    raise InvalidRequest(f"{whose}: an empty chunk at byte {offset}")
                # A small chunk waits for the disk and not for a processor, and the disk serves many at once.
                writers = self._writers if len(chunk) > SMALL_CHUNK_BYTES else self._small_writers
                await writing.start(self._foundation.watched(partial(arrival.take, offset, chunk)), writers)
                offset += len(chunk)
                del chunk  # a sender that falls silent must not hold a megabyte
                self._engine.hear(client_id)  # a long upload is a sign of life
            await writing.settle()
            return arrival.committed_bytes if arrival.is_complete else await on_disk(arrival.end)
        except CorruptTransfer:
            self.ledger.forget(client_id)
            raise
        finally:
            await self._to_the_end(self._wind_up(writing, arrival, place))

    def _send_ahead(self, client_id: str, digest: str) -> None:
        with suppress(UnknownBlob):  # the client has begun another upload
            self._foundation.blobs.send_ahead(self._uploads.completed_path(client_id, digest), digest)

    async def _wind_up(self, writing: OneBehind, arrival: Arrival, place: ExitStack) -> None:
        with place:
            await writing.abandon()
            if arrival.has_to_be_closed:
                await self._foundation.on_disk(arrival.close)

    async def committed_bytes(self, client_id: str, enrol_key: str, digest: str) -> int:
        """How much of an upload is durable."""
        await self._known_member(client_id, enrol_key)
        return await self._foundation.on_disk(self._uploads.committed_bytes, client_id, digest)

    async def submit_update(self, request: SubmitUpdate, enrol_key: str) -> Outcome:
        """Validates, makes durable, records, and only then answers. Bad bytes are forgotten and change nothing."""
        client_id, update = request.client_id, request.update
        await self._known_member(client_id, enrol_key)
        _check_numbers(client_id, update.num_examples, update.metrics, update.training_seconds)
        self.ledger.check_examples(client_id, update.num_examples)
        # One at a time for each client: a repetition finds what became of the first, not its half-moved files.
        turn = self._turns.setdefault(client_id, asyncio.Lock())
        await turn.acquire()
        return await self._to_the_end(self._submit_in_turn(request, turn))

    async def submit_evaluation(self, request: SubmitEvaluation, enrol_key: str) -> Outcome:
        """Records an evaluation."""
        await self._known_member(request.client_id, enrol_key)
        _check_numbers(request.client_id, request.evaluation.num_examples, request.evaluation.metrics)
        self.ledger.check_examples(request.client_id, request.evaluation.num_examples)
        return (await self._engine.submit(request)).outcome

    async def _submit_in_turn(self, request: SubmitUpdate, turn: asyncio.Lock) -> Outcome:
        try:
            return await self._submit(request)
        finally:
            turn.release()

    async def _submit(self, request: SubmitUpdate) -> Outcome:
        client_id, update, on_disk = request.client_id, request.update, self._foundation.on_disk
        state = self._engine.state
        assignment = state.takeable_by(client_id)
        opened, asked = state.open, (request.number, Kind.TRAIN)
        if assignment is not None and assignment.update is not None:
            assignment = None  # of a masked round, which asks for more; the update was taken before
        if opened is None or assignment is None or (opened.number, opened.kind) != asked:
            return (await self._engine.submit(request)).outcome
        path = await on_disk(self._uploads.checked_path, client_id, update.digest)
        try:
            size_bytes = await self._expected.inspect(path, request, assignment)
        except InvalidRequest as error:
            if isinstance(error, InspectionFailed):
                log.error("inspection failed", client=client_id, round=request.number, why=str(error))
            self.ledger.forget(client_id)
            await on_disk(self._uploads.discard, client_id, update.digest)
            raise
        reach("update.checked")
        return await self._commit(replace(request, update=replace(update, size_bytes=size_bytes)))

    async def _commit(self, request: SubmitUpdate) -> Outcome:
        client_id, digest = request.client_id, request.update.digest
        with self._foundation.pinned(digest):
            await self._foundation.in_store(self._uploads.commit, client_id, digest)
            reach("update.stored")
            outcome = (await self._engine.submit(request)).outcome
        reach("update.recorded")
        if outcome is Outcome.ACCEPTED:
            log.info("update accepted", client=client_id, round=request.number, digest=digest[:12])
            self.ledger.forget(client_id)
            await self._foundation.on_disk(self._uploads.discard, client_id, digest)
        return outcome

    def _training_task_of(self, client_id: str) -> Assignment | None:
        opened = self._engine.state.open
        return opened.assignment_of(client_id) if opened and opened.kind is Kind.TRAIN else None

    def _task_held_by(self, client_id: str, lease_token: int) -> Assignment:
        """The client's training task. Raises UnknownTask or LeaseSuperseded if this lease is not its present one."""
        assignment = self._training_task_of(client_id)
        newest = self._engine.state.last_lease_token
        check_lease_holds(assignment, lease_token, f"client {client_id!r}", newest=newest)
        assert assignment is not None, "a lease holds without a task"  # noqa: S101
        return assignment

    async def _to_the_end(self, work: Coroutine[Any, Any, T]) -> T:
        """The work's result. If the caller hangs up, the work goes on to its end."""
        task = asyncio.create_task(work)
        self._unfinished.add(task)
        task.add_done_callback(self._unfinished.discard)
        task.add_done_callback(_note_error)
        return await asyncio.shield(task)


def _note_error(task: asyncio.Task[Any]) -> None:
    """Or asyncio tells the log that nobody did, if the caller has hung up."""
    if not task.cancelled():
        task.exception()


async def _next_of(chunks: AsyncIterator[bytes | memoryview], ends_at: float, whose: str) -> bytes | memoryview | None:
    """The next chunk, or None after the last. Raises TooBusy if it does not come in time."""
    now = asyncio.get_running_loop().time()
    try:
        if now >= ends_at:
            raise TimeoutError
        async with asyncio.timeout_at(min(now + CHUNK_WAIT_SECONDS, ends_at)):
            return await anext(chunks, None)
    except TimeoutError:
        raise TooBusy(
            f"{whose}: an upload that is silent for {CHUNK_WAIT_SECONDS:g} s or takes longer than "
            f"{STREAM_SECONDS:g} s gives its place to others; begin it again, it goes on where it was"
        ) from None


def _check_numbers(client_id: str, num_examples: int, metrics: Mapping[str, float], seconds: float = 0.0) -> None:
    if not 1 <= num_examples <= MAX_EXAMPLES:
        raise InvalidRequest(f"client {client_id!r}: num_examples {num_examples}; 1 to {MAX_EXAMPLES} are accepted")
    if len(metrics) > MAX_METRICS:
        raise InvalidRequest(f"client {client_id!r}: {len(metrics)} metrics; at most {MAX_METRICS} are accepted")
    for name in metrics:
        # They stand in logs, on terminals and in columns of tables.
        if not _METRIC_NAME.fullmatch(name):
            raise InvalidRequest(
                f"client {client_id!r}: {name[:63]!r} cannot be a metric's name; a small letter and up to 62 more "
                "small letters, digits and underscores are accepted"
            )
    bad = [name for name, value in [*metrics.items(), ("training_seconds", seconds)] if not math.isfinite(value)]
    if bad:
        raise InvalidRequest(f"client {client_id!r}: {bad[0]} is not finite")
    huge = next((name for name, value in metrics.items() if abs(value) > MAX_METRIC), None)
    if huge is not None:
        raise InvalidRequest(f"client {client_id!r}: {huge} is {metrics[huge]:g}; at most {MAX_METRIC:g} is accepted")
    off = next((name for name in sorted(SHARES & metrics.keys()) if not 0.0 <= metrics[name] <= 1.0), None)
    if off is not None:
        raise InvalidRequest(f"client {client_id!r}: {off} is {metrics[off]:g}; 0 to 1 is accepted, it is a share")
    if not 0.0 <= seconds <= MAX_TRAINING_SECONDS:
        raise InvalidRequest(
            f"client {client_id!r}: training_seconds {seconds:g}; 0 to {MAX_TRAINING_SECONDS:g} are accepted"
        )
