"""Leader election by a PostgreSQL advisory lock.

The leader holds the lock in a transaction that stays open. The server ends that transaction when the connection closes
or is idle for SILENCE_SECONDS, so a crashed, suspended or partitioned leader loses the lock by the server's clock
alone. The next leader increments the term, and the journal accepts entries only from the latest term (`SqlJournal`).
The lock decides which coordinator serves, and the term fences the writes of earlier leaders.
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

from raflora.common.errors import NotLeader, RafloraError, Unavailable
from raflora.common.system.failpoints import reach
from raflora.coordinator.stores.database import (
    LEADERS,
    SILENCE_SECONDS,
    OpenConnections,
    open_engine,
    prepare_url,
    public_name,
    read_schema_version,
    translate_server_error,
)

_TAKEN = "55P03"  # SQLSTATE lock_not_available
_RETAKE_SECONDS = 1.0
_PAUSE_SECONDS = 1.0
_CLAIMS = sql.text(
    "SELECT count(*) FILTER (WHERE NOT granted) AS waiting, count(*) FILTER (WHERE granted) AS held"
    " FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1"
    " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    " AND classid::bigint = :high AND objid::bigint = :low"
)
# Sessions that connect from the caller's address. A transaction that stays open does not see new sessions.
_HERE = "SELECT pid FROM pg_stat_activity WHERE client_addr IS NOT DISTINCT FROM inet_client_addr()"
_CLAIMS_HERE = sql.text(f"{_CLAIMS} AND pid IN ({_HERE})")
# An unprivileged user sees a row for each replica in pg_stat_replication, but not its sync_state.
_DURABILITY = sql.text(
    "SELECT current_setting('fsync') = 'off',"
    " current_setting('synchronous_standby_names') = '' AND EXISTS (SELECT FROM pg_stat_replication)"
)


@dataclass(frozen=True)
class Term:
    """A new leader's term, and what it inherits from the previous leader."""

    number: int  # larger than all earlier terms
    folder: str  # the previous leader's folder, relative to the state folder; empty for the state folder itself
    journal: str  # the database's canonical name, since each machine may reach it under a different one


@dataclass(frozen=True)
class LeaderStatus:
    """The state of leader election, as a coordinator that starts now would find it."""

    schema: int  # schema version of the journal; startup migrates an older one, and creates the tables if it is 0
    holder: str  # the current or most recent leader; empty if there has never been one
    is_held: bool
    others: int  # number of standbys waiting for the lock
    is_here: bool  # whether the leader or a standby runs on this machine
    is_fsync_off: bool = False
    is_replication_async: bool = False  # whether the server has replicas, and commits wait for none of them


