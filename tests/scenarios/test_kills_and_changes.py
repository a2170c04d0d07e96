"""kill -9 and failover around a warm start, new settings and rollbacks leave the bytes of every round unchanged."""

import asyncio
import signal
from pathlib import Path

import pytest
from adjusted_federation import adjusted_settings, play
from coordinators import CoordinatorProcess, serving
from faults.enrollment import free_port
from object_store import BUCKET, object_store
from postgres import needs_postgres

from raflora.common.settings import FAILPOINTS_VARIABLE
from raflora.coordinator.config import CoordinatorConfig

pytestmark = [pytest.mark.search, pytest.mark.slow, pytest.mark.timeout(900)]
# Each life ends at the next of these steps, until the federation has finished.
STEPS = (
    *("federation.founding", "federation.founded", "journal.committing:7", "adapter.stored", "events.adopted:6"),
    *("round.published", "journal.committing:5", "round.sweeping", "events.adopted:4"),
)


async def survives_kills(folder: Path, monkeypatch: pytest.MonkeyPatch, *, moves: bool = False, **changes: str) -> None:
    """Kill the coordinator again and again. With `moves`, every successor has an empty state folder."""
    async with serving(CoordinatorConfig.model_validate(adjusted_settings(folder / "undisturbed"))) as address:
        expected = await play(address)
    address = f"127.0.0.1:{free_port()}"
    settings = adjusted_settings(folder, server__listen=address, **changes)
    playing = asyncio.create_task(play(address))
    kills = 0
    try:
        while not playing.done():
            monkeypatch.setenv(FAILPOINTS_VARIABLE, f"kill@{STEPS[kills if kills < 2 else 2 + kills % 7]}")
            process = CoordinatorProcess(folder, settings | ({"state_dir": str(folder / str(kills))} if moves else {}))
            ending = asyncio.create_task(asyncio.to_thread(process.wait))
            try:
                await asyncio.wait({playing, ending}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                process.close()
            assert await ending == -signal.SIGKILL, process.output
            kills += 1
    finally:
        playing.cancel()
    assert await playing == expected
    assert kills > len(STEPS)


async def test_a_restarted_coordinator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    await survives_kills(tmp_path, monkeypatch)


@pytest.mark.nightly
async def test_a_coordinator_on_another_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stores = {"store__journal": f"sqlite:///{tmp_path / 'journal.sqlite'}", "store__blobs": f"s3://{BUCKET}/changes"}
    with object_store():
        await survives_kills(tmp_path, monkeypatch, moves=True, **stores)


@pytest.mark.nightly
@needs_postgres
async def test_a_new_leader_after_every_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, database: str) -> None:
    await survives_kills(tmp_path, monkeypatch, store__journal=database)
