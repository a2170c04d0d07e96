"""One federation of `store_line`: a coordinator process whose traffic passes through relays, and simulated clients.

The clients behave like workers except that they do not train. They renew their leases with heartbeats and retry
unanswered calls. No client uploads before all have downloaded, because training separates the two in a real round.
"""

import asyncio
import math
import os
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import numpy as np
from sqlalchemy import make_url

from benchmarks.common.cohorts import learnt_adapter, trained_adapter
from benchmarks.common.processes import Coordinator, settings_of
from benchmarks.common.relay import Way, relayed
from benchmarks.common.stand_in import AT_ONCE, Payload, StandIn, closing, first_tasks, layers_of
from benchmarks.common.usage import MIB, observed
from raflora.common.errors import RafloraError
from raflora.common.lora.codec import Layout, encode
from raflora.worker.agent.lease import Lease
from raflora.worker.agent.messages import Outcome, Task
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.agent.transport.object_store import Transfers
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.agent.transport.uploads import Upload, send

RANK = 16
SIDE = 768
ENDPOINT = "AWS_ENDPOINT_URL"
_SITE = b"User-Agent: Python-urllib"  # identifies a worker's requests to the object store
_HEARTBEAT_SECONDS = 10.0  # the coordinator's interval, unless leases are very short
_POSTGRES_PORT = 5432
_LOOK_SECONDS = 1.0


@dataclass(frozen=True)
class Federation:
    """The parameters of the measured federation."""

    clients: int
    modules: int
    num_rounds: int  # only the last is measured
    journal: str = ""  # as the settings of `store`
    blobs: str = ""
    is_direct: bool = False  # sites use the store
    line_bytes_per_second: float = math.inf  # the coordinator's, each way

    @property
    def update_bytes(self) -> int:
        """The size of each client's update, which is also the size of its slice."""
        return Layout(layers_of(self.modules, SIDE), RANK).size_bytes


@dataclass(frozen=True)
class RoundCost:
    """The coordinator's cost from the moment every client has its task until every client has the next one."""

    seconds: float
    fetching_seconds: float  # time until every client has its slice
    cpu_seconds: float  # with its helper processes
    peak_mib: float  # without them
    in_bytes: int  # from sites, store and database
    out_bytes: int
    repeated_calls: int  # calls that clients had to retry


class _Contact(Retrier):
    """A counter of unanswered calls."""

    losses = 0

    def lost(self, error: RafloraError) -> None:
        self.losses += 1
        super().lost(error)


@dataclass(frozen=True)
class _Site:
    client: StandIn
    transfers: Transfers
    retrier: _Contact


class _Round:
    """One round of all sites, of which at most AT_ONCE transfer data at the same time."""

    def __init__(self, clients: int, tell: Callable[[str], None]) -> None:
        self._places = asyncio.Semaphore(AT_ONCE)
        self._have_fetched = asyncio.Barrier(clients)
        self._tell = tell
        self._began_at = time.monotonic()
        self._accepted = 0
        self.fetching_seconds = 0.0

    async def play(self, sites: Sequence[_Site], tasks: Sequence[Task], payloads: Sequence[Payload]) -> list[Task]:
        """Run the round and return the next tasks. If one site fails, the others are canceled."""
        async with asyncio.TaskGroup() as group:
            playing = [group.create_task(self._play(*each)) for each in zip(sites, tasks, payloads, strict=True)]
        return [one.result() for one in playing]

    async def _play(self, site: _Site, task: Task, payload: Payload) -> Task:
        lease = Lease(task, site.client, site.retrier, Clock(), heartbeat_seconds=_HEARTBEAT_SECONDS)
        await lease.hold(self._work(site, task, payload))
        outcome = await site.retrier.run(partial(site.client.submit, task, payload))
        assert outcome in (Outcome.ACCEPTED, Outcome.DUPLICATE), outcome
        self._places.release()
        self._accepted += 1
        self._tell(f"{self._accepted:,} updates accepted")
        return await site.retrier.run(site.client.next_task)

    async def _work(self, site: _Site, task: Task, payload: Payload) -> None:
        """Leaves the site with a place."""
        async with self._places:
            await SliceCache(site.client.home / "fetched", site.transfers, site.retrier).fetch(task.adapter)
        self.fetching_seconds = time.monotonic() - self._began_at
        await self._have_fetched.wait()
        await self._places.acquire()
        await send(Upload(payload.path, payload.blob, task.lease_token), site.client, site.retrier, site.transfers)


