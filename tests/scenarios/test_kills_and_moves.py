"""kill -9 of a coordinator that uses an object store. Its replacement has the journal and an empty state folder."""

import asyncio
import signal
import socket
from contextlib import closing
from pathlib import Path

import pytest
from coordinators import CoordinatorProcess, NumpyClient, config_of, observing, serving, settings_of
from object_store import BUCKET, object_store

from raflora.common.errors import RafloraError
from raflora.common.lora.codec import digest_of
from raflora.common.settings import FAILPOINTS_VARIABLE
from raflora.coordinator.stores.journal import SqlJournal
from raflora.worker.agent.messages import Outcome

pytestmark = [pytest.mark.search, pytest.mark.slow, pytest.mark.timeout(600)]
RANKS = {"ada": 2, "bob": 4}
FEDERATION = {"rounds__num_rounds": 2, "rounds__min_clients": 2, "rounds__lease_ttl_seconds": 5}
KILLED_AT = range(41, 400, 41)  # steps of the process


async def work(client: NumpyClient, acknowledged: set[str]) -> None:
    """Work until the federation finishes, retrying after any error."""
    has_joined = False
    while True:
        try:
            if not has_joined:
                await client.join()
                has_joined = True
            polled = await client.rpc.poll_task(2.0)
            for task in polled.tasks:
                content = await client.train(task)
                await client.upload(task, content)
                if await client.submit(task, content) in (Outcome.ACCEPTED, Outcome.DUPLICATE):
                    acknowledged.add(digest_of(content))
            if polled.is_finished:
                return
        except RafloraError:
            await asyncio.sleep(0.05)


async def play(address: str) -> tuple[str, set[str]]:
    """The digest of the last adapter, and what was acknowledged."""
    acknowledged: set[str] = set()
    clients = [NumpyClient(address, name, rank) for name, rank in RANKS.items()]
    await asyncio.gather(*(work(client, acknowledged) for client in clients))
    for client in clients:
        await client.rpc.close()
    async with observing(address) as observer:
        return (await observer.finished()).adapter_digest, acknowledged


async def test_a_coordinator_that_dies_anywhere_is_replaced_on_another_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(config_of(tmp_path / "undisturbed", **FEDERATION)) as address:
        expected = (await play(address))[0]
    with object_store():
        for number in KILLED_AT:
            (tmp_path / str(number)).mkdir()
            await die_and_move(tmp_path / str(number), number, expected, monkeypatch)


async def die_and_move(folder: Path, number: int, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    journal = f"sqlite:///{folder / 'journal.sqlite'}"
    settings = settings_of(
        folder, store__journal=journal, store__blobs=f"s3://{BUCKET}/{number}", server__listen=address, **FEDERATION
    )
    monkeypatch.setenv(FAILPOINTS_VARIABLE, f"kill@{number}")
    first = CoordinatorProcess(folder, settings | {"state_dir": str(folder / "first")})
    monkeypatch.delenv(FAILPOINTS_VARIABLE)
    playing = asyncio.create_task(play(address))
    try:
        assert await asyncio.to_thread(first.wait) == -signal.SIGKILL
        second = CoordinatorProcess(folder, settings | {"state_dir": str(folder / "second")})
        try:
            found, acknowledged = await playing
        finally:
            second.close()
    finally:
        playing.cancel()
        first.close()
    assert found == expected
    with closing(SqlJournal(journal)) as written:
        updates = [entry.body for entry in written.read("digits") if entry.kind == "UpdateAccepted"]
    assert len(updates) == len(RANKS) * 2
    assert all(any(digest in update for update in updates) for digest in acknowledged)
