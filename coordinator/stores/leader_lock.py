"""The first place among the coordinators of one federation: PostgreSQL gives it to one of them at a time.

It is an advisory lock of a transaction that stays open. The server ends that transaction with its connection, and when
it has heard nothing on it for SILENCE_SECONDS: whoever died, sleeps or is cut off makes room, by the server's clock
alone. The next one counts the term up, and the journal takes entries of the newest term only (`SqlJournal`): the lock
decides who works, and the term who may write.
"""

import hashlib
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass

import sqlalchemy as sql
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError, InternalError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeout

from raflora.common.errors import NotFirst, RafloraError, Unavailable
from raflora.common.system.failpoints import reach
from raflora.coordinator.stores.database import (
    SEATS,
    SILENCE_SECONDS,
    Lines,
    away,
    look_at_schema,
    open_engine,
    prepared,
    public_name,
)

_TAKEN = "55P03"  # SQLSTATE of a lock that was not free in time
_RETAKE_SECONDS = 1.0
_PAUSE_SECONDS = 1.0
_CLAIMS = sql.text(
    "SELECT count(*) FILTER (WHERE NOT granted) AS waiting, count(*) FILTER (WHERE granted) AS held"
    " FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1"
    " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    " AND classid::bigint = :high AND objid::bigint = :low"
)
# Of processes that reach the server from the same address as who asks. A transaction that stays open sees no new ones.
_HERE = "SELECT pid FROM pg_stat_activity WHERE client_addr IS NOT DISTINCT FROM inet_client_addr()"
_CLAIMS_HERE = sql.text(f"{_CLAIMS} AND pid IN ({_HERE})")


@dataclass(frozen=True)
class Term:
    """What the first one is told when it becomes that."""

    number: int  # larger than that of all before
    folder: str  # where the one before kept its files, below the state folder; empty: in it
    journal: str  # the database's name, the same for all: each machine may reach it by another


@dataclass(frozen=True)
class LeaderStatus:
    """What a coordinator that starts now would find."""

    schema: int  # of the journal's tables; an older one is brought forward by the start; 0: it makes them
    holder: str  # whose the first place is, or was last; empty: nobody ever had it
    is_held: bool
    others: int  # who wait for it
    is_here: bool  # whether one of all these runs on this machine


