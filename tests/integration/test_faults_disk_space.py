"""A federation resumes automatically after its coordinator runs out of disk space, however long that lasts."""

import asyncio
import json
from pathlib import Path

import pytest
from coordinators import NumpyClient, clients_of, config_of, entries_of, observing, serving
from faults.small_disk import small_disk

from raflora.common.errors import TooBusy
from raflora.common.lora.codec import digest_of
from raflora.coordinator.federation.rules import Rules
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.worker.agent.messages import Outcome, Task

pytestmark = pytest.mark.search


async def run(client: NumpyClient, task: Task, content: bytes) -> Outcome:
    """Retry while there is no disk space, as a worker does."""
    while True:
        try:
            await client.upload(task, content)
            return await client.submit(task, content)
        except TooBusy:
            await asyncio.sleep(0.02)


async def test_a_round_waits_for_room_and_counts_against_nobody(tmp_path: Path) -> None:
    async with small_disk(tmp_path / "disk", 4) as disk:
        config = config_of(
            tmp_path,
            state_dir=str(disk / "state"),
            limits__min_free_bytes=2 << 20,
            rounds__num_rounds=1,
            rounds__min_clients=2,
            rounds__round_deadline_seconds=2.0,
            rounds__max_attempts=1,
        )
        async with (
            serving(config) as address,
            observing(address) as observer,
            clients_of(address, {"ada": 2, "bob": 4}) as clients,
        ):
            tasks = [await client.fetch_task() for client in clients]
            (disk / "filler").write_bytes(bytes(2 << 20))
            work = [
                asyncio.create_task(run(client, task, await client.train(task)))
                for client, task in zip(clients, tasks, strict=True)
            ]
            async with asyncio.timeout(60):
                while [entry.kind for entry in entries_of(config)].count("RoundExtended") < 2:
                    status = await observer.see()
            assert not status.paused
            assert any(line.startswith("uploads are refused: the disk has") for line in status.warnings)
            (disk / "filler").unlink()
            assert await asyncio.gather(*work) == [Outcome.ACCEPTED] * 2
            assert (await observer.finished()).last_round.attempts == 1


async def test_updates_of_an_abandoned_attempt_are_deleted(tmp_path: Path) -> None:
    config = config_of(tmp_path, rounds__min_clients=2, rounds__quorum=2, rounds__round_deadline_seconds=2.0)
    async with serving(config) as address, clients_of(address, {"ada": 2, "bob": 4}) as (ada, _):
        task = await ada.fetch_task()
        content = await ada.train(task)
        assert await run(ada, task, content) is Outcome.ACCEPTED
        blobs = FileBlobs(config.state_dir / "blobs")
        assert digest_of(content) in blobs.digests()
        async with asyncio.timeout(60):
            while digest_of(content) in blobs.digests():
                await ada.rpc.poll_task(1.0)


@pytest.mark.parametrize(
    ("word", "message", "is_upload", "is_excused"),
    [
        ("time_limit", "nobody took it", True, True),
        ("time_limit", "train took longer than 60 s", False, False),
    ],
)
async def test_an_upload_that_fails_for_lack_of_space_does_not_count_against_the_client(
    tmp_path: Path, word: str, message: str, is_upload: bool, is_excused: bool
) -> None:
    config = config_of(tmp_path, limits__disk_bytes=1, rounds__min_clients=1)
    async with serving(config) as address, clients_of(address, {"ada": 2}) as (ada,):
        for _ in range(Rules.max_failures):
            task = await ada.fetch_task()
            with pytest.raises(TooBusy):
                await ada.upload(task, await ada.train(task))
            await ada.rpc.fail_task(task.lease_token, word, message, is_upload=is_upload)
    failures = [json.loads(entry.body) for entry in entries_of(config) if entry.kind == "TaskFailed"]
    assert [failure["is_final"] for failure in failures] == [False, not is_excused]
