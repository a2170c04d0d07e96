"""A coordinator that has lost the leader lock does not damage its successor's objects in the object store."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sql
from coordinators import clients_of, config_of, serving
from object_store import BUCKET, object_store
from postgres import needs_postgres

from raflora.common.errors import NotLeader
from raflora.coordinator.server import run_coordinator
from raflora.coordinator.stores.leader_lock import LeaderLock
from raflora.coordinator.stores.object_store.bucket import Bucket, new_copy

pytestmark = pytest.mark.search

URL = f"s3://{BUCKET}/digits"
END_FIRST_PLACE = (
    "SELECT pg_terminate_backend(pid, 30000) FROM pg_locks WHERE locktype = 'advisory'"
    " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
)


@needs_postgres
async def test_a_leader_that_loses_its_lock_at_startup_deletes_no_update_of_its_successor(
    tmp_path: Path, database: str
) -> None:
    config = config_of(tmp_path, store__journal=database, store__blobs=URL, rounds__min_clients=2)
    (update,) = new_copy("ab" * 32, 1)
    terms = []
    methods = []
    server = sql.create_engine(database, isolation_level="AUTOCOMMIT", poolclass=sql.NullPool)
    with object_store() as shelf, closing(LeaderLock(database, config.name, "successor")) as successor:

        def take_over_before_the_listing(method: str, path: str) -> str:
            methods.append(method)
            is_claimed = "PUT" in methods  # the claim also lists objects, before it writes the owner file
            if (method, path.strip("/")) == ("GET", BUCKET) and is_claimed and not terms:
                Bucket(URL).create(update, b"x")
                while not any(terms):  # the old leader may retake the lock before the successor does
                    with server.connect() as connection:
                        connection.exec_driver_sql(END_FIRST_PLACE)
                    terms.append(successor.take(1.0))
            return ""

        async with serving(config) as address, clients_of(address, {"ada": 2}):
            pass  # the federation is initialized
        shelf.fault = take_over_before_the_listing
        with pytest.raises(NotLeader):
            await asyncio.wait_for(run_coordinator(config), 60)
        assert f"digits/{update}" in shelf.objects()
