"""Federations over gRPC with a closed-form head: what is published, what leaves a site, and what a restart changes."""

import asyncio
import json
import shutil
import socket
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import reduce
from operator import add
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import statistics_trainer
from coordinators import BASE_MODEL, SPEC, CoordinatorProcess, NumpyClient, config_of, observing, serving
from masking_sites import masking, site_of, stored
from rich.console import Console
from statistics_trainer import LAYER, NUM_EXAMPLES, statistics_of
from worker_site import scripted_site, train

from raflora.cli.watching.screens import status_screen
from raflora.cli.web.overview import build_overview
from raflora.common.errors import OutOfBounds, WrongSize
from raflora.common.lora.adapter import Adapter, AdapterSpec, initial_adapter
from raflora.common.lora.codec import Layout, decode
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer
from raflora.common.lora.statistics_file import StatisticsLayout, encode_statistics
from raflora.common.recipe.versions import LATEST, VERSIONS
from raflora.common.system import failpoints
from raflora.common.version import PROTOCOL
from raflora.coordinator.aggregation.closed_form_head import with_closed_form_head
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.v1 import admin_pb2
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.messages import JoinDetails, Outcome, RankProfile, Task, TaskKind
from raflora.worker.agent.privacy.report import report_on
from raflora.worker.agent.run import work
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.site_state import egress

pytestmark = pytest.mark.search

WIDE = OutputLayer("classifier", 3, 16, has_bias=True)  # the output layer of coordinators.SPEC


def federation(folder: Path, **changes: Any) -> CoordinatorConfig:
    return config_of(folder, **{"adapter__head": "closed-form", "rounds__min_clients": 2, **changes})


def head_of(parts: Iterable[HeadStatistics], layer: OutputLayer) -> Mapping[str, np.ndarray]:
    headless = Adapter(initial_adapter(SPEC, 1, seed=0).modules, {})
    solved = with_closed_form_head(headless, layer, reduce(add, parts), recipe=VERSIONS[LATEST])
    assert solved is not None
    return solved.tensors


def assert_same_head(found: Mapping[str, np.ndarray], expected: Mapping[str, np.ndarray]) -> None:
    for name, tensor in expected.items():
        np.testing.assert_allclose(found[name], tensor, rtol=1e-4, atol=1e-5)


def final_head(config: CoordinatorConfig, spec: AdapterSpec = statistics_trainer.SPEC) -> Mapping[str, np.ndarray]:
    content = FileBlobs(config.state_dir / "blobs").open(stored(config).adapter_digest).read_bytes()
    return decode(content, Layout(spec, config.adapter.global_rank), "the final adapter").tensors


async def offering(address: str, name: str) -> NumpyClient:
    client = NumpyClient(address, name, 4, NUM_EXAMPLES)
    profile = RankProfile(4, "cpu", 1 << 30, NUM_EXAMPLES, sends_statistics=True)
    await client.rpc.join(JoinDetails(PROTOCOL, profile, BASE_MODEL, SPEC))
    return client


async def send(client: NumpyClient, task: Task, statistics: HeadStatistics | None = None) -> Outcome:
    assert task.kind is TaskKind.STATISTICS
    content = encode_statistics(statistics or statistics_of(client.client_id, WIDE), StatisticsLayout(WIDE))
    await client.upload(task, content)
    return await client.submit(task, content)


async def run_sites(folder: Path, address: str, policies: Mapping[str, SitePolicy]) -> None:
    """Run real workers until the federation finishes."""
    async with asyncio.TaskGroup() as group:
        for name, policy in policies.items():
            config = site_of(folder, address, name, policy).model_copy(update={"home": "off"})
            config.state_dir.mkdir(exist_ok=True)
            group.create_task(work(config, statistics_trainer.COMMAND))


def sent_by(folder: Path, name: str) -> list[Mapping[str, Any]]:
    return [entry for entry in egress.read_entries(folder / name / "state")[0] if entry["kind"] == "statistics"]


