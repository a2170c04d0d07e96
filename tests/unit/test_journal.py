"""The journal keeps acknowledged entries in order, and detects a second writer and outside modifications."""

import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from journal_promises import JournalPromises, entries, entry
from memory_journal import MemoryJournal
from sqlalchemy.exc import OperationalError

from raflora.common.errors import (
    ConfigError,
    CorruptStore,
    JournalConflict,
    RafloraError,
    StorageFailed,
    TooBusy,
    Unavailable,
)
from raflora.coordinator.stores import journal as journal_module
from raflora.coordinator.stores.database import public_name
from raflora.coordinator.stores.journal import Journal, SqlJournal


class TestMemoryJournal(JournalPromises):
    @pytest.fixture
    def journal(self) -> Journal:
        return MemoryJournal()


class TestSqlJournal(JournalPromises):
    @pytest.fixture
    def journal(self, tmp_path: Path) -> Iterator[Journal]:
        journal = SqlJournal(url(tmp_path))
        yield journal
        journal.close()


def url(folder: Path) -> str:
    return f"sqlite:///{folder}/journal.db"


def tamper(folder: Path, statement: str) -> None:
    database = sqlite3.connect(folder / "journal.db", isolation_level=None)
    database.execute(statement)
    database.close()


def write_and_close(folder: Path, last: int) -> None:
    journal = SqlJournal(url(folder))
    journal.append("digits", entries(1, last))
    journal.save_snapshot("digits", last, '{"round": 1}')
    journal.close()


def test_a_restart_finds_entries_and_snapshot(tmp_path: Path) -> None:
    write_and_close(tmp_path / "new" / "folder", 3)
    journal = SqlJournal(url(tmp_path / "new" / "folder"))
    assert list(journal.read("digits")) == entries(1, 3)
    assert journal.latest_snapshot("digits") == (3, '{"round": 1}')
    journal.close()


def test_a_second_coordinator_on_the_same_database_is_found_out_at_its_first_entry(tmp_path: Path) -> None:
    first = SqlJournal(url(tmp_path))
    second = SqlJournal(url(tmp_path))
    first.append("digits", entries(1, 2))
    second.append("digits", [entry(3)])
    with pytest.raises(JournalConflict):
        first.append("digits", [entry(3, body='"mine"')])
    first.close()
    second.close()


_APPEND_FOR_EVER = """
import sys
from raflora.coordinator.stores.journal import Entry, SqlJournal

journal, sequence = SqlJournal(sys.argv[1]), int(sys.argv[2])
while True:
    sequence += 1
    journal.append("digits", [Entry(sequence, sequence / 10, "ClientJoined", "{}")])
    print(sequence, flush=True)
"""


def test_every_acknowledged_entry_survives_kill_9(tmp_path: Path) -> None:
    acknowledged = 0
    for _ in range(3):
        writer = subprocess.Popen(
            [sys.executable, "-c", _APPEND_FOR_EVER, url(tmp_path), str(acknowledged)],
            stdout=subprocess.PIPE,
            text=True,
        )
        with writer:
            assert writer.stdout is not None
            for _ in range(20):
                acknowledged = int(writer.stdout.readline())
            writer.send_signal(signal.SIGKILL)
            acknowledged = max([acknowledged, *(int(line) for line in writer.stdout if line.endswith("\n"))])
        assert writer.returncode == -signal.SIGKILL
        journal = SqlJournal(url(tmp_path))
        found = list(journal.read("digits"))
        journal.close()
        # The last entry may be durable even though its acknowledgment was not received.
        assert found in (entries(1, acknowledged), entries(1, acknowledged + 1))
        acknowledged = len(found)


@pytest.mark.parametrize(
    "column", ["at = at + 1", "kind = 'ClientLeft'", "body = '{ }'", "checksum = 'none'"], ids=str.split
)
def test_a_modified_entry_is_named_and_never_returned(tmp_path: Path, column: str) -> None:
    write_and_close(tmp_path, 3)
    tamper(tmp_path, f"UPDATE journal SET {column} WHERE sequence = 2")  # noqa: S608
    journal = SqlJournal(url(tmp_path))
    reader = journal.read("digits")
    assert next(reader) == entry(1)
    with pytest.raises(CorruptStore, match="digits: entry 2 is corrupt"):
        next(reader)
    journal.close()


def test_a_missing_entry_is_named(tmp_path: Path) -> None:
    write_and_close(tmp_path, 3)
    tamper(tmp_path, "DELETE FROM journal WHERE sequence = 2")
    journal = SqlJournal(url(tmp_path))
    with pytest.raises(CorruptStore, match="entry 2 is missing, 3 follows"):
        list(journal.read("digits"))
    journal.close()


def test_a_changed_snapshot_is_named(tmp_path: Path) -> None:
    write_and_close(tmp_path, 3)
    tamper(tmp_path, "UPDATE snapshot SET body = '{}'")
    journal = SqlJournal(url(tmp_path))
    with pytest.raises(CorruptStore, match="snapshot 3 is corrupt"):
        journal.latest_snapshot("digits")
    journal.close()


