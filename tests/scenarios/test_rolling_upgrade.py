"""A network is upgraded while it works: coordinator first, then one site after the other (docs/how-to/upgrade.md)."""

import asyncio
import json
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from coordinators import Observer, entries_of, observing, serving, settings_of
from finished_site import unpack
from masking_sites import stored
from releases import OLDEST, TODAY, Release, release_of, running
from stopped_sites import SETTINGS, name_of
from tiny_models import save_bert

from raflora.cli.support.roles import settings_of as settings_in
from raflora.common.version import is_older, software_version
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.migrate import OLDEST_WORKER
from raflora.v1 import status_pb2
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.torch, pytest.mark.search, pytest.mark.timeout(900)]

TEXTS = {"warm soup": "yes", "kind staff": "yes", "cold soup": "no", "rude staff": "no"}
SITES = ("ada", "bob")


@pytest.fixture
def settings(tmp_path: Path) -> dict[str, Any]:
    """Of a coordinator whose rounds need both sites, with a model and data for them."""
    save_bert(tmp_path / "model")
    lines = (json.dumps({"text": text, "label": label}) for text, label in TEXTS.items())
    (tmp_path / "texts.jsonl").write_text("\n".join(lines))
    return settings_of(
        tmp_path / "fed",
        model__labels=["no", "yes"],
        adapter__target_modules=["query", "value"],
        rounds__min_clients=2,
        rounds__quorum=2,
        rounds__evaluate_every=1,
        training__local_steps=2,
        training__learning_rate=1e-3,
    )


def worker(release: Release, folder: Path, name: str, address: str, **more: str) -> Any:
    """A site's worker of that release; its state_dir stays the same."""
    settings = {
        "name": name,
        "rank": 4,
        "state_dir": str(folder / name),
        "coordinator": {"address": address},
        "model": {"path": str(folder / "model"), "offline": True, "device": "cpu"},
        "data": {"train": str(folder / "texts.jsonl"), "test": str(folder / "texts.jsonl")},
        **more,
    }
    return running(release, "worker", folder / f"{name}.toml", settings)


async def contributors(observer: Observer) -> list[list[str]]:
    """Of each round."""
    listed = await observer.status.ListRounds(status_pb2.ListRoundsRequest())
    return [sorted(c.client_id for c in done.contributions) for done in listed.rounds]


async def until(observer: Observer, is_so: Callable[[status_pb2.FederationStatus], bool]) -> None:
    """Waits for a status."""
    async for answer in observer.status.WatchStatus(status_pb2.WatchStatusRequest(), timeout=120):
        if is_so(answer.status):
            return
    raise AssertionError(answer.status)


def everybody_works(status: status_pb2.FederationStatus) -> bool:
    states = [assignment.state for assignment in status.assignments]
    return status.phase == status_pb2.PHASE_TRAINING and states == [status_pb2.ASSIGNMENT_STATE_WORKING] * len(SITES)


async def test_a_coordinator_and_then_its_sites_are_upgraded_in_the_middle_of_a_round(
    tmp_path: Path, settings: dict[str, Any]
) -> None:
    older = release_of(OLDEST, tmp_path / "older", OLDEST_WORKER)
    settings["training"] |= {"local_steps": 400}  # long enough to be interrupted
    file = tmp_path / "federation.toml"
    async with AsyncExitStack() as stack:
        before = await stack.enter_async_context(running(older, "coordinator", file, settings))
        address = str((await before.says("listening"))["address"])
        sites = [await stack.enter_async_context(worker(older, tmp_path, name, address)) for name in SITES]
        async with observing(address) as observer:
            await until(observer, everybody_works)
        assert await before.stop() == 0

        settings["server"] |= {"listen": address}
        coordinator = await stack.enter_async_context(running(TODAY, "coordinator", file, settings))
        assert "of 2 updates" in (await coordinator.says("listening"))["status"], "the round goes on"
        observer = await stack.enter_async_context(observing(address))
        await until(observer, lambda status: status.round == 2 and everybody_works(status))
        assert list((await observer.see()).outdated_clients) == [*SITES] * is_older(
            OLDEST_WORKER, than=software_version()
        )
        for number, name in enumerate(SITES):
            assert await sites[number].stop() == 0
            upgraded = worker(TODAY, tmp_path, name, address, home="off")  # it would repeat the long rounds many times
            sites[number] = await stack.enter_async_context(upgraded)
            await sites[number].says("joined")
        assert [await site.ends() for site in sites] == [0, 0], [site.log for site in sites]
        assert await contributors(observer) == [[*SITES]] * 2


async def test_a_worker_of_the_oldest_release_shares_a_secure_sum_with_new_ones(tmp_path, monkeypatch):
    older = release_of(OLDEST, tmp_path / "older", OLDEST_WORKER)
    unpack(tmp_path, name_of(OLDEST, "secure"))
    monkeypatch.chdir(tmp_path)
    overrides = [*SETTINGS, "server.listen=127.0.0.1:0"]
    config = settings_in(CoordinatorConfig, Path("fed/federation.toml"), overrides=overrides)
    async with serving(config) as address:
        moved = f"coordinator.address={address}"
        newer = (work(settings_in(WorkerConfig, Path(f"{site}.toml"), overrides=[moved])) for site in "bc")
        await asyncio.gather(asyncio.to_thread(older.run, "worker", "--config=a.toml", f"--set={moved}"), *newer)
    assert [len(record.contributions) for record in stored(config).history] == [3] * 3
    assert "RoundAbandoned" not in [entry.kind for entry in entries_of(config)]