async def test_the_head_is_frozen_for_an_older_worker_and_recomputed_for_a_late_joiner(tmp_path: Path) -> None:
    config = federation(tmp_path)
    async with serving(config) as address, observing(address) as observer:
        ada = await offering(address, "ada")
        old = NumpyClient(address, "old", 8)
        await old.join()
        during = await observer.see()
        await send(ada, await ada.fetch_task())
        first = await old.fetch_task()
        bob = await offering(address, "bob")
        await old.do(first)
        await ada.do(await ada.fetch_task())
        await send(bob, await bob.fetch_task())
        await bob.fetch_task()
        between = await observer.see()
        (header, published) = await observer.fetch()
        await asyncio.gather(*(client.work() for client in (ada, bob, old)))
        await asyncio.gather(*(client.rpc.close() for client in (ada, bob, old)))

    one, two = (decode(old.received[number], Layout(SPEC, 8), "slice").tensors for number in (1, 2))
    assert (first.kind, first.round, first.plan.freezes_head) == (TaskKind.TRAIN, 1, True)
    assert_same_head(one, head_of([statistics_of("ada", WIDE)], WIDE))
    assert_same_head(two, head_of([statistics_of(name, WIDE) for name in ("ada", "bob")], WIDE))
    for name in one:
        assert decode(published, Layout(SPEC, 8), "round 1").tensors[name].tobytes() == one[name].tobytes()
        assert final_head(config, SPEC)[name].tobytes() == two[name].tobytes()
    assert between.adapter_digest == between.last_round.adapter_digest == header.digest

    console = Console(width=200)
    with console.capture() as screen:
        console.print(status_screen(during), status_screen(between))
    assert "round 1/2  preparing  collecting head statistics before round 1: 0 of 1 sites" in screen.get()
    assert "Head: computed from the statistics of 2 sites and frozen; every class has records" in screen.get()
    assert build_overview(between)["head"] == between.head


async def test_a_rollback_keeps_a_late_joiner_in_the_head(tmp_path: Path) -> None:
    config = federation(tmp_path, rounds__min_clients=1)
    async with serving(config) as address, observing(address) as observer:
        ada = await offering(address, "ada")
        await send(ada, await ada.fetch_task())
        first = await ada.fetch_task()
        bob = await offering(address, "bob")
        await ada.do(first)
        await send(bob, await bob.fetch_task())
        await asyncio.gather(ada.work(), bob.work())
        await observer.admin.RollBack(admin_pb2.RollBackRequest(round=1))
        await asyncio.gather(ada.work(), bob.work())
        await asyncio.gather(ada.rpc.close(), bob.rpc.close())
    assert [record.number for record in stored(config).kept_history] == [1, 3]
    assert_same_head(final_head(config, SPEC), head_of([statistics_of(name, WIDE) for name in ("ada", "bob")], WIDE))


async def test_bad_statistics_are_refused_and_too_few_records_leave_the_head_to_training(tmp_path: Path) -> None:
    async with serving(federation(tmp_path, rounds__min_clients=1)) as address, observing(address) as observer:
        ada = await offering(address, "ada")
        task = await ada.fetch_task()
        good = statistics_of("ada", WIDE)
        with pytest.raises(WrongSize, match="'ada': 3 bytes were announced, but a file of head statistics"):
            await ada.upload(task, b"abc")
        with pytest.raises(OutOfBounds, match="client 'ada', head statistics: counts adds up to 80"):
            await send(ada, task, good + good)
        first = np.array([1.0, 0.0, 0.0])
        await send(ada, task, replace(good, counts=good.counts * first, sums=good.sums * first[:, None]))
        training = await ada.fetch_task()
        status = await observer.see()
        await ada.rpc.close()
    assert (training.round, training.plan.freezes_head) == (1, False)
    assert "instead of computed, because the statistics cover only 19 of 40 records" in status.head


async def first_slice(config: CoordinatorConfig) -> bytes:
    """Let two sites do what is left of the exchange, and return the slice of round 1."""
    async with serving(config) as address:
        clients = [await offering(address, name) for name in ("ada", "bob")]
        for client in clients:
            for task in (await client.rpc.poll_task(0.0)).tasks:
                if task.kind is TaskKind.STATISTICS:
                    assert await send(client, task) is Outcome.ACCEPTED
        content = await clients[0].download(await clients[0].fetch_task())
        await asyncio.gather(*(client.rpc.close() for client in clients))
    return content


async def test_a_restart_after_any_event_of_the_exchange_gives_the_same_bytes(tmp_path: Path) -> None:
    config = federation(tmp_path / "undisturbed")
    crashed = []

    def copy_state(step: str) -> None:
        if step == "events.adopted":
            crashed.append(federation(tmp_path / f"crash-{len(crashed)}"))
            shutil.copytree(config.state_dir, crashed[-1].state_dir, ignore=shutil.ignore_patterns("uploads", "*.part"))

    failpoints.arm(copy_state)
    try:
        expected = await first_slice(config)
    finally:
        failpoints.arm(None)
    assert {"training", "aggregating"} <= {stored(each).phase for each in crashed}
    for each in crashed:
        assert await first_slice(each) == expected
        assert stored(each).head.statistics_digest == stored(config).head.statistics_digest


