"""The journal's database layer: URLs, connection settings, tables, schema versions and error translation.

This module neither orders entries nor interprets them.
"""

import logging
import os
import socket
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import sqlalchemy as sql
from sqlalchemy.engine import URL, Connection, Engine, ExceptionContext, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, OperationalError, ProgrammingError
from sqlalchemy.pool import QueuePool
from sqlalchemy.sql.compiler import SQLCompiler

from raflora.common.errors import ConfigError, CorruptStore, RafloraError, StorageFailed, TooBusy, Unavailable
from raflora.common.system.failpoints import reach
from raflora.coordinator.stores.entry import Entry, digest_of_text, first_link, link_of, text_of

SCHEMA_VERSION = 2  # in version 1 a checksum covers one entry; in version 2 it also covers all earlier entries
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
# The current leader of each federation in PostgreSQL, where several coordinators may run (see `leader_lock.py`).
_LEADER_METADATA = sql.MetaData()
LEADERS = sql.Table(
    "coordinator_seat",
    _LEADER_METADATA,
    sql.Column("federation", sql.Text, primary_key=True),
    sql.Column("term", sql.BigInteger, nullable=False),  # incremented by each new leader
    sql.Column("holder", sql.Text, nullable=False),  # the leader's machine, for display
    sql.Column("folder", sql.Text, nullable=False),  # the leader's folder, relative to the state folder
    sql.Column("journal", sql.Text, nullable=False),  # this database's name, as recorded by the very first leader
)
_SCHEMA_LOCK = 0x7261666C6F7261  # PostgreSQL advisory lock, so that concurrent starts do not both create the tables
SILENCE_SECONDS = 8.0  # PostgreSQL terminates a connection that is idle in a transaction for this long
CONNECT_SECONDS = 5
# A machine that loses power sends no reset, and by default the kernel probes a silent connection only after two hours.
_KEEPALIVE = {"keepalives_idle": 5, "keepalives_interval": 2, "keepalives_count": 3, "tcp_user_timeout": 11_000}
BEGIN = "BEGIN IMMEDIATE"  # for SQLite; other drivers begin transactions implicitly
_PRAGMAS = (
    "PRAGMA journal_mode = WAL",
    "PRAGMA synchronous = FULL",  # NORMAL can lose acknowledged commits
    "PRAGMA foreign_keys = ON",
    "PRAGMA mmap_size = 0",  # a stray write to mapped memory would corrupt the file
    "PRAGMA trusted_schema = OFF",
    # SQLite's automatic checkpoints run inside a commit and fail silently, so `checkpoint` runs them instead.
    "PRAGMA wal_autocheckpoint = 0",
)
logging.getLogger("sqlalchemy.pool").setLevel(logging.CRITICAL)  # it logs lost connections, which we already report
# SQLSTATE prefixes. Unreachable: connection error, operator intervention, idle transaction timeout. Full: resources.
_UNREACHABLE = ("08", "57P", "25P03")
_OUT_OF_RESOURCES = "53"
_READ_ONLY = "25006"  # SQLSTATE read_only_sql_transaction: a replica, or the former primary after a switchover
# SQLSTATEs after which a retry may succeed: statement timeout, lock timeout, serialization failure and deadlock.
_RETRYABLE = frozenset({_READ_ONLY, "57014", "55P03", "40001", "40P01"})
_FORBIDDEN = "42501"  # SQLSTATE insufficient_privilege
_LIBPQ = frozenset({"postgresql", "postgresql+psycopg", "postgresql+psycopg2"})  # drivers that accept libpq options
_MIGRATED_AT_ONCE = 1_000  # rows per batch; bounds memory use
# SQLite errors that prevent opening the database. Any error that is not otherwise classified means corruption.
_CANNOT_OPEN = frozenset({sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_AUTH})


def public_name(url: str) -> str:
    """Return the URL without user, password and options, for display and for telling databases apart."""
    address = _address_of(url)
    where = f"{address.host or ''}{f':{address.port}' if address.port else ''}"
    return f"{address.get_backend_name()}://{where}/{address.database or ''}"


