"""Copies a federation's journal: from a live SQLite file, from PostgreSQL, or into PostgreSQL."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from raflora.common.errors import ConfigError, CorruptStore, TooBusy, Unavailable
from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.journal import SqlJournal

_AT_ONCE = 1_000  # entries per batch


def copy_file(journal: Path, copy: Path, wait_seconds: float) -> None:
    """Copy a consistent snapshot of an SQLite database to a new file. Raises TooBusy, Unavailable or CorruptStore."""
    os.close(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    source = f"file:{quote(str(journal.absolute()))}?mode=ro"
    try:
        with (
            closing(sqlite3.connect(source, uri=True, timeout=wait_seconds)) as live,
            closing(sqlite3.connect(copy)) as target,
        ):
            live.backup(target)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF == sqlite3.SQLITE_FULL:
            raise TooBusy(f"{copy}: the disk is full") from None
        if error.sqlite_errorcode & 0xFF in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
            raise Unavailable(f"{journal}: another process has locked it for {wait_seconds:g} s") from None
        raise CorruptStore(f"{journal}: {error}") from None
    except sqlite3.DatabaseError as error:
        raise CorruptStore(f"{journal}: {error}") from None


def copy_from_server(url: str, federation: str, copy: Path) -> None:
    """Copy one federation's entries from a server to a new SQLite file. Raises ConfigError or CorruptStore."""
    with closing(SqlJournal(url)) as source, closing(SqlJournal(f"sqlite:///{copy}")) as target:
        snapshot = source.latest_snapshot(federation)
        waiting: list[Entry] = []
        for entry in source.read(federation):
            waiting.append(entry)
            if len(waiting) == _AT_ONCE:
                target.append(federation, waiting)
                waiting.clear()
        target.append(federation, waiting)
        if snapshot is not None:
            target.save_snapshot(federation, *snapshot)


def copy_to_server(journal: Path, federation: str, url: str) -> None:
    """Copy one federation's entries atomically from an SQLite file to a server. An identical copy is left as it is.

    Raises ConfigError if the database holds a different journal of this federation.
    """
    with closing(SqlJournal(f"sqlite:///{journal}")) as source, closing(SqlJournal(url)) as target:
        entries = list(source.read(federation))
        there = list(target.read(federation))
        if there == entries:
            return
        if there:
            raise ConfigError(f"the database already holds a journal of {federation}; a restore never overwrites it")
        target.append(federation, entries)
        if (snapshot := source.latest_snapshot(federation)) is not None:
            target.save_snapshot(federation, *snapshot)
