"""One of three sites scales every update by 1,000. With clipping, the other sites' result is unaffected."""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path

import numpy as np
import pytest
from coordinators import NumpyClient as Client
from coordinators import Observer, config_of, observing, serving
from numpy_site import DIGEST, SPEC, NumpyWork

from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.codec import Layout, decode, encode
from raflora.common.version import PROTOCOL
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.config import CoordinatorConfig
from raflora.simulation.clients.local_work import EvaluationSet, LocalTask
from raflora.simulation.data.population import SimulatedClient
from raflora.v1 import status_pb2
from raflora.worker.agent.messages import JoinDetails, RankProfile, Task

pytestmark = pytest.mark.search

RANK = 8
ROUNDS = 6
SITES = {"ada": (8, 32), "bob": (4, 32), "eve": (8, 4)}  # rank, records
BROKEN = "eve"
HONEST = ("ada", "bob")


@dataclass
class Site(Client):
    """A client that trains a softmax regression on its local records."""

    records: range = field(default=range(0))
    factor: float = 1.0  # multiplies the change that training made

    async def join(self, base_model: str = DIGEST) -> None:
        profile = RankProfile(self.rank, "cpu", 1 << 30, self.num_examples)
        await self.rpc.join(JoinDetails(PROTOCOL, profile, base_model, SPEC))

    async def train(self, task: Task) -> bytes:
        begun = decode(await self.download(task), Layout(SPEC, task.lora_rank), self.client_id)
        own = SimulatedClient(self.client_id, self.rank, np.asarray(self.records), np.arange(0))
        local = LocalTask(own, begun, task.scaling, task.plan, MethodOptions("raflora"))
        return encode(self.off(begun, NumpyWork().train(local).adapter))

    def off(self, begun: Adapter, ended: Adapter) -> Adapter:
        """Return the update to send, with its change scaled by `factor`."""
        factor = np.float32(self.factor)
        modules = {
            name: Factors(
                was.lora_A + factor * (now.lora_A - was.lora_A), was.lora_B + factor * (now.lora_B - was.lora_B)
            )
            for name, was in begun.modules.items()
            for now in [ended.modules[name]]
        }
        tensors = {name: was + factor * (ended.tensors[name] - was) for name, was in begun.tensors.items()}
        return Adapter(modules, tensors)


def federation(folder: Path, sites: Collection[str], **changes: object) -> CoordinatorConfig:
    settings = {
        "rounds__num_rounds": ROUNDS,
        "rounds__min_clients": len(sites),
        "rounds__max_attempts": 1,
        "training__learning_rate": 0.5,
        "training__local_steps": 10,
        "model__labels": list("abcdefgh"),
        "aggregation__max_change": 3.0,
    }
    return config_of(folder, **(settings | changes))


def sites_at(address: str, sites: Collection[str]) -> list[Site]:
    """Return clients with disjoint records."""
    ends = list(accumulate(SITES[name][1] for name in SITES))
    return [
        Site(address, name, rank, records, records=range(end - records, end), factor=1000.0 if name == BROKEN else 1.0)
        for (name, (rank, records)), end in zip(SITES.items(), ends, strict=True)
        if name in sites
    ]


async def take_part(address: str, sites: Collection[str], rounds: int = ROUNDS) -> None:
    """Train for this many rounds, then disconnect all clients."""
    clients = sites_at(address, sites)
    try:
        for client in clients:
            await client.join()
        for _ in range(rounds):
            tasks = [await client.fetch_task() for client in clients]
            await asyncio.gather(*(client.do(task) for client, task in zip(clients, tasks, strict=True)))
    finally:
        for client in clients:
            await client.rpc.close()


async def rounds_of(observer: Observer) -> Sequence[status_pb2.RoundSummary]:
    return (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds


async def accuracy_of(observer: Observer) -> float:
    """Return the accuracy of the published adapter on records that no site has."""
    _, content = await observer.fetch()
    adapter = decode(content, Layout(SPEC, RANK), "the published adapter")
    return NumpyWork().evaluate(adapter, EvaluationSet("test"), scaling=1.0).accuracy


def clippings_in(status: status_pb2.FederationStatus) -> list[str]:
    return [warning for warning in status.warnings if "clipped" in warning]


async def test_the_result_is_as_good_as_without_the_broken_site(tmp_path: Path) -> None:
    config = federation(tmp_path / "without", HONEST)
    async with serving(config) as address, observing(address) as observer:
        await take_part(address, HONEST)
        status = await observer.finished()
        without = await accuracy_of(observer)
    assert status.max_change == 3.0
    assert clippings_in(status) == []

    config = federation(tmp_path / "with", SITES)
    async with serving(config) as address, observing(address) as observer:
        await take_part(address, SITES)
        status = await observer.finished()
        rounds = await rounds_of(observer)
        found = await accuracy_of(observer)
    assert found > max(without - 0.02, 0.6)  # untrained: 0.4
    (warning,) = clippings_in(status)
    assert warning.startswith(f"an update of {BROKEN} was clipped in round {ROUNDS}: it changed ranks 1-4 ")
    for summary in rounds:
        assert summary.furthest > 50
        assert [each.client_id for each in summary.contributions if each.clipped] == [BROKEN]


async def test_without_max_change_the_broken_site_ruins_the_first_round(tmp_path: Path) -> None:
    config = federation(tmp_path, SITES, aggregation__max_change=None)
    async with serving(config) as address, observing(address) as observer:
        await take_part(address, SITES, rounds=1)
        async for answer in observer.status.WatchStatus(status_pb2.WatchStatusRequest(), timeout=60):
            if answer.status.paused or answer.status.last_round.round:
                break
        assert answer.status.paused or await accuracy_of(observer) < 0.3


async def test_a_restart_of_the_coordinator_does_not_change_clipping(tmp_path: Path) -> None:
    """The typical update size is stored in the journal."""
    at_once = federation(tmp_path / "at-once", SITES)
    in_two = federation(tmp_path / "in-two", SITES)
    async with serving(at_once) as address, observing(address) as observer:
        await take_part(address, SITES)
        await observer.finished()
        expected = [summary.adapter_digest for summary in await rounds_of(observer)]
    async with serving(in_two) as address:
        await take_part(address, SITES, rounds=ROUNDS // 2)
    async with serving(in_two) as address, observing(address) as observer:
        await take_part(address, SITES, rounds=ROUNDS - ROUNDS // 2)
        await observer.finished()
        assert [summary.adapter_digest for summary in await rounds_of(observer)] == expected
