"""One federation of the `growth` benchmark: a coordinator process and simulated clients."""

import asyncio
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.common.cohorts import learnt_adapter, trained_adapter
from benchmarks.common.processes import Coordinator, settings_of
from benchmarks.common.stand_in import AT_ONCE, Payload, StandIn, closing, first_tasks, layers_of, observing
from benchmarks.common.turns import Stopwatch
from benchmarks.common.usage import MIB, observed, usage_of
from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import Layout, encode
from raflora.v1 import status_pb2
from raflora.worker.agent.messages import Task

SIDE = 768  # of every layer, as in ViT-base


@dataclass(frozen=True)
class FederationSize:
    """The size of a federation. Clients alternate between a quarter, half and all of the global rank."""

    clients: int = 100
    global_rank: int = 16
    modules: int = 4

    @property
    def spec(self) -> AdapterSpec:
        """The adapted layers."""
        return layers_of(self.modules, SIDE)

    def rank_of(self, number: int) -> int:
        """Return the rank of the client with this number."""
        return max(1, self.global_rank >> (2, 1, 0)[number % 3])

    @property
    def bytes_each_way(self) -> int:
        """The total download of all clients in a round, which equals their total upload."""
        sizes = [Layout(self.spec, self.rank_of(number)).size_bytes for number in range(3)]
        return sum(sizes[number % 3] for number in range(self.clients))


@dataclass(frozen=True)
class SizeCost:
    """The cost of a round, until every client has its next task. Times are medians, and memory is the maximum."""

    size: FederationSize
    rounds: int
    seconds: float
    merge_seconds: float  # the aggregation time that the coordinator reports
    coordinator_cpu_seconds: float  # with its helper processes
    clients_cpu_seconds: float
    peak_mib: float  # the coordinator's largest resident set
    own_mib: float  # the same without mapped files; sampled
    helpers_mib: float  # that of its helper processes together
    idle_mib: float  # the coordinator before the first client
    joining_seconds: float  # until every client has its first task


async def measure(folder: Path, size: FederationSize, num_rounds: int) -> SizeCost:
    """Measure one size in an empty folder, after one warm-up round."""
    settings = {**settings_of(size.global_rank, size.clients, num_rounds=1000), "store": {"keep_rounds": 1}}
    (folder / "payloads").mkdir()
    with Coordinator(folder, settings) as coordinator:
        pid = coordinator.pid
        address = coordinator.address
        names = [f"client-{i:06}" for i in range(size.clients)]
        idle = usage_of(pid)
        clients = [StandIn(address, name, size.rank_of(i), folder / "clients") for i, name in enumerate(names)]
        async with closing(clients), observing(address) as observer:
            joining = Stopwatch()
            tasks = await first_tasks(clients, size.spec)
            joining_seconds = joining.turn().wall_seconds
            played = []
            for number in range(num_rounds + 1):
                payloads = await asyncio.to_thread(_payloads, folder / "payloads", size, number)
                last, tasks = await observed(pid, _round(clients, tasks, payloads))
                played.append(last)
            request = status_pb2.ListRoundsRequest(page_size=100, after_round=1)
            summaries = (await observer.stub.ListRounds(request, timeout=60)).rounds
    counted = played[1:]
    seen = [usage for one in played[1:] for usage in one.seen]
    return SizeCost(
        size=size,
        rounds=num_rounds,
        seconds=statistics.median(one.own.wall_seconds for one in counted),
        merge_seconds=statistics.median(summary.aggregation_seconds for summary in summaries),
        coordinator_cpu_seconds=statistics.median(one.tree_seconds for one in counted),
        clients_cpu_seconds=statistics.median(one.own.cpu_seconds for one in counted),
        peak_mib=max(one.after.peak_bytes for one in counted) / MIB,
        own_mib=max(usage.anonymous_bytes for usage in seen) / MIB,
        helpers_mib=max(usage.helpers_bytes for usage in seen) / MIB,
        idle_mib=idle.rss_bytes / MIB,
        joining_seconds=joining_seconds,
    )


async def _round(clients: Sequence[StandIn], tasks: Sequence[Task], payloads: Sequence[Payload]) -> list[Task]:
    """Run one round and return the next tasks."""
    places = asyncio.Semaphore(AT_ONCE)

    async def work(client: StandIn, task: Task, payload: Payload) -> Task:
        async with places:
            await client.receive(task)
            await client.hand_in(task, payload)
        return await client.next_task()

    return await asyncio.gather(*map(work, clients, tasks, payloads, strict=True))


def _payloads(folder: Path, size: FederationSize, number: int) -> list[Payload]:
    """Every client's update of a round.

    Pure noise would be unrealistically hard to aggregate, because its spectrum does not decay as a trained one does.
    """
    learnt = learnt_adapter(size.spec, size.global_rank)
    rng = np.random.default_rng(number)
    payloads = []
    for i in range(size.clients):
        path = folder / f"{i:06}"
        path.write_bytes(encode(trained_adapter(learnt, size.rank_of(i), rng)))
        payloads.append(Payload.of(path))
    return payloads
