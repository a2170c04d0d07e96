"""PostgreSQL for tests: the server in RAFLORA_TEST_POSTGRES, or else a temporary one if PostgreSQL is installed."""

import importlib.util
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import sqlalchemy as sql

_NAMED = os.environ.get("RAFLORA_TEST_POSTGRES", "")
_DEBIAN = max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default="/")  # Debian does not put it on the PATH
_PROGRAMS = Path(os.path.realpath(shutil.which("pg_ctl") or _DEBIAN)).parent
_USER = "postgres" if os.geteuid() == 0 else None  # the server refuses to run as root
_SECONDS = 60
needs_postgres = pytest.mark.skipif(
    importlib.util.find_spec("psycopg") is None or not (_NAMED or (_PROGRAMS / "initdb").exists()),
    reason='needs pip install "raflora[postgres]", and a PostgreSQL here or in RAFLORA_TEST_POSTGRES',
)


@contextmanager
def postgres_server() -> Iterator[str]:
    """The URL of a server on which databases may be made."""
    if _NAMED:
        yield _NAMED
        return
    folder = Path(tempfile.mkdtemp(prefix="raflora-postgres-"))
    if _USER:
        shutil.chown(folder, _USER)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
    options = f"-k {folder} -p {port} -c listen_addresses=127.0.0.1 -c fsync=off"
    try:
        _run("initdb", "-D", str(folder / "data"), "-A", "trust", "-U", "raflora", "--no-sync")
        _run("pg_ctl", "-D", str(folder / "data"), "-l", str(folder / "log"), "-o", options, "-w", "start")
        try:
            yield f"postgresql+psycopg://raflora@127.0.0.1:{port}/postgres"
        finally:
            _run("pg_ctl", "-D", str(folder / "data"), "-m", "immediate", "-w", "stop")
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def empty_database(server_url: str, name: str) -> Iterator[str]:
    """Create a database, yield its URL, and drop it afterwards."""
    server = sql.create_engine(server_url, isolation_level="AUTOCOMMIT")
    with server.connect() as connection:
        connection.exec_driver_sql(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
        connection.exec_driver_sql(f"CREATE DATABASE {name}")
        yield server.url.set(database=name).render_as_string(hide_password=False)
        connection.exec_driver_sql(f"DROP DATABASE {name} WITH (FORCE)")
    server.dispose()


def _run(program: str, *arguments: str) -> None:
    command = [str(_PROGRAMS / program), *arguments]
    subprocess.run(command, check=True, user=_USER, cwd="/", timeout=_SECONDS, stdout=subprocess.DEVNULL)
