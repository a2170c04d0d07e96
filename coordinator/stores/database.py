"""The database under a journal: its URL, its settings, its tables and their versions, its failures by name.

Nothing here decides which entry may follow which, and nothing here knows what an entry means.
"""

import logging
import os
import socket
import sqlite3
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar, cast

import sqlalchemy as sql
from sqlalchemy.engine import URL, Connection, Engine, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, OperationalError, ProgrammingError
from sqlalchemy.pool import QueuePool
from sqlalchemy.sql.compiler import SQLCompiler

from raflora.common.errors import ConfigError, CorruptStore, RafloraError, StorageFailed, TooBusy, Unavailable
from raflora.common.system.failpoints import reach
from raflora.coordinator.stores.entry import Entry, digest_of_text, first_link, link_of, text_of

SCHEMA_VERSION = 2  # 1: a checksum covers its own entry; 2: it covers all entries before too
_METADATA = sql.MetaData()
_SCHEMA = sql.Table("raflora_schema", _METADATA, sql.Column("version", sql.Integer, primary_key=True))
ENTRIES = sql.Table(
    "journal",
    _METADATA,
    sql.Column("federation", sql.Text, primary_key=True),
    sql.Column("sequence", sql.BigInteger, primary_key=True, autoincrement=False),
    sql.Column("at", sql.Double, nullable=False),
    sql.Column("kind", sql.Text, nullable=False),
    sql.Column("body", sql.Text, nullable=False),
    sql.Column("checksum", sql.Text, nullable=False),
)
SNAPSHOTS = sql.Table(
    "snapshot",
    _METADATA,
    sql.Column("federation", sql.Text, primary_key=True),
    sql.Column("sequence", sql.BigInteger, nullable=False),
    sql.Column("body", sql.Text, nullable=False),
    sql.Column("checksum", sql.Text, nullable=False),
)
# Who writes to a journal in PostgreSQL, where several may want to (`seat.py`).
_OF_SEVERAL = sql.MetaData()
SEATS = sql.Table(
    "coordinator_seat",
    _OF_SEVERAL,
    sql.Column("federation", sql.Text, primary_key=True),
    sql.Column("term", sql.BigInteger, nullable=False),  # counted up by whoever becomes the first
    sql.Column("holder", sql.Text, nullable=False),  # its machine, for people
    sql.Column("folder", sql.Text, nullable=False),  # where it keeps its files, below the state folder
    sql.Column("journal", sql.Text, nullable=False),  # this database, as the very first one called it
)
_SCHEMA_LOCK = 0x7261666C6F7261  # of PostgreSQL: two that start at once would both make the tables
SILENCE_SECONDS = 8.0  # of a connection in a transaction, after which PostgreSQL ends both
CONNECT_SECONDS = 5
BEGIN = "BEGIN IMMEDIATE"  # of SQLite; other drivers begin by themselves
_PRAGMAS = (
    "PRAGMA journal_mode = WAL",
    "PRAGMA synchronous = FULL",  # NORMAL may lose what was already answered
    "PRAGMA foreign_keys = ON",
    "PRAGMA mmap_size = 0",  # a stray write through a map would end up in the file
    "PRAGMA trusted_schema = OFF",
    # By itself SQLite checkpoints inside a commit, and says nothing when that fails: `checkpoint` does.
    "PRAGMA wal_autocheckpoint = 0",
)
logging.getLogger("sqlalchemy.pool").setLevel(logging.CRITICAL)  # it tells of a lost connection at length, and so do we
_Operational = TypeVar("_Operational", OperationalError, sqlite3.OperationalError)
# Classes of SQLSTATE: connections, an operator's intervention, a transaction that was silent; resources.
_GONE, _NO_ROOM = ("08", "57P", "25P03"), "53"
_FORBIDDEN = "42501"  # SQLSTATE of what this user may not do
_LIBPQ = frozenset({"postgresql", "postgresql+psycopg", "postgresql+psycopg2"})  # drivers that take its options
_MIGRATED_AT_ONCE = 1_000  # rows; bounds the memory
# What keeps a database from being opened at all; every other failure of SQLite means that it is not what it was.
_CANNOT_OPEN = frozenset({sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_AUTH})


