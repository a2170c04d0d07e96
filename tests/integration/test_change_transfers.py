"""What a site downloads, and when it carries an error, against a real coordinator."""

import asyncio
import json
import re
import shutil
import sqlite3
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import grpc
import numpy as np
import pytest
import tiny_trainer
from coordinators import BASE_MODEL, NumpyClient, config_of, observing, serving
from masking_sites import at_work
from object_store import BUCKET, object_store
from structlog.testing import capture_logs

from raflora.cli.support.connection import Connection
from raflora.cli.watching.listings import list_rounds
from raflora.cli.watching.listings import rounds as print_rounds
from raflora.common.changes.replica import PatchLayout, ReplicaLayout, first_replica
from raflora.common.changes.upload import encode_change
from raflora.common.errors import AdapterMismatch, InvalidRequest, NormTooLarge, TooBusy, WrongSize
from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.lora.codec import Layout, StoredAdapter, digest_of, encode
from raflora.common.text.formatting import human_bytes
from raflora.common.version import PROTOCOL
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.v1 import admin_pb2, federation_pb2, federation_pb2_grpc
from raflora.worker.agent.change_store import ChangeStore
from raflora.worker.agent.guard.validation import check_task
from raflora.worker.agent.messages import JoinDetails, Outcome, RankProfile
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.agent.transport.replicas import ReplicaCache
from raflora.worker.agent.transport.retry import Clock, Retrier

LAYOUT = Layout(AdapterSpec((ModuleShape("encoder.0.query", 1500, 1500),)), 8)
WHOLE = ReplicaLayout(LAYOUT).size_bytes
PATCH = PatchLayout(LAYOUT).size_bytes


class Site:
    """The only site of a federation, with the worker's own stores. Its training adds noise."""

    def __init__(self, folder, client, admin):
        self.folder = folder
        self.client = client
        self.admin = admin

    def cache(self, name="site"):
        return ReplicaCache(self.folder / name, ReplicaLayout(LAYOUT), self.client.rpc, Retrier(self.folder, Clock()))

    async def train(self, stamp="", size=0.001):
        """Return the downloaded bytes, and whether the change holds a carried error."""
        self.task = task = await self.client.fetch_task()
        cache = self.cache()
        header, *tensors = (await cache.fetch(task.transfer)).rank_slice(LAYOUT, task.scaling)
        values = np.frombuffer(b"".join(tensors), np.float32)
        noise = size * np.random.default_rng(task.round).standard_normal(len(values), np.float32)
        began, ended = (StoredAdapter(self.folder / name, LAYOUT) for name in ("began", "ended"))
        began.path.write_bytes(header + values.tobytes())
        ended.path.write_bytes(header + (values + noise).tobytes())
        self.change = ChangeStore(self.folder / "site", cache, task.transfer, stamp).write(began, ended).read_bytes()
        return cache.downloaded_bytes, self.change != b"".join(encode_change(began, ended, LAYOUT, None).change)

    async def send(self, content):
        await self.client.upload(self.task, content)
        assert await self.client.submit(self.task, content) is Outcome.ACCEPTED

    async def round(self, stamp=""):
        found = await self.train(stamp)
        await self.send(self.change)
        return found


@asynccontextmanager
async def federation(folder, rank=8, **changes):
    adapter = {"target_modules": ["query"], "global_rank": 8, "download": "whole", "transfer": "changes"}
    rounds = {"num_rounds": 20, "min_clients": 1, "evaluate_every": 0}
    config = config_of(folder, adapter=adapter, rounds=rounds, training__optimizer="muon", **changes)
    async with serving(config) as address, observing(address) as observer:
        client = NumpyClient(address, "ada", rank)
        try:
            await client.rpc.join(JoinDetails(PROTOCOL, RankProfile(rank, "cpu", 1 << 30, 10), BASE_MODEL, LAYOUT.spec))
            yield Site(folder, client, observer.admin)
        finally:
            await client.rpc.close()


async def test_an_error_is_carried_only_from_an_upload_that_the_adapter_holds(tmp_path):
    async with federation(tmp_path) as site:
        assert await site.round() == (WHOLE, False)
        assert await site.train() == (PATCH, True)
        first_attempt = site.change
        await site.admin.AbortRound(admin_pb2.AbortRoundRequest(round=2))
        assert await site.round() == (0, True)
        assert (site.task.attempt, site.change) == (2, first_attempt)

        await site.train()
        await site.send(first_attempt)  # the change that has just been written never arrives
        assert await site.round() == (PATCH, False)

        await site.train()
        await site.admin.RollBack(admin_pb2.RollBackRequest(round=3))
        await site.admin.Resume(admin_pb2.ResumeRequest())
        assert await site.round() == (WHOLE, False)
        assert await site.round() == (PATCH, True)
        assert await site.round("after an opt-out") == (PATCH, False)


