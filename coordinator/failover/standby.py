"""One of several coordinators: holds the first place while it serves, and notices when that is lost.

Nothing here compares times of two machines: the journal's server waits for a sign of life, and so do we for its answer.
"""

import asyncio
import math
import threading
import time
from typing import NoReturn

import structlog

from raflora.common.errors import NotFirst, OnStandby, TooBusy, Unavailable
from raflora.coordinator.stores.database import SILENCE_SECONDS
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock, Term

RENEW_SECONDS = 2.0
_LOOK_SECONDS = 0.5
_REMEMBERED_SECONDS = 60.0  # that another one was waiting, while the server cannot be asked

log = structlog.get_logger()


class Place:
    """The first place, renewed by a thread of its own: the event loop may be busy for longer than the server waits."""

    def __init__(self, seat: LeaderLock, journal: SqlJournal, term: Term, *, had_others: bool) -> None:
        self.term = term.number
        self.journal_name = term.journal
        self.others = 0  # who wait for it
        self._had_others = had_others  # so that there should be another one
        self._is_alone = False
        self._seat = seat
        self._journal = journal
        self._heard_at = self._tried_at = time.monotonic()
        self._others_at = -_REMEMBERED_SECONDS
        self._failure: Exception | None = None
        self._asking, self._asked_at, self._doubt = asyncio.Lock(), -math.inf, ""
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._keep, name="first place", daemon=True)
        self._thread.start()

    def warnings(self) -> tuple[str, ...]:
        """What its operator should look at."""
        return (
            ("no other coordinator waits to take over any more: start it again, if there should be one",)
            if self._is_alone
            else ()
        )

    async def watch(self) -> NoReturn:
        """Raises NotFirst as soon as this coordinator is not the first any more, or had better not be."""
        while self._failure is None:
            await asyncio.sleep(_LOOK_SECONDS)
            now = time.monotonic()
            if now - max(self._heard_at, self._tried_at) <= SILENCE_SECONDS:
                continue
            self.hang_up()
            self._tried_at = now
            if now - self._others_at <= _REMEMBERED_SECONDS + SILENCE_SECONDS:
                raise NotFirst(
                    f"nothing was heard from the journal's server for {now - self._heard_at:.0f} s, and another "
                    "coordinator waits to take over"
                )
        raise self._failure

    async def confirm(self) -> None:
        """Raises Unavailable unless this was the first coordinator after the call began.

        Whoever lost the place learns it a moment late. What is recorded meanwhile is refused by the journal; what
        only memory says, as that a lease was never given, another coordinator may know better.
        """
        called_at = time.monotonic()
        async with self._asking:
            if self._asked_at < called_at:  # else somebody has asked for all who waited
                asked_at = time.monotonic()
                self._doubt = await asyncio.to_thread(self._doubted)
                self._asked_at = asked_at
            if self._doubt:
                raise OnStandby(self._doubt)

    def check(self) -> None:
        """The same for a thread."""
        if doubt := self._doubted():
            raise OnStandby(doubt)

    def hang_up(self) -> None:
        """Ends whatever waits for the server."""
        self._seat.lines.hang_up()
        self._journal.lines.hang_up()

    def leave(self) -> None:
        """Makes room for the next one."""
        self._is_over.set()
        self._thread.join(RENEW_SECONDS)
        self._seat.lines.hang_up()  # of a thread that still waits
        self._thread.join()
        self._seat.close()

    def _doubted(self) -> str:
        """Why this may not be the first coordinator; empty: it is."""
        try:
            first = self._seat.first()
        except (TooBusy, Unavailable) as error:
            return str(error)
        is_first = first is not None and first[0] == self.term
        return "" if is_first else "another coordinator serves the federation now"

    def _keep(self) -> None:
        while not self._is_over.wait(RENEW_SECONDS):
            try:
                self.others = self._seat.renew(self.term)
            except (TooBusy, Unavailable) as error:
                log.warning("the first place cannot be renewed; trying again", why=str(error))
                continue
            except Exception as error:  # handed on to the event loop
                self._failure = error
                return
            self._heard_at = time.monotonic()
            if self.others:
                self._others_at, self._had_others = self._heard_at, True
            self._is_alone = self._had_others and not self.others
