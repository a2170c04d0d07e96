"""Downloads of the full adapter: what the coordinator serves, and what a worker accepts."""

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import grpc.aio
import numpy as np
import pytest
import tiny_trainer
from coordinators import SPEC, NumpyClient, clients_of, config_of, observing, serving
from worker_site import RANK, Site, scripted_site, train

from raflora.common.errors import CorruptTransfer
from raflora.common.lora.adapter import initial_adapter, slice_adapter
from raflora.common.lora.codec import encode
from raflora.common.lora.remainder import RemainderLayout, decode_remainder, quantize_adapter
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.messages import Blob, Task
from raflora.worker.policy_config import SitePolicy

WHOLE = initial_adapter(tiny_trainer.SPEC, RANK, seed=7)
SLICE = encode(slice_adapter(WHOLE, 2, scaling=1.0))
REMAINDER = b"".join(quantize_adapter(WHOLE).remainder(2))


async def fetched(client: NumpyClient, remainder: Blob, offset: int = 0) -> bytes:
    return b"".join([bytes(chunk) async for chunk in client.rpc.download(remainder, offset)])


def remainder_of(task: Task) -> Blob:
    assert task.remainder is not None
    return task.remainder


async def test_a_client_below_the_global_rank_gets_the_remainder(tmp_path: Path) -> None:
    config = config_of(tmp_path, adapter__download="whole", rounds__min_clients=2)
    async with serving(config) as address, clients_of(address, {"ada": 2, "bob": 8}) as (ada, bob):
        small = await ada.fetch_task()
        large = await bob.fetch_task()
        assert large.remainder is None
        blob = remainder_of(small)
        content = await fetched(ada, blob)
        layout = RemainderLayout(SPEC, 2, config.adapter.global_rank)
        above = decode_remainder(content, layout, "ada")
        start = initial_adapter(SPEC, config.adapter.global_rank, config.rounds.seed)
        for name, factors in start.modules.items():
            assert np.linalg.norm(above[name].lora_A - factors.lora_A[2:]) < 0.4 * np.linalg.norm(factors.lora_A[2:])
            assert not above[name].lora_B.any(), "nothing is learned yet"


async def test_a_download_resumes_after_a_restart_and_gives_the_same_bytes(tmp_path: Path) -> None:
    config = config_of(tmp_path, adapter__download="whole", rounds__min_clients=2)
    async with serving(config) as address, clients_of(address, {"ada": 2, "bob": 8}) as (ada, _):
        before = await fetched(ada, blob := remainder_of(await ada.fetch_task()))
    async with serving(config) as address:
        again = NumpyClient(address, "ada", 2)
        rest = await fetched(again, blob, offset=100)
        assert before[100:] == rest
        assert remainder_of(await again.fetch_task()) == blob
        await again.rpc.close()


async def test_a_worker_without_remainder_support_is_refused_if_the_federation_needs_it(tmp_path: Path) -> None:
    request = pb.JoinRequest(protocol=1, client_id="old", enrol_key="key", software_version="0.1.0")
    async with serving(config_of(tmp_path, adapter__download="whole")) as address, observing(address) as observer:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await observer.federation.Join(request)
        assert "the worker (0.1.0) cannot use the full adapter" in (refused.value.details() or "")
        assert dict(refused.value.trailing_metadata() or ())["raflora-reason"] == "protocol_unsupported"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with scripted_site(tmp_path) as made:
        made.script.blobs |= {hashlib.sha256(content).hexdigest(): content for content in (SLICE, REMAINDER)}
        yield made


def task_of(lease_token: int = 1, remainder: bytes = REMAINDER) -> pb.Task:
    task = train(lease_token, content=SLICE)
    task.lora_rank = 2
    task.remainder.digest = hashlib.sha256(remainder).hexdigest()
    task.remainder.size_bytes = len(remainder)
    return task


async def test_a_worker_fetches_both_parts_once_and_resumes_interrupted_downloads(site: Site) -> None:
    site.script.tasks = [task_of(1), task_of(2)]
    site.script.cut_downloads_after = [len(SLICE), 100]

    await site.work()

    assert [update.lease_token for update in site.coordinator.updates] == [1, 2]
    assert site.coordinator.served_bytes == len(SLICE) + len(REMAINDER), "no byte came twice"


async def test_a_remainder_that_stays_damaged_is_named(site: Site) -> None:
    site.script.tasks = [task_of(1), task_of(2)]
    site.script.blobs[hashlib.sha256(REMAINDER).hexdigest()] = REMAINDER[:-1] + b"?"

    await site.work()

    assert [failure.reason for failure in site.coordinator.failures] == [CorruptTransfer.reason] * 2
    assert site.coordinator.failures[0].message.startswith("remainder ")


async def test_a_remainder_of_another_adapter_is_refused_before_a_byte_is_fetched(site: Site) -> None:
    site.script.tasks = [task_of(1, REMAINDER + b"more")]

    await site.work()

    (failure,) = site.coordinator.failures
    assert failure.reason == "adapter_mismatch"
    assert f"the remainder has {len(REMAINDER) + 4} bytes" in failure.message
    assert f"is exactly {len(REMAINDER)}" in failure.message
    assert site.coordinator.served_bytes == 0


async def test_a_site_s_size_limit_covers_slice_and_remainder_together(site: Site) -> None:
    site.script.tasks = [task_of(1)]
    bound = len(SLICE) + len(REMAINDER) - 1

    await site.work(SitePolicy(max_update_bytes=bound))

    (failure,) = site.coordinator.failures
    assert failure.reason == "policy_refused"
    assert f"bytes {bound + 1}; at most {bound} is allowed here" in failure.message