async def test_a_site_catches_up_by_at_most_four_patches(tmp_path):
    async with federation(tmp_path) as site:
        for rounds, expected in ((1, WHOLE), (4, 4 * PATCH), (5, WHOLE)):
            for _ in range(rounds):
                await site.round()
            absent = site.cache("absent")
            await absent.fetch((await site.client.fetch_task()).transfer)
            assert absent.downloaded_bytes == expected


async def test_lost_and_damaged_files_cost_only_a_download_or_an_error(tmp_path):
    async with federation(tmp_path) as site:
        blobs = FileBlobs(tmp_path / "state/blobs")
        await site.round()
        shutil.rmtree(tmp_path / "site/changes/replicas")
        assert await site.round() == (WHOLE, False)
        for path in tmp_path.rglob("*.error"):
            path.write_bytes(b"")
        assert await site.round() == (PATCH, False)

        offer = (await site.client.fetch_task()).transfer
        blobs.open(offer.patches[-1].digest).write_bytes(bytes(PATCH))
        assert await site.train() == (PATCH + WHOLE, True)
        blobs.open(offer.replica_digest).write_bytes(bytes(WHOLE))
        await site.send(site.change)
        assert await site.round() == (WHOLE, False)


@pytest.mark.parametrize("size_bytes", [WHOLE, WHOLE // 2])
async def test_a_late_site_gives_up_a_damaged_replica_for_the_whole_round(tmp_path, size_bytes):
    async with federation(tmp_path) as site:
        await site.round()
        offer = (await site.client.fetch_task()).transfer
        path = FileBlobs(tmp_path / "state/blobs").open(offer.replica_digest)
        intact = path.read_bytes()
        for content in (bytes(size_bytes), intact):
            path.write_bytes(content)
            assert await site.cache("late").fetch_if_usable(offer) is None
        await site.round()
        assert await site.cache("late").fetch_if_usable((await site.client.fetch_task()).transfer)


async def test_a_truncated_patch_is_replaced_by_the_replica(tmp_path):
    async with federation(tmp_path) as site:
        await site.round()
        [patch] = (await site.client.fetch_task()).transfer.patches
        FileBlobs(tmp_path / "state/blobs").open(patch.digest).write_bytes(b"")
        assert await site.round() == (PATCH + WHOLE, True)


async def test_a_change_needs_room_to_expand_only_if_its_norms_are_checked(tmp_path):
    limits = {"limits__disk_bytes": 2 * LAYOUT.size_bytes, "store__journal": f"sqlite:///{tmp_path / 'journal.sqlite'}"}
    async with federation(tmp_path, **limits) as site:
        await site.train()
    async with federation(tmp_path, **limits, limits__max_partition_norm=1.0) as site:
        with pytest.raises(TooBusy, match=f"plus {human_bytes(LAYOUT.size_bytes)} to expand"):
            await site.round()
    async with federation(tmp_path, **limits) as site:
        await site.round()


async def test_the_exact_slice_is_built_only_for_a_site_that_cannot_use_the_replica(tmp_path):
    adapter = {"target_modules": ["query"], "global_rank": 4, "download": "whole", "transfer": "changes"}
    rounds = {"num_rounds": 2, "max_failures": 1, "min_clients": 1, "evaluate_every": 0}
    config = config_of(tmp_path, adapter=adapter, rounds=rounds, training__optimizer="muon")
    async with serving(config) as address:
        marker = tmp_path / "ada/state/changes/unusable"
        marker.mkdir(parents=True)
        manifest = Manifest.of(config, tiny_trainer.SPEC, "")
        (marker / digest_of(b"".join(first_replica(manifest.first_adapter(), manifest.replica_layout)))).touch()
        async with at_work(tmp_path, address, names=["ada"]) as sites:
            await asyncio.wait_for(sites["ada"], 60)
        listed = await list_rounds(Connection(address))
    with closing(sqlite3.connect(config.state_dir / "journal.sqlite")) as journal:
        rows = journal.execute("SELECT body FROM journal WHERE kind = 'TaskClaimed' ORDER BY sequence").fetchall()
    exact = encode(manifest.slice_of(manifest.first_adapter(), 2))
    expected = [digest_of(encode(manifest.first_adapter())), digest_of(exact), listed.rounds[0].adapter_digest]
    assert [json.loads(body)["slice_digest"] for (body,) in rows] == expected


async def test_a_client_of_an_earlier_release_downloads_its_slice_and_remainder_at_the_first_try(tmp_path):
    async with federation(tmp_path, rank=2) as site:
        task = await site.client.fetch_task()
        cache = SliceCache(tmp_path / "slices", site.client.rpc, Retrier(tmp_path, Clock()))
        assert task.transfer is not None
        assert (await cache.fetch(task.adapter)).read_bytes().startswith(replace(LAYOUT, rank=2).header)
        assert (await cache.fetch(task.remainder)).stat().st_size == task.remainder.size_bytes


async def test_the_phases_of_a_round_survive_a_restart_and_are_listed(tmp_path, capsys):
    async with federation(tmp_path) as site:
        await site.round()
        await site.client.fetch_task()
    async with federation(tmp_path) as site:
        connection = Connection(site.client.rpc.address)
        [summary] = (await list_rounds(connection)).rounds
        await print_rounds(connection=connection)
    phases = {phase.name: phase.seconds for phase in summary.phases}
    assert phases.keys() >= {"download", "upload", "other", "checks", "merge", "store"}
    assert 0 < phases["checks"] + phases["merge"] + phases["store"] <= summary.aggregation_seconds + 1e-3
    assert "evaluation" not in phases
    assert re.search(rf"merging +{phases['merge']:.1f} ", capsys.readouterr().out)


async def test_a_diverged_round_leaves_neither_its_adapter_nor_its_patch_and_replica(tmp_path):
    async with federation(tmp_path, aggregation__max_change=None) as site:
        await site.round()
        await site.train(size=30.0)
        blobs = FileBlobs(tmp_path / "state" / "blobs")
        before = blobs.digests()
        with capture_logs() as logs:
            await site.send(site.change)
            again = await site.client.fetch_task()
        assert (again.round, again.attempt, again.transfer) == (2, 2, site.task.transfer)
        assert ["diverged" in line["error"] for line in logs if line["event"] == "aggregation failed"] == [True]
        assert blobs.digests() <= before | {digest_of(site.change)}
        assert not list((tmp_path / "state" / "blobs").glob("*.part"))


async def test_invalid_changes_and_tasks_are_refused(tmp_path):
    async with federation(tmp_path, limits__max_partition_norm=1.0) as site:
        await site.train(size=1.0)
        with pytest.raises(WrongSize, match="a change of rank 8"):
            await site.send((tmp_path / "ended").read_bytes())
        with pytest.raises(AdapterMismatch, match="not a valid code"):
            await site.send(site.change[:-1] + b"\xff")
        with pytest.raises(NormTooLarge):
            await site.send(site.change)
        assert await site.round() == (0, False)
    for wrong in ({"replica_digest": "../x"}, {"change_bounds": (1.0,)}, {"change_bounds": (1.0, np.nan)}):
        with pytest.raises(InvalidRequest, match=r"replica|change_bounds"):
            check_task(replace(site.task, transfer=replace(site.task.transfer, **wrong)))


async def test_a_worker_without_the_recipe_is_refused_before_it_loads_the_model(tmp_path):
    request = federation_pb2.HandshakeRequest(protocol_min=1, protocol_max=1, software_version="0.6.0")
    async with federation(tmp_path) as site, grpc.aio.insecure_channel(site.client.rpc.address) as channel:
        assert (await site.client.rpc.handshake()).uses_adapter_muon
        with pytest.raises(grpc.aio.AioRpcError, match=r"0\.6\.0.*upgrade the worker"):
            await federation_pb2_grpc.FederationServiceStub(channel).Handshake(request, timeout=30)


@pytest.mark.search
async def test_a_coordinator_on_another_machine_goes_on_with_patches_from_the_object_store(tmp_path):
    stores = {"store__journal": f"sqlite:///{tmp_path / 'journal.sqlite'}", "store__blobs": f"s3://{BUCKET}/changes"}
    with object_store():
        async with federation(tmp_path, **stores) as site:
            await site.round()
            await site.round()
            await site.client.fetch_task()  # so that no aggregation outlives its coordinator
        shutil.rmtree(tmp_path / "state")
        async with federation(tmp_path, **stores) as site:
            late = site.cache("late")
            await late.fetch((await site.client.fetch_task()).transfer)
            assert (late.downloaded_bytes, await site.round(), await site.train()) == (WHOLE, *[(PATCH, True)] * 2)


def test_a_computed_slice_is_reused_until_it_is_damaged_or_lost(tmp_path):
    cache = SliceCache(tmp_path, None, None)
    path = cache.add_once("round 1", [b"first ", b"slice"])
    assert cache.add_once("round 1", [b"not read"]) == path
    for mishap in (lambda: path.write_bytes(b"first slicE"), path.unlink):
        mishap()
        assert cache.add_once("round 1", [b"first slice"]).read_bytes() == b"first slice"
    assert cache.add_once("round 2", [b"other slice"]) != path
