"""The journal: an append-only log of a federation's events, each durable before it is acknowledged.

The sequence number acts as a compare-and-set, so two coordinators that write to one journal conflict at the first
entry. This module does not interpret events.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote

import sqlalchemy as sql
import structlog
from sqlalchemy.engine import Connection
from sqlalchemy.engine.interfaces import DBAPICursor
from sqlalchemy.exc import DatabaseError, DBAPIError, IntegrityError, InternalError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeout

from raflora.common.errors import ConfigError, CorruptStore, JournalConflict, NotLeader, TooBusy, Unavailable
from raflora.common.system.durable import named_failures, sync_folder
from raflora.common.system.failpoints import reach
from raflora.coordinator.stores.database import (
    ENTRIES,
    LEADERS,
    SNAPSHOTS,
    OpenConnections,
    Statement,
    begin_statement,
    check_health,
    checkpoint,
    is_read_only,
    open_engine,
    prepare_schema,
    prepare_url,
    translate_server_error,
    translate_sqlite_error,
)
from raflora.coordinator.stores.entry import Entry, digest_of_text, first_link, link_of
from raflora.coordinator.stores.journal_head import Head, HeadFile

log = structlog.get_logger()
WAIT_SECONDS = 10.0  # how long to wait for the connection, or for another process that has locked the database
CHECKPOINT_EVERY = 200  # commits between checkpoints; bounds SQLite's write-ahead log unless a reader pins it
_NEWEST = (
    sql.select(ENTRIES.c.sequence, ENTRIES.c.checksum)
    .where(ENTRIES.c.federation == sql.bindparam("of"))
    .order_by(ENTRIES.c.sequence.desc())
    .limit(1)
)
_INSERT = sql.insert(ENTRIES)
# One statement for many rows on PostgreSQL. psycopg's `executemany` ends its pipeline with a Flush message, which stops
# the server's idle timer, so a leader that stalled before its commit would block every successor.
_INSERT_ARRAYS = _INSERT.from_select(
    ENTRIES.c.keys(),
    sql.select(*(sql.func.unnest(sql.bindparam(column.name, type_=sql.ARRAY(column.type))) for column in ENTRIES.c)),
)
# A shared lock: a new leader's term increment waits for appends that are in progress under the old term.
_TERM = sql.select(LEADERS.c.term).where(LEADERS.c.federation == sql.bindparam("of")).with_for_update(read=True)
PAGE_ENTRIES = 1_000  # entries per read; bounds memory use and how long a reader holds the connection


class Journal(Protocol):
    """A thread-safe, append-only list of entries per federation."""

    def append(self, federation: str, entries: Sequence[Entry]) -> None:
        """Append entries atomically and durably.

        Raises JournalConflict if the first entry does not have the next sequence number, TooBusy if the disk is full,
        StorageFailed if the disk fails, and Unavailable if the write could not be attempted.
        """

    def read(self, federation: str, after: int = 0) -> Iterator[Entry]:
        """Yield the entries after a sequence number, in order.

        Raises CorruptStore, naming the sequence number, at a gap or a corrupt entry.
        """

    def save_snapshot(self, federation: str, sequence: int, body: str) -> None:
        """Save the state after an entry, so that a restart replays only later entries. Only the latest is kept."""

    def latest_snapshot(self, federation: str) -> tuple[int, str] | None:
        """Return the sequence number and body of the latest snapshot. Raises CorruptStore if it is corrupt."""

    def close(self) -> None:
        """Close the journal. Calling this again has no effect."""


class SqlJournal:
    """A journal in SQLite (`sqlite:///FOLDER/journal.db`) or PostgreSQL.

    With SQLite, a head file per federation is kept next to the database to detect truncation.
    Raises ConfigError for an unusable URL and CorruptStore for a damaged database.
    """

    def __init__(self, url: str) -> None:
        self._address = prepare_url(url)
        self._is_file = self._address.get_backend_name() == "sqlite"
        self._engine = open_engine(self._address, WAIT_SECONDS)
        self._newest = Statement(_NEWEST, self._engine)
        self._inserts_arrays = self._engine.dialect.name == "postgresql"
        self._insert = Statement(_INSERT_ARRAYS if self._inserts_arrays else _INSERT, self._engine)
        self._select_term = Statement(_TERM, self._engine)
        self._begin = begin_statement(self._engine)
        self._term = 0  # 0 means a single coordinator, which needs no fencing
        self.lines = OpenConnections(self._engine)
        self._heads: dict[str, HeadFile] = {}
        self._appending = threading.Lock()  # keeps a commit and its head update together
        self._commits = 0  # commits made by this process
        try:
            with self._transaction() as connection:
                check_health(connection, self._address)
                prepare_schema(connection, self._address)
                reach("schema.committing")
            reach("schema.committed")
        except OperationalError as error:
            self.close()
            raise ConfigError(f"journal {self._address.database}: cannot be opened: {error.orig}") from None
        except BaseException:
            self.close()
            raise
        if self._is_file:
            sync_folder(Path(str(self._address.database)).parent)

    def serve_in(self, term: int) -> None:
        """Fence writes by this term: they raise NotLeader once a newer leader exists (see `leader_lock.py`)."""
        self._term = term

    def append(self, federation: str, entries: Sequence[Entry]) -> None:
        """See Journal."""
        if not entries:
            return
        if not self._appending.acquire(timeout=WAIT_SECONDS):
            raise Unavailable(f"journal: another thread has been writing for {WAIT_SECONDS:g} s")
        try:
            last = self._append(federation, entries)
            if self._is_file:
                # The file is preallocated. If overwriting it still needs space, the next append catches up.
                with suppress(TooBusy):
                    self._head_of(federation).advance(last)
            self._note_commit()
        except IntegrityError as error:
            # This happens only with concurrent writers that both saw the same last entry.
            raise JournalConflict(
                f"journal of {federation}: entry {entries[0].sequence} already exists: {error.orig}"
            ) from None
        finally:
            self._appending.release()

    def read(self, federation: str, after: int = 0) -> Iterator[Entry]:
        """See Journal."""
        # Read the head first: concurrent appends can then only make the journal longer than the head.
        head = self._head_of(federation).read() if self._is_file else None
        link = self._link_at(federation, after)
        self._check_head(federation, Head(after, link), head)
        while page := self._page(federation, after):
            for row in page:
                entry = Entry(row.sequence, row.at, row.kind, row.body)
                if entry.sequence != after + 1:
                    raise CorruptStore(
                        f"journal of {federation}: entry {after + 1} is missing, {entry.sequence} follows"
                    )
                if row.checksum != _link(link, entry):
                    raise CorruptStore(
                        f"journal of {federation}: entry {entry.sequence} is corrupt or does not follow entry {after} "
                        "(checksum mismatch)"
                    )
                after = entry.sequence
                link = row.checksum
                self._check_head(federation, Head(after, link), head)
                yield entry
        if head is not None and after < head.sequence:
            raise CorruptStore(
                f"journal of {federation}: it ends at entry {after}, but entry {head.sequence} was acknowledged: "
                f"{head.sequence - after} entries were lost from {self._address.database}. Restore a backup "
                f"(raflora restore), or remove {self._head_file(federation)} to continue without them"
            )

    def save_snapshot(self, federation: str, sequence: int, body: str) -> None:
        """See Journal."""
        of_federation = SNAPSHOTS.c.federation == federation
        with self._repeatable(), self._transaction() as connection:
            newest = connection.execute(sql.select(SNAPSHOTS.c.sequence).where(of_federation)).scalar() or 0
            if sequence < newest:
                return
            if self._term:
                self._check_term(federation, connection.execute(_TERM, {"of": federation}).scalar())
            connection.execute(sql.delete(SNAPSHOTS).where(of_federation))
            row = {"federation": federation, "sequence": sequence, "body": body}
            connection.execute(sql.insert(SNAPSHOTS), row | {"checksum": digest_of_text(f"{sequence}|{body}")})
            with named_failures(Path(self._address.database or "journal")):
                reach("snapshot.committing")
        reach("snapshot.committed")
        self._note_commit()

    def latest_snapshot(self, federation: str) -> tuple[int, str] | None:
        """See Journal."""
        with self._transaction() as connection:
            query = sql.select(SNAPSHOTS).where(SNAPSHOTS.c.federation == federation)
            row = connection.execute(query).one_or_none()
        if row is None:
            return None
        if row.checksum != digest_of_text(f"{row.sequence}|{row.body}"):
            raise CorruptStore(f"journal of {federation}: snapshot {row.sequence} is corrupt (checksum mismatch)")
        return row.sequence, row.body

    def close(self) -> None:
        """See Journal."""
        self._engine.dispose()

    def _append(self, federation: str, entries: Sequence[Entry]) -> Head:
        with self._quick_transaction() as cursor:
            if self._term:
                cursor.execute(self._select_term.text, self._select_term.row(of=federation))
                self._check_term(federation, (cursor.fetchone() or (None,))[0])
            cursor.execute(self._newest.text, self._newest.row(of=federation))
            row = cursor.fetchone()
            head = Head(0, first_link(federation)) if row is None else Head(*row)
            if self._is_file:
                self._head_of(federation).prepare(head)
            _check_continues(federation, head.sequence, entries)
            rows = []
            for entry in entries:
                head = Head(entry.sequence, link_of(head.checksum, entry))
                rows.append(vars(entry) | {"federation": federation, "checksum": head.checksum, "at": float(entry.at)})
            self._insert_rows(cursor, rows)
            with named_failures(Path(self._address.database or "journal")):
                reach("journal.committing")
        reach("journal.committed")
        return head

    def _insert_rows(self, cursor: DBAPICursor, rows: Sequence[dict[str, object]]) -> None:
        if self._inserts_arrays:
            columns = {name: [row[name] for row in rows] for name in rows[0]}
            cursor.execute(self._insert.text, self._insert.row(**columns))
        else:
            cursor.executemany(self._insert.text, [self._insert.row(**row) for row in rows])

    def _check_term(self, federation: str, newest: int | None) -> None:
        if newest != self._term:
            raise NotLeader(f"journal of {federation}: another coordinator leads now (term {newest}, not {self._term})")

    def _note_commit(self) -> None:
        """Checkpoint the log periodically. StorageFailed is raised even though the commit held: the next may not."""
        # The first commit also checkpoints, so that a series of short-lived processes cannot grow the log forever.
        is_due = self._commits % CHECKPOINT_EVERY == 0
        self._commits += 1
        if not (is_due and self._is_file):
            return
        database = Path(str(self._address.database))
        try:
            with named_failures(database):
                reach("journal.checkpointing")
            if not checkpoint(self._engine, self._address, WAIT_SECONDS):
                log.info("a reader keeps the journal's log from being emptied", journal=str(database))
        except (TooBusy, Unavailable, PoolTimeout) as error:  # the caller must not conclude that the commit failed
            log.warning("the journal's log could not be emptied; it is tried again later", why=str(error))
            return
        reach("journal.checkpointed")

    def _check_head(self, federation: str, found: Head, head: Head | None) -> None:
        if head is not None and head.sequence == found.sequence and head.checksum != found.checksum:
            raise CorruptStore(
                f"journal of {federation}: entry {found.sequence} differs from the acknowledged entry recorded in "
                f"{self._head_file(federation)}; does {self._address.database} belong to another state folder?"
            )

    def _link_at(self, federation: str, sequence: int) -> str:
        """Return the chain value at `sequence`, to which the next entry is linked."""
        if sequence == 0:
            return first_link(federation)
        query = sql.select(ENTRIES.c.checksum).where(ENTRIES.c.federation == federation, ENTRIES.c.sequence == sequence)
        with self._transaction() as connection:
            found = connection.execute(query).scalar()
        if found is None:
            raise CorruptStore(f"journal of {federation}: entry {sequence} is missing")
        return str(found)

    def _head_of(self, federation: str) -> HeadFile:
        if federation not in self._heads:
            self._heads[federation] = HeadFile(self._head_file(federation))
        return self._heads[federation]

    def _head_file(self, federation: str) -> Path:
        return head_file(Path(str(self._address.database)), federation)

    def _page(self, federation: str, after: int) -> Sequence[sql.Row[Any]]:
        query = (
            sql.select(ENTRIES)
            .where(ENTRIES.c.federation == federation, ENTRIES.c.sequence > after)
            .order_by(ENTRIES.c.sequence)
            .limit(PAGE_ENTRIES)
        )
        with self._transaction() as connection:
            return connection.execute(query).all()

    @contextmanager
    def _transaction(self) -> Iterator[Connection]:
        with self._named_errors():
            try:
                with self._connect(self._engine.connect) as connection, connection.begin():
                    yield connection
            except (OperationalError, InternalError) as error:
                raise (error if self._is_file else translate_server_error(error, self._address)) from error.orig

    @contextmanager
    def _repeatable(self) -> Iterator[None]:
        """Wrap an idempotent operation, for which a lost server connection is only a transient error."""
        try:
            yield
        except OperationalError as error:
            raise translate_server_error(error, self._address) from error

    @contextmanager
    def _quick_transaction(self) -> Iterator[DBAPICursor]:
        """Like `_transaction`, but on a raw driver cursor, for latency-critical appends."""
        dialect = self._engine.dialect
        is_committing = False
        with self._named_errors():
            try:
                with closing(self._connect(self._engine.raw_connection)) as connection:  # closing rolls back
                    cursor = connection.cursor()
                    if self._begin:
                        cursor.execute(self._begin)
                    try:
                        yield cursor
                    except dialect.loaded_dbapi.Error as error:
                        if is_read_only(error):
                            connection.invalidate()  # SQLAlchemy's error handler does not see a raw cursor's errors
                        raise
                    is_committing = True
                    connection.commit()
            except dialect.loaded_dbapi.Error as error:
                raised = DBAPIError.instance(None, None, error, dialect.loaded_dbapi.Error, dialect=dialect)
                # A failure before the commit is transient. After a failed commit, the outcome is unknown.
                if isinstance(raised, OperationalError | InternalError) and not self._is_file:
                    if not is_committing:
                        raise translate_server_error(raised, self._address) from error
                    if self._term:  # as after a crash, the restarted coordinator reads the outcome from the journal
                        raise NotLeader(f"lost the journal's server during a commit: {raised.orig}") from error
                raise raised from error

    def _connect[Connected](self, connect: Callable[[], Connected]) -> Connected:
        """Return a connection. Raises Unavailable if the database server is unreachable."""
        try:
            return connect()
        except OperationalError as error:
            if self._is_file:
                raise
            raise translate_server_error(error, self._address) from error

    @contextmanager
    def _named_errors(self) -> Iterator[None]:
        # The pool's single connection serializes threads, with a bounded wait.
        try:
            yield
        except PoolTimeout:
            raise Unavailable(f"journal: its connection was in use for {WAIT_SECONDS:g} s") from None
        except OperationalError as error:
            raise translate_sqlite_error(error, self._address, WAIT_SECONDS) from error
        except DatabaseError as error:
            # SQLite reports SQLITE_CORRUPT and SQLITE_NOTADB as exactly this class, the rest as subclasses.
            if type(error) is DatabaseError:
                raise CorruptStore(
                    f"journal {self._address.database}: {error.orig}; restore it from a backup"
                ) from None
            raise


def head_file(database: Path, federation: str) -> Path:
    """Return the path of a federation's head file, next to its database."""
    return database.with_name(f"{database.name}-head-{quote(federation, safe='')}")


def _check_continues(federation: str, last: int, entries: Sequence[Entry]) -> None:
    for expected, entry in enumerate(entries, start=last + 1):
        if entry.sequence != expected:
            raise JournalConflict(f"journal of {federation}: entry {entry.sequence} cannot follow entry {expected - 1}")


def _link(before: str, entry: Entry) -> str:
    try:
        return link_of(before, entry)
    except TypeError, ValueError:
        return ""  # a damaged row may hold anything in any column
