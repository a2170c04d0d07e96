"""The journal in PostgreSQL. These tests are skipped if no server is available."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sql
from coordinators import CoordinatorProcess, clients_of, config_of, observing, serving, settings_of, to_toml
from journal_promises import JournalPromises, entries, entry
from postgres import empty_database, needs_postgres
from sqlalchemy.engine import make_url

from raflora.cli.diagnosis.checks import Check, Verdict
from raflora.cli.diagnosis.coordinator import check_coordinator
from raflora.common.errors import ConfigError, Unavailable
from raflora.common.system.failpoints import arm
from raflora.coordinator.stores import database as stores_database
from raflora.coordinator.stores.backup import BackupSource, back_up, restore
from raflora.coordinator.stores.journal import SqlJournal
from raflora.worker.agent.messages import Outcome

RANKS = {"ada": 2, "bob": 4, "cem": 8}
pytestmark = [pytest.mark.search, needs_postgres]


class TestPostgresJournal(JournalPromises):
    @pytest.fixture
    def journal(self, database: str) -> Iterator[SqlJournal]:
        journal = SqlJournal(database)
        yield journal
        journal.close()

    def test_a_terminated_connection_is_reopened(self, journal: SqlJournal, database: str) -> None:
        journal.append("digits", entries(1, 2))
        other = sql.create_engine(database, isolation_level="AUTOCOMMIT")
        with other.connect() as connection:
            others = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()"
            connection.exec_driver_sql(f"{others} AND pid <> pg_backend_pid()")
        other.dispose()
        journal.append("digits", [entry(3)])
        assert list(journal.read("digits")) == entries(1, 3)


def test_the_journal_recovers_from_a_server_outage(tmp_path: Path, database: str, postgres: str) -> None:
    journal = SqlJournal(database)
    journal.append("digits", entries(1, 2))
    server = sql.create_engine(postgres, isolation_level="AUTOCOMMIT")
    name = make_url(database).database
    with server.connect() as connection:
        connection.exec_driver_sql(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
        connection.exec_driver_sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname LIKE 'raflora_test_%%'"
        )
        with pytest.raises(Unavailable, match=f"{name}: unreachable: .* not currently accepting connections"):
            journal.append("digits", [entry(3)])
        with pytest.raises(Unavailable, match="unreachable"):
            SqlJournal(database)
        (tmp_path / "federation.toml").write_text(to_toml(settings_of(tmp_path, store__journal=database)))
        command = [sys.executable, "-m", "raflora.cli.main", "coordinator", "--config", tmp_path / "federation.toml"]
        ended = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
        assert (ended.returncode, "unreachable" in ended.stderr) == (4, True)  # a service manager then retries
        connection.exec_driver_sql(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    server.dispose()
    journal.append("digits", [entry(3)])
    assert list(journal.read("digits")) == entries(1, 3)
    journal.close()


def doctor_says(folder: Path, journal: str) -> dict[str, Check]:
    return {check.name: check for check in check_coordinator(config_of(folder, store__journal=journal), 0.0)}


@pytest.fixture
def read_only(database: str) -> str:
    """A read-only URL of the same database."""
    return make_url(database).set(query={"options": "-c default_transaction_read_only=on"}).render_as_string(False)


def test_doctor_does_not_write_to_the_database(tmp_path: Path, database: str, read_only: str) -> None:
    found = doctor_says(tmp_path, read_only)
    assert "is reachable, and the first start can create its tables" in found["journal"].found
    assert found["first place"].found == "no leader; the next coordinator to start will take the leader lock"
    SqlJournal(database).close()
    assert "is reachable, and its tables exist" in doctor_says(tmp_path, read_only)["journal"].found


def test_doctor_does_not_migrate_an_older_journal(tmp_path: Path, database: str, read_only: str) -> None:
    SqlJournal(database).close()
    server = sql.create_engine(database)
    with server.begin() as connection:
        for change in ("UPDATE raflora_schema SET version = 1", "DROP TABLE coordinator_seat"):
            connection.exec_driver_sql(change)
    assert "the next start will migrate its tables" in doctor_says(tmp_path, read_only)["journal"].found
    SqlJournal(database).close()
    assert "its tables exist" in doctor_says(tmp_path, read_only)["journal"].found
    with server.begin() as connection:
        connection.exec_driver_sql("UPDATE raflora_schema SET version = 99")
    found = doctor_says(tmp_path, read_only)["journal"]
    assert (found.verdict, "has schema 99, but this raflora reads 2" in found.found) == (Verdict.FAILED, True)
    server.dispose()


def test_a_user_who_cannot_create_tables_is_told_what_to_do(tmp_path: Path, postgres: str, database: str) -> None:
    server = sql.create_engine(postgres, isolation_level="AUTOCOMMIT")
    guest = "raflora_test_guest"
    with server.connect() as connection:
        connection.exec_driver_sql(f"CREATE USER {guest} PASSWORD '{guest}'")
        try:
            journal = make_url(database).set(username=guest, password=guest).render_as_string(hide_password=False)
            found = doctor_says(tmp_path, journal)["journal"]
            assert (found.verdict, "GRANT ALL ON SCHEMA public" in found.found) == (Verdict.FAILED, True)
            with pytest.raises(ConfigError, match="GRANT ALL ON SCHEMA public"):
                SqlJournal(journal)
        finally:
            connection.exec_driver_sql(f"DROP USER {guest}")
    server.dispose()


def test_doctor_reports_an_unreachable_database(tmp_path: Path) -> None:
    found = doctor_says(tmp_path, "postgresql+psycopg://raflora@127.0.0.1:1/digits")
    assert (found["journal"].verdict, "unreachable" in found["journal"].found) == (Verdict.FAILED, True)
    assert found["journal"].advice == "start the database, or correct store.journal"
    assert "first place" not in found


def test_a_read_that_loses_its_connection_can_be_retried(database: str, postgres: str) -> None:
    journal = SqlJournal(database)
    server = sql.create_engine(postgres, isolation_level="AUTOCOMMIT")

    def cut(*about: object) -> None:
        if "FROM snapshot" in str(about[2]):  # the statement
            with server.connect() as connection:
                connection.exec_driver_sql(
                    "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname LIKE 'raflora_test_%%'"
                )

    sql.event.listen(sql.Engine, "before_cursor_execute", cut)
    try:
        with pytest.raises(Unavailable, match="unreachable"):
            journal.latest_snapshot("digits")
    finally:
        sql.event.remove(sql.Engine, "before_cursor_execute", cut)
    assert journal.latest_snapshot("digits") is None
    server.dispose()
    journal.close()


def test_a_snapshot_interrupted_by_a_suspend_can_be_retried(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores_database, "SILENCE_SECONDS", 1.0)
    journal = SqlJournal(database)
    other = sql.create_engine(database, isolation_level="AUTOCOMMIT")
    journal.append("digits", entries(1, 2))

    def sleep(step: str) -> None:
        if step == "snapshot.committing":
            with other.connect() as connection:
                others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
                while connection.exec_driver_sql(f"{others} AND pid <> pg_backend_pid()").scalar():
                    pass

    arm(sleep)
    try:
        with pytest.raises(Unavailable, match="unreachable"):
            journal.save_snapshot("digits", 2, "{}")
    finally:
        arm(None)
    journal.save_snapshot("digits", 2, "{}")
    assert journal.latest_snapshot("digits") == (2, "{}")
    other.dispose()
    journal.close()


async def test_a_killed_coordinator_resumes_from_postgres(tmp_path: Path, database: str) -> None:
    settings = settings_of(tmp_path, store__journal=database)
    first = None
    second = None
    try:
        first = CoordinatorProcess(tmp_path, settings)
        async with clients_of(first.wait_until_listening(), RANKS) as clients:
            for task, client in [(await client.fetch_task(), client) for client in clients]:
                assert await client.do(task) is Outcome.ACCEPTED
        first.kill()
        second = CoordinatorProcess(tmp_path, settings)
        address = second.wait_until_listening()
        async with clients_of(address, RANKS) as clients, observing(address) as observer:
            assert [task.round for task in [await client.fetch_task() for client in clients]] == [2, 2, 2]
            await asyncio.gather(*(client.work() for client in clients))
            assert (await observer.finished()).last_round.round == 2
    finally:
        for process in (first, second):
            if process is not None:
                process.close()


async def test_a_backup_is_restored_into_postgres_or_into_a_file(tmp_path: Path, postgres: str, database: str) -> None:
    config = config_of(tmp_path, store__journal=database, rounds__num_rounds=1)
    async with serving(config) as address, clients_of(address, RANKS) as clients:
        await asyncio.gather(*(client.work() for client in clients))
        source = BackupSource(config.name, config.state_dir, database)
        made = await asyncio.to_thread(back_up, source, tmp_path / "backup")
    assert made.round == 1
    with empty_database(postgres, "raflora_test_restored") as another:
        for folder, journal in (("in-postgres", another), ("in-a-file", "")):
            await asyncio.to_thread(restore, tmp_path / "backup", tmp_path / folder, journal=journal)
            longer = config_of(tmp_path, state_dir=str(tmp_path / folder), store__journal=journal)
            async with serving(longer) as address, observing(address) as observer:
                assert (await observer.see()).last_round.round == 1
        with pytest.raises(ConfigError, match="a restore never overwrites it"):
            restore(tmp_path / "backup", tmp_path / "once-more", journal=another)
        assert not (tmp_path / "once-more").exists()