class LeaderLock:
    """One coordinator's handle on the leader lock. The methods block on the server; call them from one thread."""

    def __init__(self, url: str, federation: str, holder: str) -> None:
        self._federation = federation
        self._holder = holder
        self._address = prepare_url(url)
        self._name = public_name(url)
        self._engine = open_engine(self._address, SILENCE_SECONDS)
        self._terms = open_engine(self._address, SILENCE_SECONDS)  # the term is committed while the lock is held
        key = hashlib.sha256(f"raflora coordinator of {federation}".encode()).digest()[:8]
        self._key = int.from_bytes(key, signed=True)
        self._halves = {"high": int.from_bytes(key[:4]), "low": int.from_bytes(key[4:])}
        self._connection: Connection | None = None
        self.lines = OpenConnections(self._engine, self._terms)

    def take(self, wait_seconds: float) -> Term | None:
        """Take the lock and start a new term, or return None on timeout. Raises Unavailable or TooBusy."""
        if not self._lock(wait_seconds):
            return None
        fields = {"term": 1, "holder": self._holder, "folder": "", "journal": self._name}
        made = insert(LEADERS).values(federation=self._federation, **fields)
        counted = made.on_conflict_do_update(
            index_elements=[LEADERS.c.federation], set_={"term": LEADERS.c.term + 1, "holder": self._holder}
        ).returning(LEADERS.c.term, LEADERS.c.folder, LEADERS.c.journal)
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
        """Keep the lock alive and return the number of waiting standbys.

        A lost connection is reopened. Raises NotLeader if another coordinator has become the leader, and Unavailable if
        that cannot be determined now.
        """
        try:
            if self._connection is None:
                if not self._lock(_RETAKE_SECONDS):
                    self.check(term)
                    raise Unavailable("another coordinator is about to become the leader")
                self.check(term)
            with self._named():
                return int(self._held.execute(_CLAIMS, self._halves).one().waiting)
        except RafloraError:
            self.leave()
            raise

    def check(self, term: int) -> None:
        """Raise NotLeader unless `term` is the latest term."""
        first = self.first()
        if first is None or first[0] != term:
            self.leave()
            raise NotLeader(f"{first[1] if first else 'nobody'} is now the leader of {self._federation}")

    def first(self) -> tuple[int, str, str] | None:
        """Return the term, holder and folder of the most recent leader, or None if there has never been one."""
        query = sql.select(LEADERS.c.term, LEADERS.c.holder, LEADERS.c.folder).where(
            LEADERS.c.federation == self._federation
        )
        with self._named(), self._terms.begin() as connection:
            row = connection.execute(query).one_or_none()
        return None if row is None else (row.term, row.holder, row.folder)

    def look(self) -> LeaderStatus:
        """Return the election status without changing anything. Raises the errors that startup would raise."""
        holder = sql.select(LEADERS.c.holder).where(LEADERS.c.federation == self._federation)
        with self._named(), self._terms.connect() as connection:
            schema = read_schema_version(connection, self._address)
            claims = connection.execute(_CLAIMS, self._halves).one()
            has_seats = sql.inspect(connection).has_table(LEADERS.name)
            last = (connection.execute(holder).scalar() if has_seats else None) or ""
            is_here = any(connection.execute(_CLAIMS_HERE, self._halves).one())
            durability = connection.execute(_DURABILITY).one()
            return LeaderStatus(schema, last, claims.held > 0, claims.waiting, is_here, *durability)

    def move(self, term: int, folder: str) -> None:
        """Record the leader's new folder. Raises NotLeader if `term` is no longer the latest term."""
        mine = sql.and_(LEADERS.c.federation == self._federation, LEADERS.c.term == term)
        with self._named(), self._terms.begin() as connection:
            if connection.execute(sql.update(LEADERS).where(mine).values(folder=folder)).rowcount != 1:
                raise NotLeader(f"another coordinator is now the leader of {self._federation}")
        reach("seat.moved")

    def leave(self) -> None:
        """Release the lock immediately. Calling this again has no effect."""
        connection = self._connection
        self._connection = None
        if connection is not None:
            with suppress(Exception):  # a broken connection has already lost the lock
                connection.invalidate()
            with suppress(Exception):
                connection.close()

    def close(self) -> None:
        """Release the lock and close all connections."""
        self.leave()
        self._engine.dispose()
        self._terms.dispose()

    def _lock(self, wait_seconds: float) -> bool:
        try:
            with self._named():
                self._connection = self._engine.connect()
                self._connection.begin()
                # Transaction-local settings, so that a connection pooler can safely reuse the connection.
                self._set_local("statement_timeout", "0")  # the server's default could end the wait early
                self._set_local("lock_timeout", f"{max(1, round(wait_seconds * 1000))}ms")
                self._connection.execute(sql.select(sql.func.pg_advisory_xact_lock(self._key)))
        except Unavailable as error:
            self.leave()
            if isinstance(error.__cause__, DBAPIError) and getattr(error.__cause__.orig, "sqlstate", None) == _TAKEN:
                return False
            raise
        except BaseException:
            self.leave()
            raise
        return True

    @property
    def _held(self) -> Connection:
        if self._connection is None:
            raise Unavailable("the leader lock is not held")
        return self._connection

    @contextmanager
    def _named(self) -> Iterator[None]:
        """Convert transient server failures to Unavailable or TooBusy."""
        try:
            yield
        except PoolTimeout:
            raise Unavailable(f"journal: its server has not answered for {SILENCE_SECONDS:g} s") from None
        except (OperationalError, InternalError) as error:
            raise translate_server_error(error, self._address) from error

    def _set_local(self, name: str, value: str) -> None:
        self._held.execute(sql.select(sql.func.set_config(name, value, True)))


def folder_of(url: str, federation: str) -> str:
    """Return the leader's folder relative to the state folder (empty for that folder itself). Raises Unavailable."""
    with closing(LeaderLock(url, federation, "")) as lock:
        return (lock.first() or (0, "", ""))[2]


def wait_for_server(url: str) -> None:
    """Block until the journal's database server accepts a connection."""
    engine = open_engine(prepare_url(url), SILENCE_SECONDS)
    while True:
        with suppress(DBAPIError), engine.connect():
            return
        time.sleep(_PAUSE_SECONDS)
