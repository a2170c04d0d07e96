"""The engine, the single task that owns the federation's state, and the federation's clock.

Requests arrive through a bounded queue. For each batch, the engine runs the state machine, appends the events to the
journal, adopts the new state, starts the commands, and only then responds. A single owner needs no lock.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf

import structlog

from raflora.common.errors import JournalConflict, NotLeader, RafloraError, StorageFailed, TooBusy, Unavailable
from raflora.common.system.failpoints import reach
from raflora.coordinator.changes import ChangeNotifier
from raflora.coordinator.federation.events import ClientJoined, Event, RoundOpened, StepOpened
from raflora.coordinator.federation.requests import NoteSilence, Request, Tick
from raflora.coordinator.federation.state import Membership, Phase, State
from raflora.coordinator.federation.step import Command, Transition, pending, step
from raflora.coordinator.federation.transitions.due import next_deadline
from raflora.coordinator.stores.event_codec import entry_of, snapshot_of
from raflora.coordinator.stores.journal import Journal
from raflora.coordinator.stores.replay import Replayed, replay

MAX_QUEUE = 1024
MAX_BATCH = 64  # requests that share one commit
# Event loop iterations during which in-flight calls can still join a batch. They take 0.1 ms when idle. A commit takes
# 1 ms or more, and without batching one of two workers that finish together would wait for two commits.
_BATCHING_ITERATIONS = 10
SNAPSHOT_EVERY = 500  # minimum number of events between snapshots; a restart replays the events after the last one
# Large states are snapshotted less often, or the bytes written per round would be quadratic in the cohort size.
# Replaying one event takes about as long as reading this many bytes of a snapshot.
SNAPSHOT_BYTES_PER_EVENT = 2000
_MAX_IDLE_SECONDS = 5.0
_FULL_DISK_PAUSE_SECONDS = 0.5  # keeps overdue events from being retried in a busy loop
_RETRY_WINDOW_SECONDS = 120.0  # workers back off for at most 30 seconds, and a call can take as long


log = structlog.get_logger()


class FederationClock:
    """A monotonic clock that advances only while a coordinator runs, and resumes from the journal's last entry.

    Its readings are never compared with those of another clock.
    """

    def __init__(self, start_at: float = 0.0, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._offset = start_at - monotonic()

    def now(self) -> float:
        """Return the current time in seconds on the federation's clock."""
        return self._monotonic() + self._offset


