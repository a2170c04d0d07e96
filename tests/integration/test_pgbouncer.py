"""The journal and the leader lock work behind PgBouncer in transaction mode, and leave nothing in its sessions."""

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sql
from journal_promises import entries, entry
from postgres import needs_postgres

from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock

PGBOUNCER = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
pytestmark = [needs_postgres, pytest.mark.skipif(PGBOUNCER is None, reason="needs pgbouncer")]


@pytest.fixture
def pooled(tmp_path: Path, database: str) -> Iterator[str]:
    """The database's URL behind PgBouncer, which hands out the most recently used session first."""
    url = sql.make_url(database)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    password = f" password={url.password}" if url.password else ""
    (settings := tmp_path / "pgbouncer.ini").write_text(
        f"[databases]\n* = host={url.host} port={url.port or 5432} user={url.username}{password}\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        "auth_type = any\npool_mode = transaction\nlog_connections = 0\nlog_disconnections = 0\n"
    )
    user = ["--user", "nobody"] if os.geteuid() == 0 else []  # PgBouncer refuses to run as root
    with subprocess.Popen([str(PGBOUNCER), *user, settings], stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            assert any("process up" in line for line in process.stderr)
            yield url.set(host="127.0.0.1", port=port).render_as_string(hide_password=False)
        finally:
            process.kill()


def test_a_second_leader_continues_the_journal(pooled: str) -> None:
    for term, first in ((1, 1), (2, 11)):
        with closing(SqlJournal(pooled)) as journal, closing(LeaderLock(pooled, "digits", "a")) as lock:
            assert lock.take(5.0)
            journal.serve_in(term)
            for sequence in range(first, first + 10):  # psycopg prepares a statement after five uses by default
                journal.append("digits", [entry(sequence)])
                assert lock.renew(term) == 0
            assert list(journal.read("digits")) == entries(1, first + 9)


def test_other_clients_inherit_no_settings(pooled: str) -> None:
    settings = "SELECT name, setting FROM pg_settings"
    with sql.create_engine(pooled, isolation_level="AUTOCOMMIT", poolclass=sql.NullPool).connect() as other:
        before = other.exec_driver_sql(settings).all()
        with closing(SqlJournal(pooled)) as journal:
            journal.append("digits", entries(1, 2))
        assert other.exec_driver_sql(settings).all() == before
