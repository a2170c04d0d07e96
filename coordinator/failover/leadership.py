"""Leadership among several coordinators: renews the leader lock while serving, and detects its loss.

Clocks of different machines are never compared. The database server times out the coordinator's heartbeats, and the
coordinator times out the server's responses.
"""

import asyncio
import math
import threading
import time
from typing import NoReturn

import structlog

from raflora.common.errors import NotLeader, OnStandby, TooBusy, Unavailable
from raflora.coordinator.stores.database import SILENCE_SECONDS
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock, Term

RENEW_SECONDS = 2.0
_POLL_SECONDS = 0.5
_REMEMBERED_SECONDS = 60.0  # how long a standby is assumed to exist while the server is unreachable

log = structlog.get_logger()


class Leadership:
    """The held leader lock. A dedicated thread renews it, because the event loop can block past the timeout."""

    def __init__(self, seat: LeaderLock, journal: SqlJournal, term: Term, *, had_others: bool) -> None:
        self.term = term.number
        self.journal_name = term.journal
        self.others = 0  # the number of standby coordinators
        self._had_others = had_others  # if so, a missing standby triggers a warning
        self._has_lost_standby = False
        self._leader_lock = seat
        self._journal = journal
        self._heard_at = self._tried_at = time.monotonic()
        self._others_at = -_REMEMBERED_SECONDS
        self._failure: Exception | None = None
        self._confirming = asyncio.Lock()
        self._confirmed_at = -math.inf
        self._last_error = ""
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._renew_loop, name="first place", daemon=True)
        self._thread.start()

    def warnings(self) -> tuple[str, ...]:
        """Return a warning if there was a standby coordinator and none is left."""
        warning = "no standby coordinator is waiting to take over any more: start it again if you need failover"
        return (warning,) if self._has_lost_standby else ()

    async def watch(self) -> NoReturn:
        """Raise NotLeader as soon as this coordinator loses the leadership or should step down."""
        while self._failure is None:
            await asyncio.sleep(_POLL_SECONDS)
            now = time.monotonic()
            if now - max(self._heard_at, self._tried_at) <= SILENCE_SECONDS:
                continue
            self.hang_up()
            self._tried_at = now
            if now - self._others_at <= _REMEMBERED_SECONDS + SILENCE_SECONDS:
                raise NotLeader(
                    f"the journal's database server has not responded for {now - self._heard_at:.0f} s, and a standby "
                    "coordinator is waiting to take over"
                )
        raise self._failure

    async def confirm(self) -> None:
        """Raise Unavailable unless this coordinator was the leader at some point after the call began.

        A coordinator detects a lost lock with a short delay. The journal rejects its writes in that window, but answers
        from memory (for example, that a lease was never issued) could be stale.
        """
        called_at = time.monotonic()
        async with self._confirming:
            if self._confirmed_at < called_at:  # otherwise another caller has already checked for all waiters
                asked_at = time.monotonic()
                self._last_error = await asyncio.to_thread(self._query_leadership)
                self._confirmed_at = asked_at
            if self._last_error:
                raise OnStandby(self._last_error)

    def check(self) -> None:
        """Confirm the leadership like `confirm`, but blocking, for use in a thread."""
        if reason := self._query_leadership():
            raise OnStandby(reason)

    def hang_up(self) -> None:
        """Abort all calls that are waiting for the database server."""
        self._leader_lock.lines.hang_up()
        self._journal.lines.hang_up()

    def leave(self) -> None:
        """Release the leader lock for the next coordinator."""
        self._is_over.set()
        self._thread.join(RENEW_SECONDS)
        self._leader_lock.lines.hang_up()  # in case the thread is still waiting for the server
        self._thread.join()
        self._leader_lock.close()

    def _query_leadership(self) -> str:
        """Return why this coordinator may not be the leader, or an empty string if it is the leader."""
        try:
            first = self._leader_lock.first()
        except (TooBusy, Unavailable) as error:
            return str(error)
        is_first = first is not None and first[0] == self.term
        return "" if is_first else "another coordinator serves the federation now"

    def _renew_loop(self) -> None:
        while not self._is_over.wait(RENEW_SECONDS):
            try:
                self.others = self._leader_lock.renew(self.term)
            except (TooBusy, Unavailable) as error:
                log.warning("the first place cannot be renewed; trying again", why=str(error))
                continue
            except Exception as error:  # re-raised in the event loop by `watch`
                self._failure = error
                return
            self._heard_at = time.monotonic()
            if self.others:
                self._others_at = self._heard_at
                self._had_others = True
            self._has_lost_standby = self._had_others and not self.others
