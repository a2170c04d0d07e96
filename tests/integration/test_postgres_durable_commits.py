"""Commits are synchronous whatever the database's default is, and `doctor` reports the remaining risks."""

from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sql
from coordinators import config_of
from journal_promises import entries
from postgres import needs_postgres

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.coordinator import check_coordinator
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock

TABLES = ("journal", "snapshot", "coordinator_seat")
RECORDER = """
CREATE TABLE commits (written text, setting text);
CREATE FUNCTION record_commit() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN INSERT INTO commits VALUES (TG_TABLE_NAME, current_setting('synchronous_commit')); RETURN NULL; END $$
"""
pytestmark = [pytest.mark.search, needs_postgres]


def connect(url: str) -> sql.Connection:
    return sql.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sql.NullPool).connect()


@pytest.mark.parametrize(("default", "used"), [("off", "on"), ("local", "on"), ("remote_apply", "remote_apply")])
def test_every_write_commits_synchronously(database: str, default: str, used: str) -> None:
    SqlJournal(database).close()
    with connect(database) as admin:
        admin.exec_driver_sql(f"ALTER DATABASE {admin.engine.url.database} SET synchronous_commit = {default}")
        admin.exec_driver_sql(RECORDER)
        for table in TABLES:  # a deferred trigger runs at the commit
            admin.exec_driver_sql(
                f"CREATE CONSTRAINT TRIGGER recorded AFTER INSERT OR UPDATE ON {table} INITIALLY DEFERRED"
                " FOR EACH ROW EXECUTE FUNCTION record_commit()"
            )
        with closing(SqlJournal(database)) as journal, closing(LeaderLock(database, "digits", "a")) as lock:
            assert lock.take(1.0)
            lock.move(1, "term-1")
            journal.append("digits", entries(1, 2))
            journal.save_snapshot("digits", 2, "{}")
        assert set(admin.exec_driver_sql("SELECT * FROM commits")) == {(table, used) for table in TABLES}


def warnings_of(folder: Path, journal: str) -> str:
    checks = check_coordinator(config_of(folder, store__journal=journal), 0.0)
    return "\n".join(check.found for check in checks if check.verdict is Verdict.WARNING)


def test_doctor_warns_if_fsync_is_off(tmp_path: Path, database: str) -> None:
    with connect(database) as admin:
        is_off = admin.exec_driver_sql("SHOW fsync").scalar() == "off"
    assert ("fsync = off" in warnings_of(tmp_path, database)) is is_off


def test_doctor_warns_an_unprivileged_user_of_asynchronous_replication(tmp_path: Path, database: str) -> None:
    SqlJournal(database).close()
    with connect(database) as admin:
        admin.exec_driver_sql("GRANT SELECT ON ALL TABLES IN SCHEMA public TO PUBLIC")
        url = admin.engine.url
    unprivileged = url.update_query_dict({"options": "-c role=pg_signal_backend"}).render_as_string(False)
    assert "asynchronous" not in warnings_of(tmp_path, unprivileged)
    replica = pytest.importorskip("psycopg").connect(
        url.set(drivername="postgresql").render_as_string(False), replication="database"
    )
    with closing(replica):
        assert "asynchronous" in warnings_of(tmp_path, unprivileged)