def sqlite_file(url: str) -> Path | None:
    """Return the file of an SQLite URL, or None for other databases. Raises ConfigError for an invalid URL."""
    address = _address_of(url)
    return Path(address.database) if address.get_backend_name() == "sqlite" and address.database else None


def prepare_url(url: str) -> URL:
    """Parse the URL. For SQLite, also create the file, readable only by its owner because it holds enrollment keys."""
    address = _address_of(url)
    if address.get_backend_name() == "sqlite":
        if address.database in {None, "", ":memory:"}:
            raise ConfigError(f"journal: {url!r} names no file, so nothing would survive a restart")
        file = Path(str(address.database))
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"journal: {file.parent} cannot be created: {error.strerror}") from None
        try:
            # SQLite gives its -wal and -shm files the same mode.
            os.close(os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        except OSError as error:
            raise ConfigError(f"journal {file}: cannot be opened: {error.strerror}") from None
    return address


def open_engine(address: URL, wait_seconds: float) -> Engine:
    """Create an engine whose single connection serializes threads. SQLite transactions take the write lock first."""
    try:
        engine = sql.create_engine(
            address,
            poolclass=QueuePool,
            pool_size=1,
            max_overflow=0,
            pool_timeout=wait_seconds,
            pool_pre_ping=True,
            connect_args=_connect_args(address),
        )
    except (ImportError, ArgumentError) as error:
        raise ConfigError(f"journal: {address.drivername} cannot be used: {error}") from None
    if engine.dialect.name == "sqlite":

        def configure(connection: sqlite3.Connection, _record: object) -> None:
            # Python's implicit transactions begin too late: a SELECT before the INSERT would run outside of them.
            connection.isolation_level = None
            for pragma in (f"PRAGMA busy_timeout = {round(wait_seconds * 1000)}", *_PRAGMAS):
                connection.execute(pragma).close()

        sql.event.listen(engine, "connect", configure)
    elif engine.dialect.name == "postgresql":
        sql.event.listen(engine, "handle_error", _drop_if_read_only)
    if begin := begin_statement(engine):
        sql.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(begin).close())
    return engine


def begin_statement(engine: Engine) -> str:
    """Return the statement that starts every transaction, or an empty string if the database needs none."""
    # The settings are transaction-local, because a connection pooler shares sessions between clients.
    postgresql = (
        # A coordinator that is suspended in a transaction must not block its successor.
        f"SELECT set_config('idle_in_transaction_session_timeout', '{round(SILENCE_SECONDS * 1000)}', true),"  # noqa: S608
        # With `off`, a crash loses acknowledged commits. With `local`, a failover to a synchronous replica loses them.
        " set_config('synchronous_commit', CASE WHEN wanted IN ('off', 'local') THEN 'on' ELSE wanted END, true)"
        " FROM current_setting('synchronous_commit') AS wanted"
    )
    return {"sqlite": BEGIN, "postgresql": postgresql}.get(engine.dialect.name, "")


class OpenConnections:
    """The driver connections of some engines, tracked so that they can be closed forcibly."""

    def __init__(self, *engines: Engine) -> None:
        self._open: dict[Engine, Any] = {}  # each engine has one connection and may replace it
        for engine in engines:
            # This listener runs first, because SQLAlchemy's own listener already waits for the server.
            sql.event.listen(engine, "connect", partial(self._track, engine), insert=True)

    def hang_up(self) -> None:
        """Shut down the sockets, to unblock threads waiting for a response that may never come. Thread-safe."""
        for connection in tuple(self._open.values()):
            with (
                suppress(Exception),
                socket.socket(fileno=os.dup(connection.fileno())) as wire,
            ):  # the connection may be closed already, or its driver may not expose a socket
                wire.shutdown(socket.SHUT_RDWR)

    def _track(self, engine: Engine, connection: Any, _record: object) -> None:
        self._open[engine] = connection