@dataclass
class _PendingRequest:
    request: Request
    answer: asyncio.Future[Transition] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class Engine:
    """A running federation. `run` is the task that owns the state; all other tasks call `submit`."""

    def __init__(
        self,
        federation: str,
        journal: Journal,
        carry_out: Callable[[Command], None],
        clock: Callable[[float], FederationClock] = FederationClock,
        *,
        replayed: Replayed | None = None,
    ) -> None:
        """Rebuild the state from the journal unless `replayed` is given. `carry_out` must not block on a command."""
        self._federation = federation
        self._journal = journal
        self._start_command = carry_out
        self.state, self._sequence, at = replayed or replay(federation, journal)
        self._clock = clock(at)
        self._started_at = self._clock.now()
        self._snapshot_due_at = self._sequence + SNAPSHOT_EVERY
        self._queue: asyncio.Queue[_PendingRequest] = asyncio.Queue(MAX_QUEUE)
        self.changes = ChangeNotifier()
        self._heard_at: dict[str, float] = {}
        self._progress_at: dict[str, float] = {}
        self._unheard: set[str] = set()
        # Every active client has been heard from since this time, and no lost client has.
        self._all_heard_since = -inf
        self._full_at = -inf
        self._has_ended = False
        self._failure: StorageFailed | None = None
        self.not_first: NotLeader | None = None  # the root cause, if the engine stopped because leadership was lost
        # Every request waits for a commit, so commits get a dedicated thread and never queue behind slow work.
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="journal")

    @property
    def now(self) -> float:
        """The current time in seconds on the federation's clock."""
        return self._clock.now()

    @property
    def has_ended(self) -> bool:
        """Whether the engine has stopped accepting requests."""
        return self._has_ended or self._failure is not None

    @property
    def uptime_seconds(self) -> float:
        """The time since this process started the engine."""
        return self.now - self._started_at

    @property
    def queue_length(self) -> int:
        """The number of requests waiting to be processed."""
        return self._queue.qsize()

    async def submit(self, request: Request) -> Transition:
        """Process a request and return its transition once that is durable.

        Raises a typed error if the request is rejected, and Unavailable if the engine stops before it responds.
        """
        waiting = _PendingRequest(request)
        if not self._has_ended:
            await self._queue.put(waiting)
        if self._has_ended:
            _refuse(waiting, _shutdown_error())
        return await waiting.answer

    def hear(self, client_id: str) -> None:
        """Record, in memory only, that the client is alive."""
        self._heard_at[client_id] = self.now
        self._unheard.discard(client_id)
        client = self.state.clients.get(client_id)
        if client is not None and client.membership is Membership.LOST:
            self._all_heard_since = -inf

    def note_progress(self, client_id: str) -> None:
        """Record, in memory only, that the client's task has moved on."""
        self._progress_at[client_id] = self.now

    def progress_at(self, client_id: str) -> float:
        """Return when the client's task last moved on. After a restart, it has yet to show whether it does."""
        return self._progress_at.get(client_id, self._started_at)

    def silent_seconds(self, client_id: str) -> float:
        """Return the time since the client was last heard from, by this process or the one that marked it as lost."""
        client = self.state.clients.get(client_id)
        heard_at = self._heard_at.get(client_id, client.heard_at if client else None)
        return 0.0 if heard_at is None else self.now - heard_at

    def is_unheard(self, client_id: str) -> bool:
        """Return whether the client counts as active only because it was active when the previous process exited."""
        return client_id in self._unheard

    def lack_room(self) -> None:
        """Record that a submission could not be stored, so that the open round waits for the sender to retry."""
        self._full_at = self.now

    @property
    def lacks_room(self) -> bool:
        """Whether storage was full recently enough that a rejected client may not have retried yet."""
        return self.now - self._full_at <= _RETRY_WINDOW_SECONDS

    def end_with(self, failure: StorageFailed) -> None:
        """Make `run` raise `failure`. Any task that detects a storage failure calls this to stop the coordinator."""
        self._failure = self._failure or failure
        with suppress(asyncio.QueueFull):  # a full queue wakes the engine anyway
            self._queue.put_nowait(_PendingRequest(Tick()))

    async def run(self) -> None:
        """Process requests until canceled. Any error is fatal, because the state must always match the journal."""
        self._unheard = {client.client_id for client in self.state.active_clients} - self._heard_at.keys()
        self._heard_at |= dict.fromkeys(self._unheard, self.now)  # downtime does not count as client silence
        for command in pending(self.state):
            self._start_command(command)
        batch = [_PendingRequest(Tick())]
        try:
            while self._failure is None:
                await self._process_batch(batch)
                batch.clear()
                await self._gather(batch)
            raise self._failure
        finally:
            self._has_ended = True
            self._reject_pending(batch)
            await asyncio.to_thread(self._writer.shutdown)  # lets a commit in progress finish

    async def _gather(self, batch: list[_PendingRequest]) -> None:
        """Fill an empty batch in place, so that the caller can still answer its requests after a cancellation."""
        try:
            async with asyncio.timeout(self._idle_seconds()):
                batch.append(await self._queue.get())
        except TimeoutError:
            batch.append(_PendingRequest(Tick()))
        for _ in range(_BATCHING_ITERATIONS):
            await asyncio.sleep(0)
        while len(batch) < MAX_BATCH and not self._queue.empty():
            batch.append(self._queue.get_nowait())
        batch += [_PendingRequest(silence) for silence in self._liveness_requests()]

    def _idle_seconds(self) -> float:
        deadline = next_deadline(self.state)
        timeout = _MAX_IDLE_SECONDS if deadline is None else min(deadline - self.now, _MAX_IDLE_SECONDS)
        if self.state.rules is not None:
            timeout = min(timeout, self.state.rules.lease_ttl_seconds / 4)
        return max(timeout, 0.01)

    def _liveness_requests(self) -> Iterable[NoteSilence]:
        """Yield requests for clients that were lost or came back. Runs often, so it scans only when one may exist."""
        rules = self.state.rules
        now = self.now
        if rules is None or now - self._all_heard_since <= rules.lease_ttl_seconds:
            return
        heard_since = now
        found = False
        for client_id, client in self.state.clients.items():
            heard_at = self._heard_at.get(client_id)
            if heard_at is None:
                continue
            is_silent = now - heard_at > rules.lease_ttl_seconds
            if (client.is_active and is_silent) or (client.membership is Membership.LOST and not is_silent):
                found = True
                yield NoteSilence(client_id, is_lost=is_silent, heard_at=heard_at)
            elif client.is_active:
                heard_since = min(heard_since, heard_at)
        # A yielded request may be rejected, or made obsolete by a call before it is recorded, so scan again next time.
        self._all_heard_since = -inf if found else heard_since

    async def _process_batch(self, batch: list[_PendingRequest]) -> None:
        """Apply a batch of requests, commit it as one transaction, start the resulting commands and respond."""
        before = state = self.state
        events: list[Event] = []
        answers: list[tuple[_PendingRequest, Transition]] = []
        now = self.now
        for waiting in batch:
            try:
                transition = step(state, waiting.request, now, self._full_at, self.progress_at)
            except RafloraError as error:
                _refuse(waiting, error)
                continue
            state = transition.state
            events += transition.events
            answers.append((waiting, transition))
        if events:
            try:
                await self._commit(events, state, now)
                reach("events.adopted")
            except (TooBusy, Unavailable) as error:  # the journal is full or locked; nothing was recorded or applied
                for waiting, _ in answers:
                    _refuse(waiting, error)
                self.lack_room()
                log.error("nothing can be recorded", why=str(error))
                await asyncio.sleep(_FULL_DISK_PAUSE_SECONDS)
                return
        for command in pending(state):
            if command not in pending(before):
                self._start_command(command)
        for waiting, transition in answers:
            if not waiting.answer.done():
                waiting.answer.set_result(transition)

    async def _commit(self, events: list[Event], state: State, now: float) -> None:
        entries = [entry_of(event, self._sequence + 1 + i, now) for i, event in enumerate(events)]
        try:
            await self._write(partial(self._journal.append, self._federation, entries))
        except NotLeader:
            raise
        except JournalConflict:
            log.error("another coordinator writes to this journal; ending")
            raise
        self._sequence += len(entries)
        self.state = state
        for entry, event in zip(entries, events, strict=True):
            log.debug("event", kind=entry.kind, sequence=entry.sequence)
            if isinstance(event, ClientJoined):
                self.hear(event.client.client_id)  # otherwise silence from before the join would count immediately
        if self._sequence >= self._snapshot_due_at:
            await self._save_snapshot()
        is_for_all = state.phase is Phase.FINISHED or any(
            isinstance(event, RoundOpened | StepOpened) for event in events
        )
        self.changes.announce(map(_client_of, events), is_for_all=is_for_all)

    async def _save_snapshot(self) -> None:
        try:
            await self._write(partial(self._write_snapshot, self._sequence, self.state))
        except (TooBusy, Unavailable) as error:  # the events are recorded; a restart just has more to replay
            log.warning("no snapshot", why=str(error))

    def _write_snapshot(self, sequence: int, state: State) -> None:
        # Serialize in the writer thread: the state is large (it holds all past rounds) and immutable.
        snapshot = snapshot_of(state)
        self._journal.save_snapshot(self._federation, sequence, snapshot)
        self._snapshot_due_at = sequence + max(SNAPSHOT_EVERY, len(snapshot) // SNAPSHOT_BYTES_PER_EVENT)

    async def _write(self, work: Callable[[], None]) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(self._writer, work)
        except NotLeader as error:
            self.not_first = error
            raise

    def _reject_pending(self, batch: list[_PendingRequest]) -> None:
        while not self._queue.empty():
            batch.append(self._queue.get_nowait())
        for waiting in batch:
            _refuse(waiting, _shutdown_error())


def _client_of(event: Event) -> str:
    """Return the ID of the client that an event is about, or "" if it is not about a single client."""
    return event.client.client_id if isinstance(event, ClientJoined) else getattr(event, "client_id", "")


def _refuse(waiting: _PendingRequest, error: RafloraError) -> None:
    if not waiting.answer.done():
        waiting.answer.set_exception(error)
        waiting.answer.exception()  # avoids asyncio's "never retrieved" warning if the caller has disconnected


def _shutdown_error() -> Unavailable:
    return Unavailable("the coordinator is shutting down; retry when it is back")