class LeaderLock:
    """One coordinator's claim. Its methods wait for the server, so call them from one thread."""

    def __init__(self, url: str, federation: str, holder: str) -> None:
        self._federation = federation
        self._holder = holder
        self._address, self._name = prepared(url), public_name(url)
        self._engine = open_engine(self._address, SILENCE_SECONDS)
        self._terms = open_engine(self._address, SILENCE_SECONDS)  # the term is committed while the lock is held
        key = hashlib.sha256(f"raflora coordinator of {federation}".encode()).digest()[:8]
        self._key = int.from_bytes(key, signed=True)
        self._halves = {"high": int.from_bytes(key[:4]), "low": int.from_bytes(key[4:])}
        self._connection: Connection | None = None
        self.lines = Lines(self._engine, self._terms)

    def take(self, wait_seconds: float) -> Term | None:
        """The new term, or None if the place was not free in time. Raises Unavailable, TooBusy."""
        if not self._lock(wait_seconds):
            return None
        fields = {"term": 1, "holder": self._holder, "folder": "", "journal": self._name}
        made = insert(SEATS).values(federation=self._federation, **fields)
        counted = made.on_conflict_do_update(
            index_elements=[SEATS.c.federation], set_={"term": SEATS.c.term + 1, "holder": self._holder}
        ).returning(SEATS.c.term, SEATS.c.folder, SEATS.c.journal)
        try:
            reach("seat.locked")
            with self._named(), self._terms.begin() as connection:
                term = Term(*connection.execute(counted).one())
        except BaseException:
            self.leave()
            raise
        reach("seat.taken")
        return term

    def renew(self, term: int) -> int:
        """Says that this one is still here; how many others wait for the place.

        A connection that was lost is made anew. Raises NotFirst if somebody else has become the first meanwhile,
        Unavailable if that cannot be told now.
        """
        try:
            if self._connection is None:
                if not self._lock(_RETAKE_SECONDS):
                    self.check(term)
                    raise Unavailable("another coordinator is about to become the first one")
                self.check(term)
            with self._named():
                return int(self._held.execute(_CLAIMS, self._halves).one().waiting)
        except RafloraError:
            self.leave()
            raise

    def check(self, term: int) -> None:
        """Raises NotFirst unless this is the newest term."""
        first = self.first()
        if first is None or first[0] != term:
            self.leave()
            raise NotFirst(f"{first[1] if first else 'nobody'} is the first coordinator of {self._federation} now")

    def first(self) -> tuple[int, str, str] | None:
        """Term, holder and folder of the one who became the first last."""
        query = sql.select(SEATS.c.term, SEATS.c.holder, SEATS.c.folder).where(SEATS.c.federation == self._federation)
        with self._named(), self._terms.begin() as connection:
            row = connection.execute(query).one_or_none()
        return None if row is None else (row.term, row.holder, row.folder)

    def look(self) -> LeaderStatus:
        """Only reads. Raises what the start would raise."""
        holder = sql.select(SEATS.c.holder).where(SEATS.c.federation == self._federation)
        with self._named(), self._terms.connect() as connection:
            schema = look_at_schema(connection, self._address)
            claims = connection.execute(_CLAIMS, self._halves).one()
            has_seats = sql.inspect(connection).has_table(SEATS.name)
            last = (connection.execute(holder).scalar() if has_seats else None) or ""
            is_here = any(connection.execute(_CLAIMS_HERE, self._halves).one())
            return LeaderStatus(schema, last, claims.held > 0, claims.waiting, is_here)

    def move(self, term: int, folder: str) -> None:
        """Notes where the first one keeps its files from now on. Raises NotFirst."""
        mine = sql.and_(SEATS.c.federation == self._federation, SEATS.c.term == term)
        with self._named(), self._terms.begin() as connection:
            if connection.execute(sql.update(SEATS).where(mine).values(folder=folder)).rowcount != 1:
                raise NotFirst(f"another coordinator of {self._federation} is the first one now")
        reach("seat.moved")

    def leave(self) -> None:
        """Makes room at once; a second call does nothing."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(Exception):  # what is broken is left already
                connection.invalidate()
            with suppress(Exception):
                connection.close()

    def close(self) -> None:
        """Leaves, and ends the connections."""
        self.leave()
        self._engine.dispose()
        self._terms.dispose()

    def _lock(self, wait_seconds: float) -> bool:
        try:
            with self._named():
                self._connection = self._engine.connect()
                self._connection.begin()
                # Of this transaction alone, so that a pool between us and the server may hand the connection on.
                self._set_local("idle_in_transaction_session_timeout", SILENCE_SECONDS)
                self._set_local("lock_timeout", wait_seconds)
                self._connection.execute(sql.select(sql.func.pg_advisory_xact_lock(self._key)))
        except OperationalError as error:
            self.leave()
            if getattr(error.orig, "sqlstate", None) == _TAKEN:
                return False
            raise
        except BaseException:
            self.leave()
            raise
        return True

    @property
    def _held(self) -> Connection:
        if self._connection is None:
            raise Unavailable("the first coordinator's place is not held")
        return self._connection

    @contextmanager
    def _named(self) -> Iterator[None]:
        """What goes wrong with the server comes out as Unavailable, but for a lock that is not free."""
        try:
            yield
        except PoolTimeout:
            raise Unavailable(f"journal: its server has not answered for {SILENCE_SECONDS:g} s") from None
        except (OperationalError, InternalError) as error:
            raise away(error, self._address) from error

    def _set_local(self, name: str, seconds: float) -> None:
        self._held.execute(sql.select(sql.func.set_config(name, f"{max(1, round(seconds * 1000))}ms", True)))


def folder_of(url: str, federation: str) -> str:
    """Where the first coordinator keeps its files, below the state folder; empty: in it. Raises Unavailable."""
    with closing(LeaderLock(url, federation, "")) as seat:
        return (seat.first() or (0, "", ""))[2]


def wait_for_server(url: str) -> None:
    """Until the journal's server answers."""
    engine = open_engine(prepared(url), SILENCE_SECONDS)
    while True:
        with suppress(DBAPIError), engine.connect():
            return
        time.sleep(_PAUSE_SECONDS)