class Statement:
    """A precompiled statement for the raw driver. SQLAlchemy's overhead would exceed SQLite's execution time."""

    def __init__(self, statement: sql.Executable, engine: Engine) -> None:
        compiled = cast(SQLCompiler, statement.compile(dialect=engine.dialect))  # type: ignore[attr-defined]
        self.text = str(compiled)
        self._constants = {name: value for name, value in compiled.params.items() if value is not None}
        self._order = compiled.positiontup

    def row(self, **values: object) -> Any:
        """Return the parameters in the form and order that the driver expects."""
        values |= self._constants
        return values if self._order is None else [values[name] for name in self._order]


def checkpoint(engine: Engine, address: URL, wait_seconds: float) -> bool:
    """Copy SQLite's write-ahead log durably into the database, so that the log can be reset.

    Return whether the whole log was copied. This never waits for readers: frames that a reader still needs stay in the
    log. Raises StorageFailed, CorruptStore, TooBusy or Unavailable.
    """
    connection = engine.raw_connection()  # the pragma must run outside a transaction
    try:
        _, in_log, copied = connection.cursor().execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
    except sqlite3.OperationalError as error:
        raise translate_sqlite_error(error, address, wait_seconds) from error
    finally:
        connection.close()
    return bool(in_log == copied)


def check_health(connection: Connection, address: URL) -> None:
    """Raise CorruptStore if an SQLite database is damaged, or ConfigError if it cannot use a write-ahead log."""
    if connection.dialect.name != "sqlite":
        return
    mode = connection.exec_driver_sql("PRAGMA journal_mode").scalar()
    if mode != "wal":
        raise ConfigError(f"journal {address.database}: its file system supports no write-ahead log (mode {mode})")
    # quick_check is not enough: it skips indexes, and entries are looked up by index.
    found = connection.exec_driver_sql("PRAGMA integrity_check(1)").scalar()
    if found != "ok":
        raise CorruptStore(f"journal {address.database}: {found}; restore it from a backup")


def prepare_schema(connection: Connection, address: URL) -> None:
    """Create or migrate the tables. This runs in the caller's transaction, so it is atomic.

    Raises ConfigError if the schema version is unsupported or the database user lacks permission.
    """
    with _allowed(address):
        if connection.dialect.name == "postgresql":
            connection.execute(sql.select(sql.func.pg_advisory_xact_lock(_SCHEMA_LOCK)))
            _LEADER_METADATA.create_all(connection)
        if not sql.inspect(connection).has_table(_SCHEMA.name):
            _METADATA.create_all(connection)
            connection.execute(sql.insert(_SCHEMA), {"version": SCHEMA_VERSION})
        if _version_of(connection, address) == 1:
            _chain_entries(connection)
            connection.execute(sql.update(_SCHEMA).values(version=SCHEMA_VERSION))
            reach("schema.migrated")


def read_schema_version(connection: Connection, address: URL) -> int:
    """Return the schema version of a PostgreSQL database, or 0 if it has no tables yet.

    This is read-only, and raises the same ConfigError that `prepare_schema` would.
    """
    with _allowed(address):
        there = sql.inspect(connection)
        has_tables = there.has_table(_SCHEMA.name)
        if not (has_tables and there.has_table(LEADERS.name)):
            may_make = sql.func.has_schema_privilege(sql.func.current_schema(), "CREATE")
            if not connection.execute(sql.select(may_make)).scalar():
                raise _forbidden(address, "this user has no permission to create tables")
        return _version_of(connection, address) if has_tables else 0


def _version_of(connection: Connection, address: URL) -> int:
    version = connection.execute(sql.select(sql.func.max(_SCHEMA.c.version))).scalar()
    if version not in {1, SCHEMA_VERSION}:
        raise ConfigError(f"journal {address.database}: has schema {version}, but this raflora reads {SCHEMA_VERSION}")
    return int(version)


@contextmanager
def _allowed(address: URL) -> Iterator[None]:
    """Convert permission errors to ConfigError."""
    try:
        yield
    except ProgrammingError as error:
        if getattr(error.orig, "sqlstate", None) != _FORBIDDEN:
            raise
        raise _forbidden(address, _first_line(error)) from None


