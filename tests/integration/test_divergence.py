"""A diverged adapter is never published, and the status explains why the federation paused."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from coordinators import BASE_MODEL, SPEC, NumpyClient, Observer, config_of, global_adapter, observing, serving

from raflora.common.lora.adapter import Adapter, Factors, initial_adapter
from raflora.common.lora.codec import Layout, decode, encode
from raflora.coordinator.global_adapter.merging import AdapterDiverged, check_slices
from raflora.coordinator.manifest import Manifest
from raflora.v1 import status_pb2
from raflora.worker.agent.messages import Task

RANK = 8
MODULE = SPEC.modules[0].name
TENSOR = SPEC.tensors[0].name


@dataclass
class Runaway(NumpyClient):
    """A client whose lora_B grows fivefold every round, as with a learning rate that is far too high."""

    async def train(self, task: Task) -> bytes:
        start = decode(await self.download(task), Layout(SPEC, task.lora_rank, self.wire_dtype), self.client_id)
        modules = {n: Factors(f.lora_A, 5.0 * f.lora_B + 1.0) for n, f in start.modules.items()}
        return encode(Adapter(modules, start.tensors), self.wire_dtype)


async def when_paused(observer: Observer) -> status_pb2.FederationStatus:
    async for answer in observer.status.WatchStatus(status_pb2.WatchStatusRequest(), timeout=60):
        if answer.status.paused:
            return answer.status
    raise AssertionError("the stream ended before the federation paused")


async def test_a_diverging_federation_keeps_its_last_adapter_and_gives_advice(tmp_path: Path) -> None:
    config = config_of(tmp_path, rounds__num_rounds=20, rounds__min_clients=2, rounds__max_attempts=2)
    async with serving(config) as address, observing(address) as observer:
        clients = [Runaway(address, "ada", 4), Runaway(address, "bob", RANK)]
        for client in clients:
            await client.join()
        working = [asyncio.create_task(client.work()) for client in clients]
        status = await when_paused(observer)
        for task, client in zip(working, clients, strict=True):
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task  # raises any other error: every update must have been accepted
            await client.rpc.close()
    assert 2 < status.round < 10
    assert f"paused before round {status.round} because the merged adapter has diverged: " in status.explanation
    assert status.explanation.endswith(
        "above the limit of 1000; the previous adapter is kept; "
        "run `raflora set training.learning_rate=RATE` with a lower rate, then `raflora resume` to continue"
    )
    assert status.warnings[0] == (
        "the federation paused itself because training diverged: lower the learning rate with `raflora set`"
    )
    published = global_adapter(config, status.adapter_digest)
    assert max(np.abs(f.lora_B).max() for f in published.modules.values()) <= 1000


@pytest.mark.parametrize(
    ("rank", "column", "scaling"),
    [
        (2, 1, "constant"),
        (2, 5, "constant"),  # no client trains this column now, but a later client may
        (RANK, 0, "alpha_over_rank"),
    ],
)
def test_the_check_applies_to_the_slices_that_clients_would_receive(
    tmp_path: Path, rank: int, column: int, scaling: str
) -> None:
    manifest = Manifest.of(config_of(tmp_path, adapter__scaling=scaling, adapter__lora_alpha=1.0), SPEC, BASE_MODEL)
    adapter = initial_adapter(SPEC, RANK, seed=1)
    check_slices(adapter, manifest, [rank])
    spoilt = adapter.modules[MODULE].lora_B.copy()
    spoilt[3, column] = 1001.0 * manifest.scaling(rank if column < rank else RANK)
    adapter = Adapter({**adapter.modules, MODULE: Factors(adapter.modules[MODULE].lora_A, spoilt)}, adapter.tensors)
    with pytest.raises(AdapterDiverged, match=f"{MODULE}.lora_B reaches 1e\\+03, above the limit of 1000"):
        check_slices(adapter, manifest, [rank])


def test_a_trained_head_can_diverge_too(tmp_path: Path) -> None:
    manifest = Manifest.of(config_of(tmp_path), SPEC, BASE_MODEL)
    adapter = initial_adapter(SPEC, RANK, seed=1)
    head = Adapter(adapter.modules, {**adapter.tensors, TENSOR: np.full(3, -1001.0, np.float32)})
    with pytest.raises(AdapterDiverged, match=f"{TENSOR} reaches 1e\\+03"):
        check_slices(head, manifest, [])
