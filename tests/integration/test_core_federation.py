"""Federations over gRPC whose sites all train one core matrix per layer: validation, aggregation and export."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import numpy as np
import pytest
import tiny_trainer
from coordinators import SPEC, NumpyClient, config_of, entries_of, observing, serving
from masking_sites import RANKS, at_work, masking, site_of, stored
from worker_site import TRAINER

from raflora.common.errors import (
    AdapterMismatch,
    ConfigError,
    InvalidRequest,
    NormTooLarge,
    NotFinite,
    WrongRank,
    WrongSize,
)
from raflora.common.lora.adapter import CORE, Adapter, initial_adapter
from raflora.common.lora.codec import Layout, decode, encode
from raflora.common.lora.core_matrix import core_spec, initial_cores, name_of_core
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.settings_checks import check_settings
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.v1 import admin_pb2, status_pb2
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.messages import Outcome, Task
from raflora.worker.agent.run import work
from raflora.worker.policy_config import SitePolicy

pytestmark = pytest.mark.search

RANK = 8
CORES = core_spec(SPEC, RANK)


def federation(folder: Path, **changes: Any) -> CoordinatorConfig:
    """Return the settings for two clients and one round."""
    settings = {"aggregation__method": "core", "rounds__min_clients": 2, "rounds__num_rounds": 1, **changes}
    return config_of(folder, **settings)


@asynccontextmanager
async def two_clients(address: str) -> AsyncIterator[list[NumpyClient]]:
    """Yield two clients whose GPUs would otherwise train ranks 2 and 8."""
    clients = [NumpyClient(address, name, rank, trains_core=True) for name, rank in (("ada", 2), ("bob", 8))]
    try:
        for client in clients:
            await client.join()
        yield clients
    finally:
        for client in clients:
            await client.rpc.close()


async def test_every_site_trains_the_same_core_matrices_and_the_mean_is_published(tmp_path: Path) -> None:
    config = federation(tmp_path)
    async with serving(config) as address, two_clients(address) as clients, observing(address) as observer:
        await asyncio.gather(*(client.work() for client in clients))
        header, content = await observer.fetch()
        smaller, part = await observer.fetch(rank=3)
        listed = (await observer.status.ListClients(status_pb2.ListClientsRequest())).clients
        status = await observer.see()
    assert {(c.lora_rank, c.rank_reason) for c in listed} == {
        (RANK, "core: every site trains the same, whatever its GPU")
    }
    assert (status.last_round.partitions[0].contributors, len(status.last_round.partitions)) == (2, 1)

    updates = [decode(client.sent[1], Layout(CORES, RANK), client.client_id) for client in clients]
    published = decode(content, Layout(SPEC, RANK), "published")
    cut = decode(part, Layout(SPEC, 3), "published")
    assert (header.lora_rank, smaller.lora_rank) == (RANK, 3)
    for name, factors in published.modules.items():
        mean = np.mean([adapter.tensors[name_of_core(name)] for adapter in updates], axis=0)
        strengths = np.linalg.norm(factors.lora_B, axis=0)
        np.testing.assert_allclose(strengths, np.linalg.svd(mean, compute_uv=False), rtol=1e-4, atol=1e-6)
        np.testing.assert_array_equal(cut.modules[name].lora_B, factors.lora_B[:, :3])

    async with serving(config) as address, observing(address) as observer:  # restored from the journal
        again, same = await observer.fetch()
        assert (again.digest, same) == (header.digest, content)


def lora(_: Adapter) -> Adapter:
    return initial_adapter(SPEC, RANK, seed=1)


def smaller(_: Adapter) -> Adapter:
    return initial_cores(SPEC, 5, seed=1)


def of_another_layer(sent: Adapter) -> Adapter:
    return Adapter({}, {name.replace("encoder.0", "encoder.7"): tensor for name, tensor in sent.tensors.items()})


def large(sent: Adapter) -> Adapter:
    return Adapter({}, {name: tensor + 9 * name.endswith(CORE) for name, tensor in sent.tensors.items()})


async def sent(client: NumpyClient, task: Task, content: bytes) -> Outcome:
    await client.upload(task, content)
    return await client.submit(task, content)


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (lora, WrongSize, "one core matrix of rank 8 per layer, in float32, is exactly"),
        (smaller, WrongSize, "LoRA factors and core matrices of other ranks are not accepted"),
        (of_another_layer, AdapterMismatch, r"missing \['encoder.0.query.core'\]"),
        (large, NormTooLarge, "the update's norm in the rank partition 0 to 8"),
    ],
)
async def test_an_update_with_invalid_core_matrices_is_refused_with_its_reason(
    change: Callable[[Adapter], Adapter], error: type[InvalidRequest], message: str, tmp_path: Path
) -> None:
    config = federation(tmp_path, limits={"max_partition_norm": 50.0})
    async with serving(config) as address, two_clients(address) as (ada, _):
        task = await ada.fetch_task()
        right = await ada.train(task)
        wrong = encode(change(decode(right, Layout(CORES, RANK), "ada")))
        before = len(entries_of(config))
        with pytest.raises(error, match=message):
            await sent(ada, task, wrong)
        assert len(entries_of(config)) == before, "nothing has changed"
        assert await sent(ada, task, right) is Outcome.ACCEPTED


async def test_a_core_that_is_not_finite_is_refused(tmp_path: Path) -> None:
    async with serving(federation(tmp_path)) as address, two_clients(address) as (ada, _):
        task = await ada.fetch_task()
        content = (await ada.train(task))[:-4] + b"\0\0\xc0\x7f"
        with pytest.raises(NotFinite, match="holds nan"):
            await sent(ada, task, content)


async def test_a_worker_without_core_matrix_support_is_told_to_upgrade(tmp_path: Path) -> None:
    request = pb.JoinRequest(protocol=1, client_id="old", enrol_key="key", software_version="0.1.0")
    async with serving(federation(tmp_path)) as address, observing(address) as observer:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await observer.federation.Join(request)
    assert "the worker (0.1.0) cannot train a core" in (refused.value.details() or "")
    assert "upgrade the worker" in (refused.value.details() or "")
    assert dict(refused.value.trailing_metadata() or ())["raflora-reason"] == "protocol_unsupported"


async def test_a_clients_rank_cannot_be_set(tmp_path: Path) -> None:
    async with serving(federation(tmp_path)) as address, two_clients(address), observing(address) as observer:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await observer.admin.SetClientRank(admin_pb2.SetClientRankRequest(client_id="ada", lora_rank=2))
    assert "trains the same core matrices, of rank 8" in (refused.value.details() or "")
    assert dict(refused.value.trailing_metadata() or ())["raflora-reason"] == WrongRank.reason


def test_a_rank_policy_is_refused(tmp_path: Path) -> None:
    check_settings(federation(tmp_path))
    with pytest.raises(ConfigError, match=r"ranks.policy cycle: .* remove \[ranks\]"):
        check_settings(federation(tmp_path, ranks={"policy": "cycle", "levels": [2, 4]}))


async def played(folder: Path, **changes: Any) -> tuple[Adapter, status_pb2.FederationStatus]:
    """Run five sites of heterogeneous ranks, each with a trainer. Return the final adapter and the status."""
    config = masking(folder, **{"aggregation__method": "core", **changes})
    async with serving(config) as address, at_work(folder, address) as sites, observing(address) as observer:
        await asyncio.gather(*sites.values())
        status = await observer.finished()
    content = FileBlobs(config.state_dir / "blobs").verify(stored(config).adapter_digest).read_bytes()
    return decode(content, Layout(core_spec(tiny_trainer.SPEC, 4), 4), "published"), status


async def test_secure_aggregation_includes_every_site_in_every_sum(tmp_path: Path) -> None:
    masked, status = await played(tmp_path / "masked")
    opened, _ = await played(tmp_path / "open", aggregation__masked=False)
    for name, tensor in opened.tensors.items():
        np.testing.assert_allclose(masked.tensors[name], tensor, atol=2e-3)
    assert np.abs(masked.tensors["q_proj.core"]).min() > 0.9, "every site added 1"
    assert [(p.low, p.high, p.contributors) for p in status.last_round.partitions] == [(0, 4, len(RANKS))]
    assert not [warning for warning in status.warnings if "nothing is learned" in warning]


async def test_a_sites_max_rank_limits_the_number_of_parameters(tmp_path: Path) -> None:
    async with serving(masking(tmp_path, aggregation__method="core")) as address:
        # Two 4 x 4 core matrices have 32 parameters, and factors of rank 1 have 24.
        site = site_of(tmp_path, address, "ada").model_copy(update={"rank": 0, "policy": SitePolicy(max_rank=1)})
        site.state_dir.mkdir()
        with pytest.raises(PolicyRefused, match="as many parameters as LoRA factors of rank 2; max_rank is 1"):
            await work(site, TRAINER)
    (refusal,) = (json.loads(line) for line in (site.state_dir / "refusals.jsonl").read_text().splitlines())
    assert refusal["reason"] == "policy_refused"


async def test_a_site_needs_no_rank_of_its_own(tmp_path: Path) -> None:
    config = federation(tmp_path / "coordinator", rounds__min_clients=1, adapter__global_rank=4)
    async with serving(config) as address, observing(address) as observer:
        site = site_of(tmp_path, address, "ada").model_copy(update={"rank": 0})
        site.state_dir.mkdir()
        await work(site, TRAINER)
        assert (await observer.finished()).last_round.round == 1