async def measure(folder: Path, federation: Federation, tell: Callable[[str], None]) -> RoundCost:
    """Measure the federation in an empty folder. Its data in the object store and the database is not deleted."""
    inward = Way(federation.line_bytes_per_second)
    outward = Way(federation.line_bytes_per_second)
    async with AsyncExitStack() as stack:

        async def way_to(address: str) -> str:
            return await stack.enter_async_context(relayed(address, there=outward, back=inward, but_from=_SITE))

        endpoint = os.environ[ENDPOINT]
        stack.callback(os.environ.update, {ENDPOINT: endpoint})
        # The coordinator's endpoint, which also appears in presigned URLs.
        os.environ[ENDPOINT] = origin = f"http://{await way_to(endpoint.removeprefix('http://').rstrip('/'))}"
        store: dict[str, Any] = {"keep_rounds": 1, "blobs": federation.blobs}
        if federation.journal:
            url = make_url(federation.journal)
            host, _, port = (await way_to(f"{url.host}:{url.port or _POSTGRES_PORT}")).rpartition(":")
            store["journal"] = url.set(host=host, port=int(port)).render_as_string(hide_password=False)
        settings: dict[str, Any] = settings_of(RANK, federation.clients, num_rounds=federation.num_rounds + 1)
        # The name is unique, because the database keeps the federations of earlier measurements.
        coordinator = Coordinator(folder / "coordinator", settings | {"name": f"line-{uuid4().hex}", "store": store})
        stack.push(coordinator)
        await asyncio.to_thread(coordinator.start)  # its relays run in this event loop
        watching = await stack.enter_async_context(asyncio.TaskGroup())
        stack.callback(watching.create_task(_watch(coordinator)).cancel)
        address = await stack.enter_async_context(relayed(coordinator.address, there=inward, back=outward))
        clients = [StandIn(address, f"site-{i}", RANK, folder / f"site-{i}") for i in range(federation.clients)]
        await stack.enter_async_context(closing(clients))
        allowed = origin if federation.is_direct else ""
        sites = [_Site(client, Transfers(client, allowed), _Contact(client.home, Clock())) for client in clients]
        tell("joining")
        tasks = await first_tasks(clients, layers_of(federation.modules, SIDE))
        for number in range(federation.num_rounds):
            payloads = await asyncio.to_thread(_updates, folder, federation, number)
            before = inward.passed_bytes, outward.passed_bytes, sum(site.retrier.losses for site in sites)
            played = _Round(federation.clients, tell)
            took, tasks = await observed(coordinator.pid, played.play(sites, tasks, payloads))
        return RoundCost(
            seconds=took.own.wall_seconds,
            fetching_seconds=played.fetching_seconds,
            cpu_seconds=took.tree_seconds,
            peak_mib=took.after.peak_bytes / MIB,
            in_bytes=inward.passed_bytes - before[0],
            out_bytes=outward.passed_bytes - before[1],
            repeated_calls=sum(site.retrier.losses for site in sites) - before[2],
        )


async def _watch(coordinator: Coordinator) -> None:
    """Abort the measurement if the coordinator exits, because the clients would wait forever."""
    while True:
        coordinator.check_running()
        await asyncio.sleep(_LOOK_SECONDS)


def _updates(folder: Path, federation: Federation, number: int) -> list[Payload]:
    """Create all clients' updates for one round."""
    learnt = learnt_adapter(layers_of(federation.modules, SIDE), RANK)
    rng = np.random.default_rng(number)
    updates = []
    for i in range(federation.clients):
        path = folder / f"update-{i}"
        path.write_bytes(encode(trained_adapter(learnt, RANK, rng)))
        updates.append(Payload.of(path))
    return updates