def public_name(url: str) -> str:
    """Which database a URL names, without user, password and options; for people, and to tell databases apart."""
    address = _address_of(url)
    where = f"{address.host or ''}{f':{address.port}' if address.port else ''}"
    return f"{address.get_backend_name()}://{where}/{address.database or ''}"


def sqlite_file(url: str) -> Path | None:
    """The file of an SQLite URL, None for any other database. Raises ConfigError for what is no URL."""
    address = _address_of(url)
    return Path(address.database) if address.get_backend_name() == "sqlite" and address.database else None


def prepared(url: str) -> URL:
    """The address; for SQLite its file is there and nobody else's to read (the enrolment keys are inside)."""
    address = _address_of(url)
    if address.get_backend_name() == "sqlite":
        if address.database in {None, "", ":memory:"}:
            raise ConfigError(f"journal: {url!r} names no file, so nothing would survive a restart")
        file = Path(str(address.database))
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"journal: {file.parent} cannot be made: {error.strerror}") from None
        try:
            # SQLite gives its -wal and -shm files the same mode.
            os.close(os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        except OSError as error:
            raise ConfigError(f"journal {file}: cannot be opened: {error.strerror}") from None
    return address


def open_engine(address: URL, wait_seconds: float) -> Engine:
    """One connection, which is the lock between threads; every transaction takes the writer's place at its begin."""
    try:
        engine = sql.create_engine(
            address,
            poolclass=QueuePool,
            pool_size=1,
            max_overflow=0,
            pool_timeout=wait_seconds,
            pool_pre_ping=True,
            connect_args=_patience(address),
        )
    except (ImportError, ArgumentError) as error:
        raise ConfigError(f"journal: {address.drivername} cannot be used: {error}") from None
    if engine.dialect.name == "sqlite":

        def configure(connection: sqlite3.Connection, _record: object) -> None:
            # Python's own transaction control begins too late: a SELECT before the INSERT would stand outside.
            connection.isolation_level = None
            for pragma in (f"PRAGMA busy_timeout = {round(wait_seconds * 1000)}", *_PRAGMAS):
                connection.execute(pragma).close()

        sql.event.listen(engine, "connect", configure)
        sql.event.listen(engine, "begin", _begin_immediate)
    elif engine.dialect.name == "postgresql":
        sql.event.listen(engine, "connect", _bound_silence)
    return engine


class Lines:
    """The connections of some engines to their server."""

    def __init__(self, *engines: Engine) -> None:
        self._open: deque[Any] = deque(maxlen=2 * len(engines))  # of the driver; an engine has one, and makes it anew
        for engine in engines:
            sql.event.listen(engine, "connect", lambda line, _: self._open.append(line))

    def hang_up(self) -> None:
        """Ends them under whoever waits for an answer, which may never come. From any thread."""
        for line in tuple(self._open):
            with (
                suppress(Exception),
                socket.socket(fileno=os.dup(line.fileno())) as wire,
            ):  # closed, or another driver's
                wire.shutdown(socket.SHUT_RDWR)


class Statement:
    """A statement as the driver takes it: SQLAlchemy's own way from it to the driver takes longer than SQLite does."""

    def __init__(self, statement: sql.Executable, engine: Engine) -> None:
        compiled = cast(SQLCompiler, statement.compile(dialect=engine.dialect))  # type: ignore[attr-defined]
        self.text = str(compiled)
        self._constants = {name: value for name, value in compiled.params.items() if value is not None}
        self._order = compiled.positiontup

    def row(self, **values: object) -> Any:
        """The values, in the form and order in which the driver expects them."""
        values |= self._constants
        return values if self._order is None else [values[name] for name in self._order]


def checkpoint(engine: Engine, address: URL, wait_seconds: float) -> bool:
    """Copies SQLite's write-ahead log into the database, durably, so that the log can begin anew.

    Says whether all of it was copied. Never waits for a reader: what one still needs stays in the log.
    Raises StorageFailed, CorruptStore, TooBusy, Unavailable.
    """
    connection = engine.raw_connection()  # the statement must stand outside of a transaction
    try:
        _, in_log, copied = connection.cursor().execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
    except sqlite3.OperationalError as error:
        raise named(error, address, wait_seconds) from error
    finally:
        connection.close()
    return bool(in_log == copied)


def check_health(connection: Connection, address: URL) -> None:
    """Raises CorruptStore for a database that is damaged, ConfigError where it could not be kept safe."""
    if connection.dialect.name != "sqlite":
        return
    mode = connection.exec_driver_sql("PRAGMA journal_mode").scalar()
    if mode != "wal":
        raise ConfigError(f"journal {address.database}: its file system allows no write-ahead log (mode {mode})")
    # Not quick_check: that leaves the indices out, and entries are found through one.
    found = connection.exec_driver_sql("PRAGMA integrity_check(1)").scalar()
    if found != "ok":
        raise CorruptStore(f"journal {address.database}: {found}; restore it from a backup")


def prepare_schema(connection: Connection, address: URL) -> None:
    """Makes the tables, or brings older ones forward; in the caller's transaction, so whole or not at all.

    Raises ConfigError if they are another version's, or if this user may not.
    """
    with _allowed(address):
        if connection.dialect.name == "postgresql":
            connection.execute(sql.select(sql.func.pg_advisory_xact_lock(_SCHEMA_LOCK)))
            _OF_SEVERAL.create_all(connection)
        if not sql.inspect(connection).has_table(_SCHEMA.name):
            _METADATA.create_all(connection)
            connection.execute(sql.insert(_SCHEMA), {"version": SCHEMA_VERSION})
        if _version_of(connection, address) == 1:
            _chain_entries(connection)
            connection.execute(sql.update(_SCHEMA).values(version=SCHEMA_VERSION))
            reach("schema.migrated")


def look_at_schema(connection: Connection, address: URL) -> int:
    """The version of the tables in a PostgreSQL, 0 if there are none: what `prepare_schema` would begin with.

    Only reads. Raises ConfigError as that would.
    """
    with _allowed(address):
        there = sql.inspect(connection)
        has_tables = there.has_table(_SCHEMA.name)
        if not (has_tables and there.has_table(SEATS.name)):
            may_make = sql.func.has_schema_privilege(sql.func.current_schema(), "CREATE")
            if not connection.execute(sql.select(may_make)).scalar():
                raise _forbidden(address, "this user may make no tables there")
        return _version_of(connection, address) if has_tables else 0


def _version_of(connection: Connection, address: URL) -> int:
    version = connection.execute(sql.select(sql.func.max(_SCHEMA.c.version))).scalar()
    if version not in {1, SCHEMA_VERSION}:
        raise ConfigError(f"journal {address.database}: has schema {version}, but this raflora reads {SCHEMA_VERSION}")
    return int(version)


@contextmanager
def _allowed(address: URL) -> Iterator[None]:
    """What this user may not do comes out as ConfigError."""
    try:
        yield
    except ProgrammingError as error:
        if getattr(error.orig, "sqlstate", None) != _FORBIDDEN:
            raise
        raise _forbidden(address, _first_line(error)) from None


def _forbidden(address: URL, why: str) -> ConfigError:
    return ConfigError(
        f"journal {public_name(address.render_as_string(hide_password=False))}: {why}; let its user make tables "
        "(GRANT ALL ON SCHEMA public TO USER), or name the user who made them"
    )


def named(error: _Operational, address: URL, wait_seconds: float) -> RafloraError | _Operational:
    """What went wrong with SQLite, as a type; another database's error stays what it is."""
    if address.get_backend_name() != "sqlite":
        return error
    # The low byte is the primary code, the rest says which of many input/output errors it was.
    cause = error.orig if isinstance(error, OperationalError) else error
    code = getattr(cause, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
    where = f"journal {address.database}"
    if code & 0xFF in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
        return Unavailable(f"{where}: another process has locked it for {wait_seconds:g} s")
    if code & 0xFF == sqlite3.SQLITE_FULL or code == sqlite3.SQLITE_IOERR_SHMSIZE:  # the log's index needs room too
        return TooBusy(f"{where}: the disk is full; try again later")
    if code & 0xFF == sqlite3.SQLITE_IOERR:
        return StorageFailed(f"{where}: the disk did not keep what it was given: {cause}")
    if code & 0xFF in _CANNOT_OPEN:
        return error
    return CorruptStore(f"{where}: {cause}; restore it from a backup")


def away(error: DBAPIError, address: URL) -> RafloraError | DBAPIError:
    """What to call the failure of a database server that was not told to commit yet, so that nothing is recorded."""
    state = getattr(error.orig, "sqlstate", None) or ""  # of the SQL standard; none: there was no connection
    why = f"journal {public_name(address.render_as_string(hide_password=False))}"
    if state.startswith(_NO_ROOM):
        return TooBusy(f"{why}: the server has no room: {_first_line(error)}")
    return Unavailable(f"{why}: out of reach: {_first_line(error)}") if not state or state.startswith(_GONE) else error


def _first_line(error: DBAPIError) -> str:
    return str(error.orig).strip().partition("\n")[0]


def _patience(address: URL) -> dict[str, int]:
    """For PostgreSQL's own library, which may wait for minutes for a machine that is not there."""
    is_bounded = address.drivername in _LIBPQ and "connect_timeout" not in address.query
    return {"connect_timeout": CONNECT_SECONDS} if is_bounded else {}


def _bound_silence(connection: Any, _record: object) -> None:
    """A coordinator that sleeps in the middle of a transaction must not keep its successor out."""
    with closing(connection.cursor()) as cursor:
        cursor.execute(f"SET idle_in_transaction_session_timeout = {round(SILENCE_SECONDS * 1000)}")
    connection.commit()


def _begin_immediate(connection: Connection) -> None:
    connection.exec_driver_sql(BEGIN)


def _address_of(url: str) -> URL:
    try:
        return make_url(url)
    except ArgumentError:
        # The text is not repeated: it may hold a password.
        raise ConfigError("journal: not a database URL, such as sqlite:///state/journal.db") from None


def _chain_entries(connection: Connection) -> None:
    """From schema 1 to 2: checks every entry as version 1 did, then binds it to those before."""
    for federation in connection.execute(sql.select(ENTRIES.c.federation).distinct()).scalars().all():
        before, sequence = first_link(federation), 0
        while rows := connection.execute(
            sql.select(ENTRIES)
            .where(ENTRIES.c.federation == federation, ENTRIES.c.sequence > sequence)
            .order_by(ENTRIES.c.sequence)
            .limit(_MIGRATED_AT_ONCE)
        ).all():
            changes = []
            for row in rows:
                entry = Entry(row.sequence, row.at, row.kind, row.body)
                if entry.sequence != sequence + 1 or row.checksum != digest_of_text(text_of(entry)):
                    raise CorruptStore(
                        f"journal of {federation}: entry {sequence + 1} is missing or not what was written (checksum)"
                    )
                sequence, before = entry.sequence, link_of(before, entry)
                changes.append({"of": federation, "number": sequence, "checksum": before})
            connection.execute(
                sql.update(ENTRIES)
                .where(
                    ENTRIES.c.federation == sql.bindparam("of"),
                    ENTRIES.c.sequence == sql.bindparam("number"),
                )
                .values(checksum=sql.bindparam("checksum")),
                changes,
            )
            reach("schema.migrating")
