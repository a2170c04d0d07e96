"""A coordinator's memory and handles stay bounded under load: a small version of benchmarks/load. Linux only."""

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.common.processes import Coordinator, settings_of
from benchmarks.common.stand_in import Payload, StandIn, closing, first_tasks, layers_of, observing, write_zeros
from benchmarks.common.usage import Usage, usage_of
from benchmarks.load import uploads
from raflora.common.errors import TooBusy
from raflora.common.lora.codec import Layout
from raflora.worker.agent.messages import Task

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc"),
]

SPEC = layers_of(1, 4096)
RANK = 48  # 1.5 MiB a client: two chunks
PLACES = 64  # the default of server.max_uploads
STATUS_SECONDS = 60.0  # the deadline of a status call; stalled uploads last forever


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[Coordinator]:
    with Coordinator(tmp_path / "federation", settings_of(RANK, PLACES + 2)) as process:
        yield process


def clients_of(coordinator: Coordinator, count: int) -> list[StandIn]:
    return [StandIn(coordinator.address, f"client-{i:03}", RANK, coordinator.folder / "clients") for i in range(count)]


async def flap(coordinator: Coordinator, number: int) -> None:
    async with StandIn(coordinator.address, f"client-{number:03}", RANK, coordinator.folder / "clients") as client:
        await client.take_place(SPEC)
        await client.poll_task(0.0)
        await client.leave(STATUS_SECONDS)


async def usage_at_most(coordinator: Coordinator, bound: Usage) -> Usage:
    """Poll until the process's usage is within the bound. There is no notification when it closes a socket."""
    async with asyncio.timeout(60):
        while True:
            now = usage_of(coordinator.pid)
            if now.handles <= bound.handles and now.threads <= bound.threads:
                return now
            await asyncio.sleep(0.05)


async def test_eight_uploads_at_once_cost_less_memory_than_one_of_their_files(tmp_path: Path) -> None:
    # Before streams were bounded, the same eight cost several of their files.
    report = await uploads.measure(tmp_path, num_clients=8, megabytes=64)
    growth = next(f for f in report.figures if f.name == "growth from the first byte to the last answer")
    assert growth.value.median * 2**20 < 64e6, report


async def test_clients_that_come_and_go_leave_neither_handles_nor_threads(coordinator: Coordinator) -> None:
    for number in range(10):  # the first clients initialize the federation and fill the thread pools
        await flap(coordinator, number)
    before = usage_of(coordinator.pid)
    await asyncio.gather(*(flap(coordinator, number) for number in range(10, 60)))
    after = await usage_at_most(coordinator, before)
    assert after.handles <= before.handles


async def test_stalled_uploads_leave_the_status_answering_and_the_next_one_is_refused(
    coordinator: Coordinator, tmp_path: Path
) -> None:
    payload = write_zeros(tmp_path / "update", Layout(SPEC, RANK), 0)
    async with closing(clients_of(coordinator, PLACES + 2)) as clients, observing(coordinator.address) as observer:
        tasks = await first_tasks(clients, SPEC)
        calls = [await client.stall(task, payload) for client, task in zip(clients[:PLACES], tasks, strict=False)]
        async with asyncio.timeout(STATUS_SECONDS):
            status = await observer.look()
        assert len(status.assignments) == PLACES + 2
        with pytest.raises(TooBusy):
            await clients[PLACES].begin_upload(tasks[PLACES].lease_token, payload.blob)
        calls[0].cancel()  # frees an upload slot for the client that was rejected
        async with asyncio.timeout(60):
            await place_of(clients[PLACES], tasks[PLACES], payload)
        for call in calls:
            call.cancel()


async def place_of(client: StandIn, task: Task, payload: Payload) -> None:
    """Retry until an upload slot is free, as a worker does. The calls themselves pace the loop."""
    while True:
        try:
            await client.begin_upload(task.lease_token, payload.blob)
            return
        except TooBusy:
            continue
