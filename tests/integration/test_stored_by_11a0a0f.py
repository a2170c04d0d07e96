"""A federation that version 11a0a0f left in the middle of a round resumes intact, with its original settings.

Round 1 of 3 was published, ada had submitted in round 2, and bob's upload had been interrupted after 200 bytes.
"""

import asyncio
import tarfile
from pathlib import Path

import pytest
from coordinators import NumpyClient, config_of, entries_of, observing, serving

from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings
from raflora.coordinator.config import CoordinatorConfig
from raflora.v1 import admin_pb2
from raflora.worker.config import WorkerConfig

STORED = Path(__file__).parents[1] / "stored" / "state-11a0a0f.tar.gz"
FIRST_ADAPTER = "3eaa31993ed338a45ade166f876e7d55797dd5ea9591461ab7e65020afbec1cc"
SETTINGS = sorted((STORED.parent / "settings").glob("*.toml"))
RANKS = {"ada": 2, "bob": 4, "cem": 8}


@pytest.mark.parametrize("path", SETTINGS, ids=lambda path: path.stem)
def test_its_settings_files_are_read_and_choose_slices(path: Path) -> None:
    if path.stem.endswith("worker"):
        assert load_settings(WorkerConfig, path, environ={}).model.path
    else:
        assert load_settings(CoordinatorConfig, path, environ={}).adapter.download == "slice"


async def test_a_federation_of_an_earlier_version_resumes_in_the_middle_of_its_round(tmp_path: Path) -> None:
    with tarfile.open(STORED) as stored:
        stored.extractall(tmp_path, filter="data")
    config = config_of(tmp_path, rounds__num_rounds=3)
    before = entries_of(config)

    async with serving(config) as address, observing(address) as observer:
        status = await observer.see()
        assert (status.round, status.adapter_digest) == (2, FIRST_ADAPTER)
        ada, bob, cem = (NumpyClient(address, name, rank, 10 * n) for n, (name, rank) in enumerate(RANKS.items(), 1))
        task = await bob.fetch_task()
        content = await bob.train(task)
        assert await bob.upload(task, content, stop_at=0) == 200, "the upload resumes where it was interrupted"
        await asyncio.gather(*(client.work() for client in (ada, bob, cem)))
        status = await observer.finished()
        for client in (ada, bob, cem):
            await client.rpc.close()

    assert (status.last_round.round, len(status.last_round.contributions)) == (3, 3)
    assert entries_of(config)[: len(before)] == before, "existing journal entries are unchanged"


async def test_as_founded_keeps_the_original_settings_when_the_current_ones_differ(tmp_path: Path) -> None:
    with tarfile.open(STORED) as stored:
        stored.extractall(tmp_path, filter="data")
    today = {"rounds__num_rounds": 3, "adapter__download": "whole", "aggregation__shrinkage": "sqrt-share"}
    with pytest.raises(
        ConfigError, match=r"adapter.download: 'whole', but federation 'digits' was initialized with 'slice'"
    ):
        async with serving(config_of(tmp_path, **today)):
            pass
    async with serving(config_of(tmp_path, **today, store__as_founded=True)) as address, observing(address) as observer:
        status = await observer.see()
        assert (status.round, status.whole_adapter, status.adapter_digest) == (2, False, FIRST_ADAPTER)


async def test_a_federation_of_an_earlier_version_takes_a_new_rate_and_a_rollback(tmp_path: Path) -> None:
    with tarfile.open(STORED) as stored:
        stored.extractall(tmp_path, filter="data")
    async with serving(config_of(tmp_path, rounds__num_rounds=3)) as address, observing(address) as observer:
        clients = [NumpyClient(address, name, rank, 10 * n) for n, (name, rank) in enumerate(RANKS.items(), 1)]
        await asyncio.gather(*(client.work() for client in clients))
        await observer.admin.SetTraining(admin_pb2.SetTrainingRequest(settings={"training.learning_rate": "0.003"}))
        await observer.admin.RollBack(admin_pb2.RollBackRequest(round=1))
        assert (await observer.see()).adapter_digest == FIRST_ADAPTER
        task = await clients[0].fetch_task()
        for client in clients:
            await client.rpc.close()
    assert (task.round, task.num_rounds, task.plan.learning_rate) == (4, 5, 0.003)
