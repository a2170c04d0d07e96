"""A coordinator that waits until it is the first: it answers health checks, and sends everybody else to another one."""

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
from typing import Any, TypeVar

import grpc
import grpc.aio
import structlog
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from raflora.common.errors import DatabaseAway, NotFirst, OnStandby, TooBusy, Unavailable
from raflora.common.transport.channel import REASON_KEY
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.failover.standby import Place
from raflora.coordinator.log_throttle import LogThrottle
from raflora.coordinator.stores.database import SILENCE_SECONDS
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock, Term
from raflora.coordinator.stores.lock import StateLock
from raflora.coordinator.stores.replay import Replayed, replay
from raflora.coordinator.stores.term_folders import check_shared, clear_left, enter

_PATIENCE_SECONDS = 1.0  # for a place that is just being left: nobody need hear of it
_TAKE_SECONDS = 5.0  # of one attempt; the server wakes us as soon as the place is free
_PAUSE_SECONDS = 1.0  # while the server cannot be reached
_TIDY_SECONDS = 60.0
_ELSEWHERE = OnStandby("this coordinator is on standby: another one serves the federation")
_NOWHERE = DatabaseAway("this coordinator waits to take over, but the database that holds the journal does not answer")
_NOT_AGAIN = ("grpc-retry-pushback-ms", "-1")  # tells gRPC that the same call will get the same answer

log = structlog.get_logger()
_T = TypeVar("_T")


@dataclass(frozen=True)
class Quarters:
    """What the first coordinator works with."""

    folder: Path  # nobody else writes there
    place: Place
    replayed: Replayed  # when the place was taken: nobody else writes while it is held

    async def tidy(self, state_dir: Path) -> None:
        """Removes what the ones before have left, as soon as they have gone."""
        clear = partial(clear_left, state_dir, self.folder, self.place.term)
        while await asyncio.to_thread(clear):  # noqa: ASYNC110 - nobody says when they go
            await asyncio.sleep(_TIDY_SECONDS)


class Waiting:
    """One coordinator's way to the first place."""

    def __init__(self, config: CoordinatorConfig, journal: SqlJournal, bind: Callable[[grpc.aio.Server], str]) -> None:
        self.address = ""  # at which it answered while it waited; empty: it did not have to
        self._refusal: Unavailable = _ELSEWHERE  # of everybody who calls meanwhile
        self._waits_since = math.inf  # for somebody else to make room: since the server first answered
        self._quiet = LogThrottle()
        self._config = config
        self._journal = journal
        self._bind = bind
        self._seat = LeaderLock(config.store.journal, config.name, socket.gethostname())
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="seat")

    @asynccontextmanager
    async def first_place(self, stopping: asyncio.Event) -> AsyncIterator[Quarters | None]:
        """Waits until this is the first coordinator; None if it was to stop before.

        Raises ConfigError if it could not go on from where the others are.
        """
        term = None
        try:
            term = await self._take(_PATIENCE_SECONDS) or await self._wait(stopping)
        finally:
            if term is None:
                self._seat.lines.hang_up()  # under the attempt that is under way
            await asyncio.to_thread(self._thread.shutdown)
            if term is None:
                self._seat.close()
        if term is None:
            yield None
            return
        # A dead one's place is free after so long: who has waited longer, has waited for one that lived.
        had_others = time.monotonic() - self._waits_since >= SILENCE_SECONDS
        place = Place(self._seat, self._journal, term, had_others=had_others)
        try:
            folder, lock, replayed = await asyncio.to_thread(self._settle, term)
            try:
                yield Quarters(folder, place, replayed)
            except NotFirst:
                raise  # threads of ours may still write there: the lock goes with this process
            except BaseException:
                lock.release()
                raise
            lock.release()
        finally:
            await asyncio.to_thread(place.leave)

    async def _take(self, wait_seconds: float) -> Term | None:
        return await self._ask(partial(self._seat.take, wait_seconds))

    async def _ask(self, question: Callable[[], _T]) -> _T | None:
        """The answer of the journal's server; None, after a pause, while it is away or has no room."""
        asked_at = time.monotonic()
        try:
            answer = await asyncio.get_running_loop().run_in_executor(self._thread, question)
            self._refusal, self._waits_since = _ELSEWHERE, min(self._waits_since, asked_at)
            return answer
        except (TooBusy, Unavailable) as error:
            self._refusal = _NOWHERE
            if self._quiet.unsaid(type(error).__name__, asked_at) >= 0:
                log.warning("the journal's server cannot be reached; trying again", why=str(error))
            await asyncio.sleep(_PAUSE_SECONDS)
            return None

    def _settle(self, term: Term) -> tuple[Path, StateLock, Replayed]:
        """Where to go on, and from what."""
        self._journal.serve_in(term.number)
        config, replayed = self._config, replay(self._config.name, self._journal)  # nobody else writes from now on
        state, has_store, keep_rounds = replayed.state, bool(config.store.blobs), config.store.keep_rounds
        folder, lock = enter(config.state_dir, term.folder, term.number, state, keep_rounds, has_store=has_store)
        if folder != config.state_dir / term.folder:
            self._seat.move(term.number, "" if folder == config.state_dir else folder.name)
        log.info("this is the first coordinator", term=term.number, folder=str(folder))
        return folder, lock, replayed

    async def _wait(self, stopping: asyncio.Event) -> Term | None:
        server, healthy = grpc.aio.server(), health.aio.HealthServicer()
        await healthy.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
        health_pb2_grpc.add_HealthServicer_to_server(healthy, server)
        server.add_generic_rpc_handlers((_Elsewhere(lambda: self._refusal),))
        self.address = self._bind(server)
        await server.start()
        try:
            has_looked = False
            while not stopping.is_set():
                if not has_looked:
                    has_looked = bool(await unless(stopping, self._ask(self._look)))
                    continue
                term = await unless(stopping, self._take(_TAKE_SECONDS))
                if term is not None:
                    return term
            return None
        finally:
            await server.stop(None)

    def _look(self) -> bool:
        """Says for whom we wait; then True. Raises ConfigError if this one could not go on from there."""
        term, holder, folder = self._seat.first() or (0, "", "")
        if not self._config.store.blobs:
            check_shared(self._config.state_dir / folder, replay(self._config.name, self._journal)[0])
        log.info("on standby", address=self.address, first=holder, term=term)
        return True


async def unless(stopping: asyncio.Event, work: Awaitable[_T | None], place: Place | None = None) -> _T | None:
    """What the work brings, or None as soon as this process is to stop. Raises NotFirst if the place is lost."""
    task, stopped = asyncio.ensure_future(work), asyncio.create_task(stopping.wait())
    lost = None if place is None else asyncio.create_task(place.watch())
    waiting = {each for each in (task, stopped, lost) if each is not None}
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if lost is not None and lost.done():
            lost.result()
        return task.result() if task.done() else None
    finally:
        for each in waiting:
            each.cancel()


class _Elsewhere(grpc.GenericRpcHandler):
    """Every method of every service, refused."""

    def __init__(self, refusal: Callable[[], Unavailable]) -> None:
        self._refusal = refusal

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:  # noqa: ARG002
        """See grpc.GenericRpcHandler."""
        return grpc.stream_stream_rpc_method_handler(self._refuse)

    async def _refuse(self, _requests: Any, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        why = self._refusal()
        await context.abort(grpc.StatusCode.UNAVAILABLE, str(why), ((REASON_KEY, why.reason), _NOT_AGAIN))