def test_a_damaged_database_is_refused_at_start(tmp_path: Path) -> None:
    write_and_close(tmp_path, 2_000)
    database = tmp_path / "journal.db"
    with database.open("r+b") as file:
        file.seek(8 * 4096)
        file.write(b"\xff" * 4096)
    with pytest.raises(CorruptStore, match=r"restore it from a backup|malformed"):
        SqlJournal(url(tmp_path))


def test_a_file_that_is_no_database_is_refused_at_start(tmp_path: Path) -> None:
    (tmp_path / "journal.db").write_bytes(b"my holiday pictures " * 500)
    with pytest.raises(CorruptStore, match="not a database"):
        SqlJournal(url(tmp_path))


def test_a_journal_of_a_later_version_is_left_alone(tmp_path: Path) -> None:
    write_and_close(tmp_path, 1)
    tamper(tmp_path, "UPDATE raflora_schema SET version = 99")
    with pytest.raises(ConfigError, match="schema 99, but this raflora reads 2"):
        SqlJournal(url(tmp_path))


@pytest.mark.parametrize(
    ("bad_url", "message"),
    [
        ("sqlite://", "names no file"),
        ("journal.db", "not a database URL"),
        ("nosuchdatabase://host/name", "nosuchdatabase"),
        ("sqlite:////dev/null/journal.db", "cannot be created"),
        ("sqlite:////dev", "cannot be opened"),
    ],
)
def test_an_unusable_url_is_a_config_error(bad_url: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        SqlJournal(bad_url)


def test_a_password_is_not_repeated_in_an_error() -> None:
    with pytest.raises(ConfigError) as caught:
        SqlJournal("postgresql+nosuchdriver://raflora:secret@host/name")
    assert "secret" not in str(caught.value)


def test_a_database_that_somebody_else_locks_is_unavailable_and_usable_again_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_module, "WAIT_SECONDS", 0.05)
    journal = SqlJournal(url(tmp_path))
    foreigner = sqlite3.connect(tmp_path / "journal.db", isolation_level=None)
    foreigner.execute("BEGIN IMMEDIATE")
    with pytest.raises(Unavailable, match="another process has locked it"):
        journal.append("digits", [entry(1)])
    foreigner.execute("ROLLBACK")
    foreigner.close()
    journal.append("digits", [entry(1)])
    assert list(journal.read("digits")) == [entry(1)]
    journal.close()


def test_a_database_that_cannot_be_opened_again_fails_alike_for_readers_and_writers(tmp_path: Path) -> None:
    journal = SqlJournal(url(tmp_path))
    journal.close()  # the next use reconnects
    (tmp_path / "journal.db").rename(tmp_path / "elsewhere")
    (tmp_path / "journal.db").mkdir()
    for use in (lambda: journal.latest_snapshot("digits"), lambda: journal.append("digits", [entry(1)])):
        with pytest.raises(OperationalError, match="unable to open database file"):
            use()


def test_sqlite_is_set_to_survive_a_power_cut(tmp_path: Path) -> None:
    journal = SqlJournal(url(tmp_path))
    with journal._transaction() as connection:
        found = {
            name: connection.exec_driver_sql(f"PRAGMA {name}").scalar()
            for name in ("journal_mode", "synchronous", "foreign_keys", "mmap_size", "wal_autocheckpoint")
        }
    journal.close()
    expected = {"journal_mode": "wal", "synchronous": 2, "foreign_keys": 1, "mmap_size": 0, "wal_autocheckpoint": 0}
    assert found == expected


def test_creating_a_journal_syncs_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[str] = []
    real = os.fsync

    def spy(descriptor: int) -> None:
        synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
        real(descriptor)

    monkeypatch.setattr(os, "fsync", spy)
    SqlJournal(url(tmp_path)).close()
    assert synced == [str(tmp_path)]


def test_only_the_owner_can_read_the_journal(tmp_path: Path) -> None:
    journal = SqlJournal(url(tmp_path))
    journal.append("digits", [entry(1)])
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.glob("journal.db*")}
    journal.close()
    assert "journal.db-wal" in modes
    assert set(modes.values()) == {0o600}


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (sqlite3.SQLITE_IOERR_FSYNC, StorageFailed),
        (sqlite3.SQLITE_IOERR_WRITE, StorageFailed),
        (sqlite3.SQLITE_FULL, TooBusy),
    ],
)
def test_a_disk_failure_under_the_journal_raises_a_specific_error(
    tmp_path: Path, code: int, error: type[RafloraError]
) -> None:
    failure = sqlite3.OperationalError("disk")
    failure.sqlite_errorcode = code
    journal = SqlJournal(url(tmp_path))
    with pytest.raises(error), journal._transaction():
        raise OperationalError("COMMIT", {}, failure)
    journal.close()


@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("postgresql+psycopg://raflora:secret@db:5432/fl?password=secret", "postgresql://db:5432/fl"),
        ("sqlite:////var/lib/journal.db", "sqlite:////var/lib/journal.db"),
    ],
)
def test_the_name_of_a_database_holds_no_secret(address: str, name: str) -> None:
    assert public_name(address) == name
