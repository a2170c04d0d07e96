"""Rolling back an upgrade: the older coordinator resumes from the backup that was made before it."""

import asyncio
import shutil
from pathlib import Path

import pytest
from coordinators import clients_of, observing, settings_of
from releases import OLDER, TODAY, Release, release_of, running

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


@pytest.mark.parametrize("revision", OLDER)
async def test_an_older_coordinator_rejects_a_newer_state_and_resumes_from_the_backup(
    revision: str, tmp_path: Path
) -> None:
    older = await asyncio.to_thread(release_of, revision, tmp_path / "older")
    settings = settings_of(tmp_path / "fed", rounds__num_rounds=3)
    file = tmp_path / "fed.toml"
    saved = tmp_path / "saved"
    assert await play_a_round(older, file, settings) == 1
    await asyncio.to_thread(older.run, "backup", str(file), str(saved))
    assert await play_a_round(TODAY, file, settings) == 2

    async with running(older, "coordinator", file, settings) as refused:
        assert await refused.ends() == 1
        assert "a newer version wrote it" in "".join(refused.words)
    await asyncio.to_thread(shutil.move, str(settings["state_dir"]), tmp_path / "newer")
    await asyncio.to_thread(older.run, "restore", str(saved), str(settings["state_dir"]))
    assert await play_a_round(older, file, settings) == 2
