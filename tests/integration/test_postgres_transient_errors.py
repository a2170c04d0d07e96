"""Timeouts and read-only servers are transient conditions: the coordinator waits and retries."""

from collections.abc import Iterator
from contextlib import closing

import pytest
import sqlalchemy as sql
from journal_promises import entries
from postgres import empty_database, needs_postgres, postgres_server

from raflora.common.errors import Unavailable
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock

pytestmark = [pytest.mark.search, needs_postgres]


def connect(url: str) -> sql.Connection:
    return sql.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sql.NullPool).connect()


def set_default(admin: sql.Connection, setting: str) -> None:
    """Change a setting for new connections only."""
    admin.exec_driver_sql(f"ALTER DATABASE {admin.engine.url.database} SET {setting}")


@pytest.fixture
def admin(database: str) -> Iterator[sql.Connection]:
    with connect(database) as connection:
        yield connection


def test_a_standby_waits_longer_than_the_statement_timeout(database: str, admin: sql.Connection) -> None:
    SqlJournal(database).close()
    with closing(LeaderLock(database, "digits", "a")) as leader, closing(LeaderLock(database, "digits", "b")) as other:
        assert leader.take(1.0)
        set_default(admin, "statement_timeout = 300")
        assert other.take(0.6) is None


@pytest.mark.parametrize("timeout", ["statement_timeout", "lock_timeout"])
def test_a_write_that_times_out_can_be_retried(database: str, admin: sql.Connection, timeout: str) -> None:
    SqlJournal(database).close()
    set_default(admin, f"{timeout} = 300")
    with closing(SqlJournal(database)) as journal, closing(LeaderLock(database, "digits", "a")) as lock:
        admin.exec_driver_sql("BEGIN; LOCK journal, coordinator_seat")
        with pytest.raises(Unavailable, match="timeout"):
            journal.append("digits", entries(1, 2))
        with pytest.raises(Unavailable, match="timeout"):
            lock.take(1.0)
        admin.exec_driver_sql("ROLLBACK")
        journal.append("digits", entries(1, 2))
        assert lock.take(1.0)


def test_a_first_start_reports_a_read_only_server_as_unavailable(database: str, admin: sql.Connection) -> None:
    set_default(admin, "default_transaction_read_only = on")
    with pytest.raises(Unavailable, match="read-only"):
        SqlJournal(database)


def test_a_connection_to_a_read_only_server_is_replaced(database: str, admin: sql.Connection) -> None:
    SqlJournal(database).close()
    set_default(admin, "default_transaction_read_only = on")
    with closing(SqlJournal(database)) as journal, closing(LeaderLock(database, "digits", "a")) as lock:
        assert not list(journal.read("digits")), "a backup can read from a replica"
        with pytest.raises(Unavailable, match="read-only"):
            journal.append("digits", entries(1, 2))
        with pytest.raises(Unavailable, match="read-only"):
            lock.take(1.0)
        set_default(admin, "default_transaction_read_only = off")
        journal.append("digits", entries(1, 2))
        assert lock.take(1.0)


def test_the_writable_one_of_several_hosts_is_chosen(postgres: str, database: str, admin: sql.Connection) -> None:
    url = sql.make_url(database)
    set_default(admin, "default_transaction_read_only = on")
    with postgres_server() as server:
        if server == postgres:
            pytest.skip("needs a second server")
        with empty_database(server, str(url.database)) as writable:
            hosts = [f"{each.host}:{each.port}" for each in (url, sql.make_url(writable))]
            both = sql.URL.create(url.drivername, url.username, database=url.database, query={"host": hosts})
            with closing(SqlJournal(both.render_as_string())) as journal:
                journal.append("digits", entries(1, 2))