def _forbidden(address: URL, why: str) -> ConfigError:
    return ConfigError(
        f"journal {public_name(address.render_as_string(hide_password=False))}: {why}; allow the user to create tables "
        "(GRANT ALL ON SCHEMA public TO USER), or connect as the user that created them"
    )


def translate_sqlite_error[Operational: (OperationalError, sqlite3.OperationalError)](
    error: Operational, address: URL, wait_seconds: float
) -> RafloraError | Operational:
    """Translate an SQLite error to a RafloraError. Errors of other databases are returned unchanged."""
    if address.get_backend_name() != "sqlite":
        return error
    # The low byte is the primary result code. The other bits identify the specific I/O error.
    cause = error.orig if isinstance(error, OperationalError) else error
    code = getattr(cause, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
    where = f"journal {address.database}"
    if code & 0xFF in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
        return Unavailable(f"{where}: another process has locked it for {wait_seconds:g} s")
    if code & 0xFF == sqlite3.SQLITE_FULL or code == sqlite3.SQLITE_IOERR_SHMSIZE:  # the WAL index needs space too
        return TooBusy(f"{where}: the disk is full; try again later")
    if code & 0xFF == sqlite3.SQLITE_IOERR:
        return StorageFailed(f"{where}: disk I/O failed: {cause}")
    if code & 0xFF in _CANNOT_OPEN:
        return error
    return CorruptStore(f"{where}: {cause}; restore it from a backup")


def translate_server_error(error: DBAPIError, address: URL) -> RafloraError | DBAPIError:
    """Translate a database server error that occurred before the commit, when nothing has been recorded."""
    state = getattr(error.orig, "sqlstate", None) or ""  # empty if there was no connection
    why = f"journal {public_name(address.render_as_string(hide_password=False))}"
    if state.startswith(_OUT_OF_RESOURCES):
        return TooBusy(f"{why}: the server is out of resources: {_first_line(error)}")
    if state in _RETRYABLE:
        return Unavailable(f"{why}: the server aborted the transaction: {_first_line(error)}")
    if not state or state.startswith(_UNREACHABLE):
        return Unavailable(f"{why}: unreachable: {_first_line(error)}")
    return error


def is_read_only(error: BaseException) -> bool:
    """Return whether a driver error comes from a read-only server. A new connection may reach the new primary."""
    return getattr(error, "sqlstate", None) == _READ_ONLY


def _drop_if_read_only(context: ExceptionContext) -> None:
    if is_read_only(context.original_exception):
        context.is_disconnect = True


def _first_line(error: DBAPIError) -> str:
    return str(error.orig).strip().partition("\n")[0]


def _connect_args(address: URL) -> dict[str, object]:
    """Return the driver's connection options, except those that the URL sets itself."""
    if address.drivername not in _LIBPQ:
        return {}
    options: dict[str, object] = {"connect_timeout": CONNECT_SECONDS, **_KEEPALIVE}
    if address.get_driver_name() == "psycopg":
        options["prepare_threshold"] = None  # prepared statements live in the session, which a pooler may replace
    hosts = ",".join(address.normalized_query.get("host", [address.host or ""]))
    if "," in hosts:  # a single host may be read-only: `doctor` and `backup` work there
        options["target_session_attrs"] = "read-write"
    return {name: value for name, value in options.items() if name not in address.query}


def _address_of(url: str) -> URL:
    try:
        return make_url(url)
    except ArgumentError:
        # Do not echo the URL: it may contain a password.
        raise ConfigError("journal: not a database URL, such as sqlite:///state/journal.db") from None


def _chain_entries(connection: Connection) -> None:
    """Migrate from schema 1 to 2: verify each entry's version 1 checksum, then replace it with a chained one."""
    for federation in connection.execute(sql.select(ENTRIES.c.federation).distinct()).scalars().all():
        before = first_link(federation)
        sequence = 0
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
                        f"journal of {federation}: entry {sequence + 1} is missing or corrupt (checksum mismatch)"
                    )
                sequence = entry.sequence
                before = link_of(before, entry)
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
