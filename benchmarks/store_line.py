"""What a round costs a coordinator, with an object store and without: python -m benchmarks.store_line URL

URL is s3://BUCKET/PREFIX with nothing below it, before and after, in a store that the environment names as for a
coordinator (docs/operations.md); it must speak HTTP. Bytes are counted on the connections of a coordinator process, in
the last round, from its first task to the last client's next one. Updates are made up, nobody trains.
"""

import argparse
import asyncio
import os
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import numpy as np

from benchmarks.common.cohorts import learnt_adapter, trained_adapter
from benchmarks.common.processes import Coordinator, set_up, settings_of
from benchmarks.common.report import print_table
from benchmarks.common.stand_in import AT_ONCE, Payload, StandIn, closing, first_tasks, layers_of
from benchmarks.common.usage import MIB, Observed, observed
from benchmarks.transfer.on_the_wire import Relay, counted
from raflora.common.adapter import AdapterSpec
from raflora.common.codec import Layout, encode
from raflora.coordinator.stores.bucket import Bucket
from raflora.coordinator.stores.owner import OWNER_FILE
from raflora.worker.contact import Clock, Contact
from raflora.worker.downloads import Slices
from raflora.worker.messages import Task
from raflora.worker.past_coordinator import Transfers
from raflora.worker.uploads import Upload, send

RANK, SIDE = 16, 768
_SITE = b"User-Agent: Python-urllib"  # a worker at the store, and not the coordinator
_ARMS = {"disk": "no store", "store": "a store", "direct": "a store that sites use"}
_WAYS = ("from sites", "to sites", "from store", "to store")


@dataclass(frozen=True)
class _Federation:
    clients: int
    layers: AdapterSpec
    num_rounds: int
    store: Mapping[str, str]  # the coordinator's settings of that name
    is_direct: bool  # sites use the store


def main(arguments: Sequence[str] | None = None) -> None:
    """Measures and prints."""
    parser = _parser()
    given = parser.parse_args(arguments)
    if min(given.clients, given.modules, given.rounds) < 1:
        parser.error("--clients, --modules and --rounds are 1 at least")
    endpoint, rows, bucket = os.environ["AWS_ENDPOINT_URL"], [], Bucket(given.url)
    if bucket.read(OWNER_FILE) or bucket.objects():
        parser.error(f"{given.url} is in use, and would be emptied: name a prefix with nothing below it")
    set_up()
    layers = layers_of(given.modules, SIDE)
    away = {"blobs": given.url} | ({"journal": given.journal} if given.journal else {})
    for arm in given.only:
        federation = _Federation(given.clients, layers, given.rounds, {} if arm == "disk" else away, arm == "direct")
        with tempfile.TemporaryDirectory(prefix="raflora-line-") as folder:
            passed, took = asyncio.run(_measured(Path(folder), federation))
        os.environ["AWS_ENDPOINT_URL"] = endpoint
        bucket.delete([OWNER_FILE, *(name for names in bucket.objects().values() for name in names)])
        costs = took.own.wall_seconds, took.tree_seconds, took.after.peak_bytes / MIB
        rows.append((_ARMS[arm], *(f"{each:.1f}" for each in (*(passed[way] / 1e6 for way in _WAYS), *costs))))
    print_table(("a round with", *(f"MB {way}" for way in _WAYS), "round s", "CPU s", "peak MiB"), rows)
    print(f"{given.clients} sites, updates of {Layout(layers, RANK).size_bytes / 1e6:.1f} MB")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("url")
    parser.add_argument("--clients", type=int, default=10, help="each takes three of `ulimit -n` (10)")
    parser.add_argument("--modules", type=int, default=25, help="adapted layers, 0.1 MB of an update each (25)")
    parser.add_argument("--rounds", type=int, default=2, help="the last one counts (2)")
    parser.add_argument("--journal", help="as store.journal, wherever there is a store; what is written stays there")
    parser.add_argument("--only", nargs="+", choices=tuple(_ARMS), default=tuple(_ARMS), help="direct: sites use it")
    return parser


async def _measured(folder: Path, federation: _Federation) -> tuple[Counter[str], Observed]:
    async with AsyncExitStack() as stack:
        endpoint = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://").rstrip("/")
        store = await stack.enter_async_context(counted(endpoint, but_from=_SITE))
        os.environ["AWS_ENDPOINT_URL"] = origin = f"http://{store.address}"  # of the coordinator, which signs for it
        settings: dict[str, Any] = settings_of(RANK, federation.clients, num_rounds=federation.num_rounds + 1)
        # A name of its own, for a database keeps the federations of earlier measurements.
        settings |= {"name": f"line-{uuid4().hex}", "store": {**federation.store, "keep_rounds": 1}}
        coordinator = Coordinator(folder / "coordinator", settings)
        stack.push(coordinator)
        await asyncio.to_thread(coordinator.start)  # the relay to its store is ours
        sites = await stack.enter_async_context(counted(coordinator.address))
        clients = [StandIn(sites.address, f"site-{i}", RANK, folder / f"site-{i}") for i in range(federation.clients)]
        await stack.enter_async_context(closing(clients))
        ways = [Transfers(client, origin if federation.is_direct else "") for client in clients]
        tasks, play = await first_tasks(clients, federation.layers), partial(_play, asyncio.Semaphore(AT_ONCE))
        for number in range(federation.num_rounds):
            payloads = await asyncio.to_thread(_updates, folder, federation, number)
            before = _passed(sites, store)
            took, tasks = await observed(coordinator.pid, asyncio.gather(*map(play, clients, ways, tasks, payloads)))
        passed = _passed(sites, store)
        passed.subtract(before)
        return passed, took


async def _play(places: asyncio.Semaphore, client: StandIn, transfers: Transfers, task: Task, payload: Payload) -> Task:
    async with places:
        contact = Contact(client.home, Clock())
        await Slices(client.home / "fetched", transfers, contact).fetch(task.adapter)
        await send(Upload(payload.path, payload.blob, task.lease_token), client, contact, transfers)
        await client.submit(task, payload)
    return await client.next_task()


def _updates(folder: Path, federation: _Federation, number: int) -> list[Payload]:
    """Of all clients for a round."""
    learnt, rng, updates = learnt_adapter(federation.layers, RANK), np.random.default_rng(number), []
    for i in range(federation.clients):
        path = folder / f"update-{i}"
        path.write_bytes(encode(trained_adapter(learnt, RANK, rng)))
        updates.append(Payload.of(path))
    return updates


def _passed(sites: Relay, store: Relay) -> Counter[str]:
    return Counter(
        {
            "from sites": sites.passed["there"],
            "to sites": sites.passed["back"],
            "from store": store.passed["back"],
            "to store": store.passed["there"],
        }
    )


if __name__ == "__main__":
    main()
