"""Several federations at one site share a device that fits one trainer. A second concurrent trainer would crash."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import narrow_trainer
import pytest
from worker_site import Site, evaluate, scripted_site, train

from raflora.cli.diagnosis.machine import check_gpu_sharing
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.gpu_sharing.devices import devices_of
from raflora.worker.agent.gpu_sharing.queue import Claim, Ticket
from raflora.worker.agent.gpu_sharing.scheduler import readings_of
from raflora.worker.agent.run import work
from raflora.worker.config import TurnsConfig, WorkerConfig

pytestmark = pytest.mark.search

FEDERATIONS = ("lungs", "eyes", "skin")
WAITING = "waiting for the CPU"
AGENT = """
import asyncio, sys
from raflora.worker.config import WorkerConfig
from raflora.worker.agent.run import work
asyncio.run(work(WorkerConfig.model_validate_json(sys.argv[1]), sys.argv[2:]))
"""


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[dict[str, Site]]:
    async with AsyncExitStack() as stack:
        made = {}
        for name in FEDERATIONS:
            (tmp_path / name).mkdir()
            made[name] = await stack.enter_async_context(scripted_site(tmp_path / name))
        yield made


def sharing(site: Site) -> WorkerConfig:
    turns = TurnsConfig(wait="always", folder=site.folder.parent / "turns")
    return site.config().model_copy(update={"turns": turns})


def trainer_of(site: Site) -> tuple[str, ...]:
    return (sys.executable, narrow_trainer.__file__, str(site.folder.parent / "device"))


def until(fulfilled: Callable[[], bool]) -> None:
    while not fulfilled():
        pass


async def run(site: Site) -> None:
    site.state_dir.mkdir(exist_ok=True)
    await work(sharing(site), trainer_of(site))


def trainers(site: Site) -> list[str]:
    return (site.folder.parent / "device").read_text().split("\n")[:-1]


async def test_three_federations_share_a_device_and_all_end(sites: dict[str, Site]) -> None:
    for site in sites.values():
        site.script.tasks = [train(1), evaluate(2)]
    async with asyncio.TaskGroup() as group:
        for site in sites.values():
            group.create_task(run(site))
    for site in sites.values():
        assert [update.round for update in site.coordinator.updates] == [1]
        assert len(site.coordinator.evaluations) == 1
        assert not site.coordinator.failures
    assert "no room" not in trainers(sites["lungs"])


async def test_a_near_deadline_goes_first_and_the_device_holder_is_reported(sites: dict[str, Site]) -> None:
    lungs, eyes, skin = sites.values()
    lungs.mishaps("wait_at_gate")
    os.mkfifo(lungs.folder / "gate")
    async with asyncio.TaskGroup() as group:
        for site in sites.values():
            site.script.finishes = False
            group.create_task(run(site))
            await site.coordinator.polled.wait()
        lungs.script.tasks = [train()]
        await lungs.coordinator.training.wait()
        eyes.script.tasks = [train()]
        await eyes.coordinator.heard_of[WAITING].wait()
        urgent = train()
        urgent.deadline_seconds = 500
        skin.script.tasks = [urgent]
        await skin.coordinator.heard_of[WAITING].wait()
        [check] = await check_gpu_sharing(sharing(eyes))
        numbers = {
            reading.name: reading.values
            for reading in readings_of(await devices_of(sharing(eyes)), str(eyes.state_dir))
        }
        for site in sites.values():
            site.script.finishes = True
        (lungs.folder / "gate").write_bytes(b"")
    order = [(site.folder / "pid").read_text() for site in (lungs, skin, eyes)]
    assert trainers(lungs)[-3:] == order
    assert check.found.startswith(f"CPU: in use by the worker in {lungs.state_dir} (federation scripted, ")
    assert "; 2 workers waiting: " in check.found
    assert list(numbers["raflora_device_held_seconds"]) == [("CPU", "scripted")]
    assert numbers["raflora_device_waiting"] == {("CPU",): 2}
    assert numbers["raflora_worker_waiting_seconds"][()] > 0


async def test_a_killed_worker_frees_the_device_as_soon_as_its_trainer_is_gone(sites: dict[str, Site]) -> None:
    lungs, eyes, _ = sites.values()
    lungs.script.tasks = [train()]
    eyes.script.tasks = [train()]
    lungs.mishaps("hang")
    lungs.state_dir.mkdir()
    agent = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", AGENT, sharing(lungs).model_dump_json(), *trainer_of(lungs))
    )
    await lungs.coordinator.training.wait()
    [device] = await devices_of(sharing(eyes))
    agent.kill()
    await agent.wait()
    holder = device.queue.holder()  # this trainer does not notice that its agent has exited
    os.kill(int((lungs.folder / "pid").read_text()), signal.SIGKILL)
    assert holder is not None
    assert holder.pid == agent.pid
    await run(eyes)
    assert len(eyes.coordinator.updates) == 1
    assert "no room" not in trainers(eyes)


async def test_with_nobody_waiting_the_model_stays_loaded(sites: dict[str, Site]) -> None:
    lungs = sites["lungs"]
    lungs.script.tasks = [train(1), train(2), evaluate(3)]
    await run(lungs)
    assert len(trainers(lungs)) == 1


async def test_a_canceled_task_leaves_the_queue(sites: dict[str, Site]) -> None:
    eyes = sites["eyes"]
    [device] = await devices_of(sharing(eyes))
    eyes.script.finishes = False
    async with asyncio.TaskGroup() as group:
        group.create_task(run(eyes))
        await eyes.coordinator.polled.wait()
        other = Ticket(device.queue, Claim("another worker", "lungs", os.getpid(), since=0))
        await asyncio.to_thread(until, lambda: other.is_called(now=1))  # eyes unloads its model for the waiting worker
        eyes.script.tasks = [train()]
        await eyes.coordinator.heard_of[WAITING].wait()
        eyes.script.directive = pb.LEASE_DIRECTIVE_STOP
        await asyncio.to_thread(until, lambda: not device.queue.waiting())
        eyes.script.finishes = True
    other.give_back()
    assert (eyes.coordinator.updates, eyes.coordinator.failures) == ([], [])
