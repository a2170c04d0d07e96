"""A coordinator notices that its database connections have gone silent, as they do when the server's machine dies."""

import asyncio
import os
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
from coordinators import config_of
from postgres import needs_postgres
from sqlalchemy.engine import make_url

from raflora.common.system.failpoints import arm
from raflora.coordinator.failover import leadership, standby_server
from raflora.coordinator.failover.standby_server import LeaderCandidate
from raflora.coordinator.stores import database as stores_database
from raflora.coordinator.stores.database import open_engine
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.leader_lock import LeaderLock

TAKEOVER_SECONDS = 12.0
pytestmark = [pytest.mark.search, needs_postgres]


class Relay:
    """A TCP relay to the database. A silenced connection ends for the server, and stays open for the client."""

    def __init__(self, database: str) -> None:
        self.url = ""
        self.accepted = asyncio.Semaphore(0)  # released once per connection
        self.target = make_url(database)
        self._to_clients: list[asyncio.StreamWriter] = []
        self._to_server: list[asyncio.StreamWriter] = []
        self._silenced: set[asyncio.StreamWriter] = set()

    def silence(self) -> None:
        """Silence the open connections. New connections work."""
        self._silenced.update(self._to_clients)
        for writer in self._to_server:
            writer.close()

    def close(self) -> None:
        """Close the open connections."""
        for writer in (*self._to_clients, *self._to_server):
            writer.close()

    async def accept(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        self._to_clients.append(to_client)
        from_server, to_server = await asyncio.open_connection(self.target.host, self.target.port)
        self._to_server.append(to_server)
        self.accepted.release()
        await asyncio.gather(self._copy(from_client, to_server), self._copy(from_server, to_client))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                if writer not in self._silenced and not writer.is_closing():
                    writer.write(data)
        if writer not in self._silenced:
            writer.close()


@pytest.fixture
async def relay(database: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Relay]:
    for name in ("_INITIAL_WAIT_SECONDS", "_ACQUIRE_SECONDS", "_PAUSE_SECONDS"):
        monkeypatch.setattr(standby_server, name, 0.1)
    for module in (standby_server, leadership):
        monkeypatch.setattr(module, "SILENCE_SECONDS", 1.0)
    monkeypatch.setattr(leadership, "RENEW_SECONDS", 0.2)
    monkeypatch.setattr(stores_database, "CONNECT_SECONDS", 2)
    relay = Relay(database)
    async with await asyncio.start_server(relay.accept, "127.0.0.1", 0) as server:
        relay.url = relay.target.set(host="127.0.0.1", port=server.sockets[0].getsockname()[1]).render_as_string(False)
        yield relay
        relay.close()


@asynccontextmanager
async def candidate(folder: Path, relay: Relay) -> AsyncIterator[asyncio.Task[int]]:
    """Compete for the leader lock through the relay. The task returns the term in which the candidate leads."""

    async def lead() -> int:
        config = config_of(folder, store__journal=relay.url)
        with closing(await asyncio.to_thread(SqlJournal, relay.url)) as journal:
            waiting = LeaderCandidate(config, journal, lambda server: str(server.add_insecure_port("127.0.0.1:0")))
            async with waiting.first_place(asyncio.Event()) as resources:
                assert resources is not None
                return resources.leadership.term

    leading = asyncio.create_task(lead())
    try:
        yield leading
    finally:
        relay.close()
        leading.cancel()
        await asyncio.wait({leading})


async def test_a_standby_takes_over_after_its_connections_go_silent(
    tmp_path: Path, database: str, relay: Relay
) -> None:
    SqlJournal(database).close()
    with closing(LeaderLock(database, config_of(tmp_path).name, "leader")) as leader:
        assert leader.take(1.0)
        async with candidate(tmp_path, relay) as leading:
            for _ in range(8):  # each attempt opens a connection, while two older ones stay in use
                await relay.accepted.acquire()
            relay.silence()
            leader.leave()
            assert await asyncio.wait_for(asyncio.shield(leading), TAKEOVER_SECONDS) == 2


async def test_a_new_leader_reads_the_journal_after_its_connections_go_silent(tmp_path: Path, relay: Relay) -> None:
    loop = asyncio.get_running_loop()
    arm(lambda step: loop.call_soon_threadsafe(relay.silence) if step == "seat.taken" else None)
    try:
        async with candidate(tmp_path, relay) as leading:
            assert await asyncio.wait_for(asyncio.shield(leading), TAKEOVER_SECONDS) == 1
    finally:
        arm(None)


@pytest.mark.skipif(sys.platform != "linux", reason="reads Linux socket options")
@pytest.mark.parametrize(("query", "idle_seconds"), [({}, 5), ({"keepalives_idle": "30"}, 30)])
def test_the_kernel_probes_a_silent_connection_within_seconds(
    database: str, query: dict[str, str], idle_seconds: int
) -> None:
    engine = open_engine(make_url(database).update_query_dict(query), 1.0)
    with closing(engine.raw_connection()) as connection, socket.socket(fileno=os.dup(connection.fileno())) as wire:
        found = [wire.getsockopt(socket.IPPROTO_TCP, name) for name in (socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT)]
    engine.dispose()
    assert found == [idle_seconds, 11_000]