async def test_sites_send_only_what_their_policy_and_their_earlier_consent_allow(tmp_path: Path) -> None:
    policies = {
        "ada": SitePolicy(),
        "bob": SitePolicy(min_class_records=2, may_send_head_statistics=True),
        "cem": SitePolicy(privacy=PrivacyPolicy(epsilon=8, num_examples="exact")),
        "dan": SitePolicy(may_send_head_statistics=False),
        "eve": SitePolicy(),
    }
    for name in ("bob", "eve"):  # they have joined under an earlier release
        (tmp_path / name / "state").mkdir(parents=True)
        egress.record(tmp_path / name / "state", egress.EgressEntry("join"), time="2026-01-01T00:00:00+00:00")
    config = federation(tmp_path, adapter__global_rank=4, rounds__min_clients=5, rounds__num_rounds=1)
    async with serving(config) as address:
        await run_sites(tmp_path, address, policies)
    assert_same_head(final_head(config), head_of([statistics_of("ada", min_records=3), statistics_of("bob")], LAYER))
    assert [len(sent_by(tmp_path, name)) for name in policies] == [1, 1, 0, 0, 0]
    assert sent_by(tmp_path, "ada")[0]["size_bytes"] == StatisticsLayout(LAYER).size_bytes
    assert "head statistics: the number of records" in "".join(report_on(tmp_path / "ada/state", None).not_covered)


async def test_a_site_that_offered_no_statistics_refuses_the_task(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as site:
        task = train()
        task.kind = pb.TASK_KIND_STATISTICS
        site.script.tasks.append(task)
        await site.work()
    refusal = json.loads((site.state_dir / egress.REFUSALS).read_text())
    assert "this site does not send any" in refusal["words"]


def masked_federation(folder: Path, **changes: Any) -> CoordinatorConfig:
    settings = {"adapter__head": "closed-form", "rounds__min_clients": 4, "rounds__quorum": 3, **changes}
    return masking(folder, **settings)


MASKING = {"ada": SitePolicy(), "cem": SitePolicy(), "dan": SitePolicy()}  # of two different ranks


async def test_a_secure_sum_gives_the_head_of_all_classes(tmp_path: Path) -> None:
    config = masked_federation(tmp_path)
    async with serving(config) as address:
        await run_sites(tmp_path, address, {**MASKING, "eve": SitePolicy(may_send_head_statistics=False)})
    assert_same_head(final_head(config), head_of(map(statistics_of, MASKING), LAYER))
    assert len(stored(config).history[0].contributions) == 4
    [entry] = sent_by(tmp_path, "ada")
    assert (entry["words"], entry["size_bytes"]) == (egress.MASKED, 8 * StatisticsLayout(LAYER).num_values)


@pytest.mark.parametrize(("has_cores", "factor"), [(True, 0.05), (False, 1.0)])
async def test_a_secure_sum_shows_label_skew_if_the_federation_has_cores(has_cores, factor, tmp_path: Path) -> None:
    config = masked_federation(tmp_path, rounds__min_clients=3, adapter__core=has_cores, adapter__download="whole")
    for name, counts in zip(MASKING, ([40, 0, 0], [0, 40, 0], [0, 3, 37]), strict=True):
        (tmp_path / name).mkdir()
        (tmp_path / name / "counts").write_text(json.dumps(counts))
    async with serving(config) as address:
        await run_sites(tmp_path, address, MASKING)
    state = stored(config)
    assert (state.head.skew_factor, len(state.history[0].contributions)) == (pytest.approx(factor), 3)
    assert state.head.site_impurities == 6 or not has_cores  # 40 - (3^2 + 37^2) / 40 = 5.55


@pytest.mark.search
@pytest.mark.parametrize("step", ["step.recorded:2", "step.recorded:5", "update.recorded:2", "round.merging"])
async def test_a_secure_sum_survives_a_killed_coordinator(step, tmp_path: Path, monkeypatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    config = masked_federation(tmp_path, rounds__min_clients=3, server={"listen": address})
    with monkeypatch.context() as environment:
        environment.setenv("RAFLORA_FAILPOINTS", f"kill@{step}")
        killed = CoordinatorProcess(tmp_path, config.model_dump(mode="json", exclude_unset=True))
    try:
        await asyncio.to_thread(killed.wait_until_listening)
        sites = asyncio.create_task(run_sites(tmp_path, address, MASKING))
        await asyncio.to_thread(killed.wait)
    finally:
        killed.close()
    assert not stored(config).freezes_head
    async with serving(config):
        await sites
    assert_same_head(final_head(config), head_of(map(statistics_of, MASKING), LAYER))
