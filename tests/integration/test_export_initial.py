"""`raflora export --initial`: round 0 with its computed head, after the federation has ended."""

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from coordinators import BASE_MODEL, SPEC, NumpyClient, clients_of, config_of, serving
from statistics_trainer import NUM_EXAMPLES, statistics_of

from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.common.lora.codec import Layout, decode
from raflora.common.lora.head_statistics import OutputLayer
from raflora.common.lora.statistics_file import StatisticsLayout, encode_statistics
from raflora.common.version import PROTOCOL
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.adapter_files.peft_format import read_peft_folder
from raflora.worker.agent.messages import JoinDetails, RankProfile

LAYER = OutputLayer("classifier", 3, 16, has_bias=True)  # of SPEC


def federation(folder: Path, **changes: Any) -> CoordinatorConfig:
    return config_of(folder, **{"adapter__head": "closed-form", "rounds__min_clients": 2, **changes})


async def offering(address: str, name: str) -> NumpyClient:
    client = NumpyClient(address, name, 4, NUM_EXAMPLES)
    profile = RankProfile(4, "cpu", 1 << 30, NUM_EXAMPLES, sends_statistics=True)
    await client.rpc.join(JoinDetails(PROTOCOL, profile, BASE_MODEL, SPEC))
    return client


async def send_statistics(client: NumpyClient) -> None:
    task = await client.fetch_task()
    content = encode_statistics(statistics_of(client.client_id, LAYER), StatisticsLayout(LAYER))
    await client.upload(task, content)
    await client.submit(task, content)


async def export(folder: Path, address: str, *flags: str) -> int:
    return await asyncio.to_thread(main, ["export", str(folder), "--coordinator", address, *flags])


@pytest.mark.parametrize("rollbacks", [0, 3], ids=["rebuilt", "kept"])
async def test_round_0_has_the_computed_head_and_its_own_record(rollbacks: int, tmp_path: Path) -> None:
    config = federation(tmp_path, store__keep_rounds=1, rounds__evaluate_every=1, recovery__max_rollbacks=rollbacks)
    async with serving(config) as address:
        clients = [await offering(address, name) for name in ("ada", "bob")]
        assert await export(tmp_path / "early", address, "--initial") != 0
        for client in clients:
            await send_statistics(client)
        await asyncio.gather(*(client.work() for client in clients))
        await asyncio.gather(*(client.rpc.close() for client in clients))
    async with serving(config) as address:
        assert await export(tmp_path / "initial", address, "--initial", "--with-client-names") == 0
        assert await export(tmp_path / "latest", address, "--round", "0") == 0

    adapter, _ = read_peft_folder(tmp_path / "initial")
    given = decode(clients[0].received[1], Layout(SPEC, 4), "round 1's slice")
    for name, tensor in given.tensors.items():
        np.testing.assert_array_equal(adapter.tensors[name], tensor)
    assert not any(factors.lora_B.any() for factors in adapter.modules.values())
    origin = read_origin(tmp_path / "initial")
    assert (origin.round, origin.groups, origin.best, read_origin(tmp_path / "latest").round) == (0, (), None, 2)
    assert (origin.measured and origin.measured.round) == (0 if rollbacks else None)
    assert not any(report.round for report in origin.metrics_reports())
    card = (tmp_path / "initial/README.md").read_text()
    assert "This model is the initial one, before any round of federated LoRA" in card
    assert "| Round | 0 of 2 |" in card
    assert "| ada | head statistics | none | not tested |" in card


@pytest.mark.parametrize("rollbacks", [0, 3], ids=["rebuilt", "kept"])
async def test_the_record_names_a_late_site_only_if_the_head_holds_it(rollbacks: int, tmp_path: Path) -> None:
    config = federation(tmp_path, rounds__min_clients=1, rounds__evaluate_every=0, recovery__max_rollbacks=rollbacks)
    async with serving(config) as address:
        ada = await offering(address, "ada")
        await send_statistics(ada)
        first = await ada.fetch_task()
        bob = await offering(address, "bob")
        await ada.do(first)
        await send_statistics(bob)
        await asyncio.gather(ada.work(), bob.work())
        await asyncio.gather(ada.rpc.close(), bob.rpc.close())
        assert await export(tmp_path / "initial", address, "--initial", "--with-client-names") == 0
    privacy = read_origin(tmp_path / "initial").privacy
    assert privacy is not None
    assert [site.client_id for site in privacy.sites] == (["ada"] if rollbacks else ["ada", "bob"])
    given = decode(ada.received[1 if rollbacks else 2], Layout(SPEC, 4), "slice")
    for name, tensor in read_peft_folder(tmp_path / "initial")[0].tensors.items():
        np.testing.assert_array_equal(given.tensors[name], tensor)


async def test_without_a_computed_head_round_0_is_untrained(tmp_path: Path) -> None:
    async with serving(config_of(tmp_path)) as address:
        async with clients_of(address, {"ada": 2, "bob": 4, "cyd": 8}) as clients:
            await asyncio.gather(*(client.work() for client in clients))
        assert await export(tmp_path / "initial", address, "--initial") == 0
        assert await export(tmp_path / "both", address, "--initial", "--best") != 0
    adapter, _ = read_peft_folder(tmp_path / "initial")
    for name, tensor in decode(clients[2].received[1], Layout(SPEC, 8), "slice").tensors.items():
        np.testing.assert_array_equal(adapter.tensors[name], tensor)
