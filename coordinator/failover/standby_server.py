"""Standby mode: wait for the leader lock, answer health checks, and reject other calls so that clients fail over."""

import asyncio
import math
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import structlog
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from raflora.common.errors import DatabaseAway, NotLeader, OnStandby, TooBusy, Unavailable
from raflora.common.transport.channel import REASON_KEY
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.failover.leadership import Leadership
from raflora.coordinator.log_throttle import LogThrottle
from raflora.coordinator.stores.database import SILENCE_SECONDS
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock, Term
from raflora.coordinator.stores.lock import StateLock
from raflora.coordinator.stores.replay import Replayed, replay
from raflora.coordinator.stores.term_folders import check_shared, enter, remove_old_terms

_INITIAL_WAIT_SECONDS = 1.0  # wait this long for a lock that is being released before entering standby mode
_ACQUIRE_SECONDS = 5.0  # per attempt; the database server responds as soon as the lock is free
_PAUSE_SECONDS = 1.0  # between attempts while the database server is unreachable
_CLEANUP_SECONDS = 60.0
_ON_STANDBY = OnStandby("this coordinator is on standby: another one serves the federation")
_DATABASE_UNREACHABLE = DatabaseAway(
    "this coordinator is waiting to take over, but the journal's database does not respond"
)
_NO_RETRY = ("grpc-retry-pushback-ms", "-1")  # disables gRPC's retries, which would get the same response

log = structlog.get_logger()


@dataclass(frozen=True)
class LeaderResources:
    """The resources of the coordinator that has become the leader."""

    folder: Path  # no other coordinator writes here
    leadership: Leadership
    replayed: Replayed  # read after the lock was acquired, so no other coordinator can have written since

    async def tidy(self, state_dir: Path) -> None:
        """Remove the files of earlier leaders once their processes have exited."""
        clear = partial(remove_old_terms, state_dir, self.folder, self.leadership.term)
        while await asyncio.to_thread(clear):  # noqa: ASYNC110 - there is no notification of their exit
            await asyncio.sleep(_CLEANUP_SECONDS)


