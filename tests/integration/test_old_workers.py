"""A worker of a release before the oldest supported one is told to upgrade."""

import asyncio
import tarfile

import pytest
from coordinators import NumpyClient, config_of, entries_of, observing, serving
from masking_sites import stored
from reference_runs import TRAINER, _config, archive_of, finish
from trainer_fork_server import without_torch

from raflora.common.errors import ProtocolTooOld
from raflora.common.secure_aggregation import messages
from raflora.coordinator.migrate import OLDEST_WORKER
from raflora.coordinator.servicers import compatibility
from raflora.worker.agent.secure_aggregation import participant
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.config import CoordinatorAddress


def client_of(address, version):
    client = NumpyClient(address, "ada", 2, 40)
    client.rpc = CoordinatorClient(CoordinatorAddress(address=address), Credentials("ada", "key-of-ada", version))
    return client


@pytest.mark.parametrize("version", [OLDEST_WORKER, "", "our-client/0.1"])
async def test_the_oldest_release_and_a_client_of_another_make_join(version, tmp_path):
    async with serving(config_of(tmp_path)) as address:
        client = client_of(address, version)
        await client.rpc.handshake()
        await client.join()
        assert not (await client.rpc.poll_task(0.0)).is_finished
        await client.rpc.close()


async def test_an_older_worker_is_told_to_upgrade_and_its_operator_too(tmp_path):
    async with serving(config_of(tmp_path)) as address, observing(address) as observer:
        client = client_of(address, "0.10.0")
        for call in (client.rpc.handshake, client.join):
            with pytest.raises(ProtocolTooOld, match=r"\(0\.10\.0\) cannot .* 0\.11\.0 or later; upgrade the worker"):
                await call()
        status = await observer.see()
        assert (status.clients_known, "upgrade the worker" in str(status.warnings)) == (0, True)
        await client.rpc.close()


async def test_an_older_worker_that_joined_before_the_upgrade_gets_no_task_until_it_is_upgraded(tmp_path, monkeypatch):
    async with serving(config_of(tmp_path, rounds__min_clients=1)) as address:
        older, newer = (client_of(address, version) for version in ("0.10.0", OLDEST_WORKER))
        with monkeypatch.context() as before_the_upgrade:
            before_the_upgrade.setattr(compatibility, "OLDEST_WORKER", "0.1.0")
            await older.join()
        with pytest.raises(ProtocolTooOld, match="upgrade the worker"):
            await older.rpc.poll_task(0.0)
        await newer.join()
        assert (await newer.fetch_task()).round == 1
        await asyncio.gather(older.rpc.close(), newer.rpc.close())


@pytest.mark.search
async def test_a_sum_with_a_stored_offer_of_an_older_worker_starts_again(tmp_path, monkeypatch):
    mode = "recipe-5-step-weights-secure"
    with tarfile.open(archive_of(mode)) as archive:
        archive.extractall(tmp_path, filter="tar")
    monkeypatch.chdir(tmp_path / "round")
    for module in (messages, participant):  # the stored offers then lack the mark, as those of 0.8.6 do
        monkeypatch.setattr(module, "HAS_STEP_WEIGHTS", " has later step weights")
    await finish(mode, without_torch(TRAINER.stem))
    (abandoned,) = (entry.body for entry in entries_of(_config(mode)) if entry.kind == "RoundAbandoned")
    assert "its keys lack the mark ' has later step weights'" in abandoned
    assert [len(record.contributions) for record in stored(_config(mode)).history] == [5] * 3
