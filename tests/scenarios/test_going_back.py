"""Rolling back an upgrade: the older coordinator resumes from the backup that was made before it."""

import asyncio
import shutil
from pathlib import Path

import pytest
from coordinators import clients_of, observing, settings_of
from releases import OLDEST, TODAY, Release, release_of, running

from raflora.coordinator.migrate import OLDEST_WORKER
from raflora.worker.agent.messages import Outcome

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(300)]

RANKS = {"ada": 2, "bob": 4, "cem": 8}


async def play_a_round(release: Release, file: Path, settings: dict[str, object]) -> int:
    """Run one round with this release and return its number."""
    async with running(release, "coordinator", file, settings) as coordinator:
        address = str((await coordinator.says("listening"))["address"])
        async with clients_of(address, RANKS) as clients, observing(address) as observer:
            tasks = [await client.fetch_task() for client in clients]
            for client, task in zip(clients, tasks, strict=True):
                assert await client.do(task) is Outcome.ACCEPTED
            while (status := await observer.see()).last_round.round < tasks[0].round:
                pass  # each poll blocks until its response arrives
        assert await coordinator.stop() == 0
    return status.last_round.round


async def test_an_older_coordinator_resumes_from_the_backup(tmp_path: Path) -> None:
    older = await asyncio.to_thread(release_of, OLDEST, tmp_path / "older", OLDEST_WORKER)
    settings = settings_of(tmp_path / "fed", rounds__num_rounds=3)
    file = tmp_path / "fed.toml"
    saved = tmp_path / "saved"
    assert await play_a_round(older, file, settings) == 1
    await asyncio.to_thread(older.run, "backup", str(file), str(saved))
    assert await play_a_round(TODAY, file, settings) == 2

    await asyncio.to_thread(shutil.move, str(settings["state_dir"]), tmp_path / "newer")
    await asyncio.to_thread(older.run, "restore", str(saved), str(settings["state_dir"]))
    assert await play_a_round(older, file, settings) == 2