class LeaderCandidate:
    """One coordinator's attempt to become the leader."""

    def __init__(self, config: CoordinatorConfig, journal: SqlJournal, bind: Callable[[grpc.aio.Server], str]) -> None:
        self.address = ""  # the address served in standby mode; empty if the lock was acquired right away
        self._refusal: Unavailable = _ON_STANDBY  # returned to every caller in standby mode
        self._waits_since = math.inf  # the start of the wait for the lock, counted from the server's first response
        self._throttle = LogThrottle()
        self._config = config
        self._journal = journal
        self._bind = bind
        self._leader_lock = LeaderLock(config.store.journal, config.name, socket.gethostname())
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="seat")

    @asynccontextmanager
    async def first_place(self, stopping: asyncio.Event) -> AsyncIterator[LeaderResources | None]:
        """Wait until this coordinator is the leader. Yields None if it is stopped first.

        Raises ConfigError if this coordinator could not resume from the other coordinators' state.
        """
        term = None
        try:
            term = await self._acquire(_INITIAL_WAIT_SECONDS) or await self._wait(stopping)
        finally:
            if term is None:
                self._hang_up()  # aborts the attempt in progress
            await asyncio.to_thread(self._thread.shutdown)
            if term is None:
                self._leader_lock.close()
        if term is None:
            yield None
            return
        # A dead leader's lock expires after SILENCE_SECONDS, so a longer wait means that another coordinator was alive.
        had_others = time.monotonic() - self._waits_since >= SILENCE_SECONDS
        leadership = Leadership(self._leader_lock, self._journal, term, had_others=had_others)
        try:
            started = await unless_stopped(asyncio.Event(), asyncio.to_thread(self._start_term, term), leadership)
            assert started is not None  # noqa: S101 - the event is never set
            folder, lock, replayed = started
            try:
                yield LeaderResources(folder, leadership, replayed)
            except NotLeader:
                raise  # our threads may still write to the folder, so its lock is held until the process exits
            except BaseException:
                lock.release()
                raise
            lock.release()
        finally:
            await asyncio.to_thread(leadership.leave)

    async def _acquire(self, wait_seconds: float) -> Term | None:
        return await self._query(partial(self._leader_lock.take, wait_seconds))

    async def _query[T](self, query: Callable[[], T]) -> T | None:
        """Run a query on the journal's database server. Returns None after a pause if it is unreachable or full."""
        asked_at = time.monotonic()
        try:
            answer = await self._run_watched(query)
            self._refusal = _ON_STANDBY
            self._waits_since = min(self._waits_since, asked_at)
            return answer
        except (TooBusy, Unavailable) as error:
            self._refusal = _DATABASE_UNREACHABLE
            if self._throttle.unsaid(type(error).__name__, asked_at) >= 0:
                log.warning("the journal's server cannot be reached; trying again", why=str(error))
            await asyncio.sleep(_PAUSE_SECONDS)
            return None

    async def _run_watched[T](self, query: Callable[[], T]) -> T:
        """Run a query in the thread, and close the connections whenever the response is overdue.

        libpq has no timeout for a response, and TCP keepalives do not detect a dead server behind a live proxy.
        """
        running = asyncio.get_running_loop().run_in_executor(self._thread, query)
        try:
            while True:
                await asyncio.wait({running}, timeout=_ACQUIRE_SECONDS + SILENCE_SECONDS)
                if running.done():
                    return running.result()
                self._hang_up()
        finally:
            running.cancel()

    def _hang_up(self) -> None:
        self._leader_lock.lines.hang_up()
        self._journal.lines.hang_up()

    def _start_term(self, term: Term) -> tuple[Path, StateLock, Replayed]:
        """Start the term, and return its state folder, the folder's lock and the replayed state."""
        self._journal.serve_in(term.number)
        config = self._config
        replayed = replay(self._config.name, self._journal)  # other writers are now fenced
        state = replayed.state
        has_store = bool(config.store.blobs)
        keep_rounds = config.store.keep_rounds
        folder, lock = enter(config.state_dir, term.folder, term.number, state, keep_rounds, has_store=has_store)
        if folder != config.state_dir / term.folder:
            self._leader_lock.move(term.number, "" if folder == config.state_dir else folder.name)
        log.info("this is the first coordinator", term=term.number, folder=str(folder))
        return folder, lock, replayed

    async def _wait(self, stopping: asyncio.Event) -> Term | None:
        server = grpc.aio.server()
        healthy = health.aio.HealthServicer()
        await healthy.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
        health_pb2_grpc.add_HealthServicer_to_server(healthy, server)
        server.add_generic_rpc_handlers((_RejectAllHandler(lambda: self._refusal),))
        self.address = self._bind(server)
        await server.start()
        try:
            has_checked = False
            while not stopping.is_set():
                if not has_checked:
                    has_checked = bool(await unless_stopped(stopping, self._query(self._check_leader)))
                    continue
                term = await unless_stopped(stopping, self._acquire(_ACQUIRE_SECONDS))
                if term is not None:
                    return term
            return None
        finally:
            await server.stop(None)

    def _check_leader(self) -> bool:
        """Log the current leader and return True. Raises ConfigError if this coordinator could not take over."""
        term, holder, folder = self._leader_lock.first() or (0, "", "")
        if not self._config.store.blobs:
            check_shared(self._config.state_dir / folder, replay(self._config.name, self._journal)[0])
        log.info("on standby", address=self.address, first=holder, term=term)
        return True


async def unless_stopped[T](
    stopping: asyncio.Event, work: Awaitable[T | None], leadership: Leadership | None = None
) -> T | None:
    """Return the work's result, or None as soon as `stopping` is set. Raises NotLeader if the leadership is lost."""
    task = asyncio.ensure_future(work)
    stopped = asyncio.create_task(stopping.wait())
    lost = None if leadership is None else asyncio.create_task(leadership.watch())
    waiting = {each for each in (task, stopped, lost) if each is not None}
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if lost is not None and lost.done():
            lost.result()
        return task.result() if task.done() else None
    finally:
        for each in waiting:
            each.cancel()


class _RejectAllHandler(grpc.GenericRpcHandler):
    """A gRPC handler that rejects every method of every service."""

    def __init__(self, refusal: Callable[[], Unavailable]) -> None:
        self._refusal = refusal

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:  # noqa: ARG002
        """See grpc.GenericRpcHandler."""
        return grpc.stream_stream_rpc_method_handler(self._refuse)

    async def _refuse(self, _requests: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        why = self._refusal()
        await context.abort(grpc.StatusCode.UNAVAILABLE, str(why), ((REASON_KEY, why.reason), _NO_RETRY))
