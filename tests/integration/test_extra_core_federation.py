"""Federations over gRPC whose sites train core matrices alongside their slices: validation and aggregation."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import numpy as np
import pytest
import tiny_trainer
from coordinators import SPEC, NumpyClient, config_of, entries_of, observing, serving
from masking_sites import RANKS as RANKS_OF_SITES
from masking_sites import at_work, masking, stored

from raflora.common.errors import AdapterMismatch, InvalidRequest, NormTooLarge, NotFinite, WrongRank, WrongSize
from raflora.common.lora.adapter import CORE, Adapter, effective, initial_adapter, slice_adapter
from raflora.common.lora.codec import Layout, decode, encode
from raflora.common.lora.core_matrix import balanced, slice_and_core_spec, with_zero_cores
from raflora.common.lora.remainder import RemainderLayout
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.config import CoordinatorConfig
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.messages import Outcome, Task
from raflora.worker.agent.transport.wire_messages import task_of
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy

RANK = 8
RANKS = {"ada": 2, "bob": 4}
UPDATES = slice_and_core_spec(SPEC, RANK)


def federation(folder: Path, **changes: Any) -> CoordinatorConfig:
    """Return the settings for two clients and one round."""
    settings = {
        "adapter__download": "whole",
        "adapter__core": True,
        "adapter__lora_alpha": 2.0,
        "rounds__min_clients": 2,
        "rounds__num_rounds": 1,
        **changes,
    }
    return config_of(folder, **settings)


@asynccontextmanager
async def two_clients(address: str) -> AsyncIterator[list[NumpyClient]]:
    clients = [NumpyClient(address, name, rank, extra_core_rank=RANK) for name, rank in RANKS.items()]
    try:
        for client in clients:
            await client.join()
        yield clients
    finally:
        for client in clients:
            await client.rpc.close()


async def test_slices_and_core_matrices_of_all_sites_are_aggregated(tmp_path: Path) -> None:
    config = federation(tmp_path)
    async with serving(config) as address, two_clients(address) as clients, observing(address) as observer:
        await asyncio.gather(*(client.work() for client in clients))
        _, content = await observer.fetch()
        partitions = (await observer.see()).last_round.partitions
    assert [(p.low, p.high, p.contributors) for p in partitions] == [(0, 2, 2), (2, 4, 2), (4, 8, 2)]
    begun = initial_adapter(SPEC, RANK, config.rounds.seed)
    for client in clients:
        own = decode(client.received[1], Layout(SPEC, client.rank), client.client_id)
        for name, factors in own.modules.items():
            expected = balanced(name, begun.modules[name])
            np.testing.assert_array_equal(factors.lora_A, expected.lora_A[: client.rank])
            np.testing.assert_allclose(2.0 * factors.lora_B, expected.lora_B[:, : client.rank], rtol=1e-6)
    updates = [decode(client.sent[1], Layout(UPDATES, client.rank), client.client_id) for client in clients]
    merged = aggregate_adapters(
        begun,
        [
            EffectiveUpdate(client.client_id, effective(update, scaling=2.0), client.num_examples)
            for client, update in zip(clients, updates, strict=True)
        ],
        config.aggregation.options,
    )
    published = decode(content, Layout(SPEC, RANK), "published")
    assert encode(slice_adapter(merged.adapter, RANK, scaling=2.0)) == encode(published)


def without_cores(sent: Adapter) -> Adapter:
    return Adapter(sent.modules, {name: tensor for name, tensor in sent.tensors.items() if not name.endswith(CORE)})


def smaller(sent: Adapter) -> Adapter:
    return with_zero_cores(sent, 5)


def of_another_rank(_: Adapter) -> Adapter:
    return with_zero_cores(initial_adapter(SPEC, 3, seed=1), RANK)


def of_another_layer(sent: Adapter) -> Adapter:
    return Adapter(sent.modules, {n.replace("0.query.core", "7.query.core"): t for n, t in sent.tensors.items()})


def large(sent: Adapter) -> Adapter:
    return Adapter(sent.modules, {name: tensor + 9 * name.endswith(CORE) for name, tensor in sent.tensors.items()})


async def sent(client: NumpyClient, task: Task, content: bytes) -> Outcome:
    await client.upload(task, content)
    return await client.submit(task, content)


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (without_cores, WrongSize, "rank 2 with one core matrix of rank 8 per layer in float32 is exactly"),
        (smaller, WrongSize, "rank 2 with one core matrix of rank 8 per layer in float32 is exactly"),
        (of_another_rank, WrongRank, "which is rank 3, but its task is of rank 2"),
        (of_another_layer, AdapterMismatch, r"missing \['encoder.0.query.core'\]"),
        (large, NormTooLarge, "the update's norm of its core matrices is"),
    ],
)
async def test_an_update_that_does_not_fit_the_round_is_refused_with_its_reason(
    change: Callable[[Adapter], Adapter], error: type[InvalidRequest], message: str, tmp_path: Path
) -> None:
    config = federation(tmp_path, limits={"max_partition_norm": 50.0})
    async with serving(config) as address, two_clients(address) as (ada, _):
        task = await ada.fetch_task()
        right = await ada.train(task)
        wrong = encode(change(decode(right, Layout(UPDATES, 2), "ada")))
        before = len(entries_of(config))
        with pytest.raises(error, match=message):
            await sent(ada, task, wrong)
        assert len(entries_of(config)) == before, "nothing has changed"
        assert await sent(ada, task, right) is Outcome.ACCEPTED


async def test_a_core_that_is_not_finite_is_refused(tmp_path: Path) -> None:
    async with serving(federation(tmp_path)) as address, two_clients(address) as (ada, _):
        task = await ada.fetch_task()
        update = decode(await ada.train(task), Layout(UPDATES, 2), "ada")
        name = next(name for name in update.tensors if name.endswith(CORE))
        broken = {**update.tensors, name: np.full((RANK, RANK), np.nan, np.float32)}
        with pytest.raises(NotFinite, match=f"{name} holds nan"):
            await sent(ada, task, encode(Adapter(update.modules, broken)))


@pytest.mark.parametrize("precision", ["fine", "ternary", "rotated"])
async def test_an_older_worker_gets_a_coarse_remainder_in_place_of_another(tmp_path: Path, precision: str) -> None:
    config = federation(tmp_path, adapter__remainder=precision)
    async with serving(config) as address, two_clients(address) as (ada, bob):
        earlier = {"takes_fine_remainder": precision != "fine", "takes_ternary_remainder": precision == "rotated"}
        poll = pb.PollTaskRequest(**ada.rpc._me, wait_seconds=30, **earlier)
        older = await ada.rpc._connection.federation.PollTask(poll)
        for client, task, kind in ((ada, task_of(older.task), "coarse"), (bob, await bob.fetch_task(), precision)):
            content = b"".join([chunk async for chunk in client.rpc.download(task.remainder, 0)])
            assert len(content) == task.remainder.size_bytes
            assert len(content) == RemainderLayout(SPEC, client.rank, RANK, kind).size_bytes
            assert (kind == "coarse") == (len(content) == RemainderLayout(SPEC, client.rank, RANK).size_bytes)


async def test_a_worker_without_support_is_told_to_upgrade(tmp_path: Path) -> None:
    request = pb.JoinRequest(
        protocol=1, client_id="old", enrol_key="key", software_version="0.1.0", takes_remainder=True, trains_cores=True
    )
    async with serving(federation(tmp_path)) as address, observing(address) as observer:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await observer.federation.Join(request)
    assert "the worker (0.1.0) cannot train a core matrix alongside its slice" in (refused.value.details() or "")
    assert dict(refused.value.trailing_metadata() or ())["raflora-reason"] == "protocol_unsupported"


async def test_a_site_with_a_privacy_budget_sends_a_core_that_changes_nothing(tmp_path: Path) -> None:
    config = masking(
        tmp_path,
        aggregation={"method": "raflora"},
        adapter__download="whole",
        adapter__core=True,
        rounds__min_clients=2,
        rounds__quorum=2,
    )
    private = {"cem": SitePolicy(privacy=PrivacyPolicy(epsilon=8.0, num_examples="exact"))}
    async with serving(config) as address, at_work(tmp_path, address, private, names=("ada", "cem")) as sites:
        await asyncio.gather(*sites.values())
    for name, learnt in (("ada", 1.0), ("cem", 0.0)):
        content = (tmp_path / name / "state" / "update.safetensors").read_bytes()
        sent = decode(content, Layout(slice_and_core_spec(tiny_trainer.SPEC, 4), RANKS_OF_SITES[name]), name)
        np.testing.assert_array_equal(sent.tensors["q_proj.core"], np.full((4, 4), learnt))
    assert stored(config).round == 1
