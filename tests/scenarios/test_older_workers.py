"""A network is upgraded while it works: coordinator first, then one site after the other (docs/operations.md)."""

import json
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from coordinators import Observer, observing, settings_of
from releases import OLDER, RELEASES, TODAY, Release, release_of, running
from tiny_models import save_bert

from raflora.v1 import admin_pb2, status_pb2

pytestmark = [pytest.mark.torch, pytest.mark.search, pytest.mark.timeout(900)]

TEXTS = {"warm soup": "yes", "kind staff": "yes", "cold soup": "no", "rude staff": "no"}
MASKED = {"method": "raflora-factors", "masked": True}
SITES = ("ada", "bob")
# The largest download that each release supports.
DOWNLOADS = {revision: {"download": "whole"} for revision in RELEASES} | {"11a0a0f": {}}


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


@pytest.mark.parametrize(
    "revision", [*(pytest.param(revision, marks=pytest.mark.nightly) for revision in RELEASES[:-1]), RELEASES[-1]]
)
async def test_a_coordinator_and_then_its_sites_are_upgraded_in_the_middle_of_a_round(
    revision: str, tmp_path: Path, settings: dict[str, Any]
) -> None:
    older = release_of(revision, tmp_path / "older")
    settings["adapter"] |= DOWNLOADS[revision]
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
        assert list((await observer.see()).outdated_clients) == [*SITES]
        for number, name in enumerate(SITES):
            assert await sites[number].stop() == 0
            upgraded = worker(TODAY, tmp_path, name, address, home="off")  # it would repeat the long rounds many times
            sites[number] = await stack.enter_async_context(upgraded)
            await sites[number].says("joined")
        assert [await site.ends() for site in sites] == [0, 0], [site.log for site in sites]
        assert await contributors(observer) == [[*SITES]] * 2


@pytest.mark.nightly
@pytest.mark.parametrize("revision", OLDER)
async def test_a_site_that_is_upgraded_before_its_coordinator_works_there_and_can_go_back(
    revision: str, tmp_path: Path, settings: dict[str, Any]
) -> None:
    older = release_of(revision, tmp_path / "older")
    settings["adapter"] |= DOWNLOADS[revision]
    settings["training"] |= {"local_steps": 400}
    async with AsyncExitStack() as stack:
        coordinator = await stack.enter_async_context(running(older, "coordinator", tmp_path / "fed.toml", settings))
        address = str((await coordinator.says("listening"))["address"])
        observer = await stack.enter_async_context(observing(address))
        newer = await stack.enter_async_context(worker(TODAY, tmp_path, "ada", address))
        bob = await stack.enter_async_context(worker(older, tmp_path, "bob", address))
        await until(observer, lambda status: status.round == 2 and everybody_works(status))
        assert await newer.says("the coordinator is older than this worker: upgrade it first")
        assert await newer.stop() == 0
        ada = await stack.enter_async_context(worker(older, tmp_path, "ada", address))
        assert [await ada.ends(), await bob.ends()] == [0, 0], (ada.log, bob.log)
        assert await contributors(observer) == [[*SITES]] * 2


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("revision", "adapter", "aggregation", "setting"),
    [
        ("11a0a0f", {}, {}, "adapter.download"),
        ("5e3dcfa3", {"core": True}, MASKED, "adapter.core, aggregation.masked"),
        ("5e3dcfa3", {}, {**MASKED, "secure_reports": True}, "aggregation.secure_reports"),
    ],
)
async def test_a_worker_that_is_too_old_for_a_federation_is_told_so_and_its_operator_too(  # noqa: PLR0917
    revision: str,
    adapter: dict[str, Any],
    aggregation: dict[str, Any],
    setting: str,
    tmp_path: Path,
    settings: dict[str, Any],
) -> None:
    older = release_of(revision, tmp_path / "older")
    settings["adapter"] |= {"download": "whole", **adapter}
    settings["aggregation"] = {**settings.get("aggregation", {}), **aggregation}
    settings["rounds"] |= {"min_clients": 3, "quorum": 3}
    settings["training"] |= {"local_steps": 4, "batch_size": 1}
    async with running(TODAY, "coordinator", tmp_path / "fed.toml", settings) as coordinator:
        address = str((await coordinator.says("listening"))["address"])
        async with worker(older, tmp_path, "ada", address) as ada, observing(address) as observer:
            assert await ada.ends() == 3
            for told in (str(ada.log) + str(ada.words), str((await observer.see()).warnings)):
                assert "0.1.0) cannot" in told
                assert f"({setting}); upgrade the worker" in told
            status = await observer.see()
            assert (status.clients_known, "ada" in str(status.warnings)) == (0, True)


@pytest.mark.nightly
async def test_the_oldest_workers_evaluate_round_zero_and_follow_new_settings_and_a_rollback(
    tmp_path: Path, settings: dict[str, Any]
) -> None:
    older = release_of(OLDER[0], tmp_path / "older")
    settings["recovery"] = {"max_rollbacks": 3}
    async with AsyncExitStack() as stack:
        coordinator = await stack.enter_async_context(running(TODAY, "coordinator", tmp_path / "fed.toml", settings))
        address = str((await coordinator.says("listening"))["address"])
        observer = await stack.enter_async_context(observing(address))
        # Bob starts after the change. Together, the sites can finish both configured rounds between two status updates.
        sites = [await stack.enter_async_context(worker(older, tmp_path, "ada", address))]
        await until(observer, lambda status: status.clients_known > 0)
        changes = {"rounds.num_rounds": "10000", "training.learning_rate": "5e-4", "training.batch_size": "2"}
        await observer.admin.SetTraining(admin_pb2.SetTrainingRequest(settings=changes))
        sites.append(await stack.enter_async_context(worker(older, tmp_path, "bob", address)))
        await until(observer, lambda status: status.last_round.round > 0)
        answer = await observer.admin.RollBack(admin_pb2.RollBackRequest(round=0))
        last = {"rounds.num_rounds": str(answer.change.after_round + 1)}
        await observer.admin.SetTraining(admin_pb2.SetTrainingRequest(settings=last))
        assert [await site.ends() for site in sites] == [0, 0], [site.log for site in sites]
        status = await observer.see()
    assert len(status.initial_round.evaluations) == len(status.last_round.contributions) == len(SITES)
    assert status.adapter_round > answer.change.after_round
