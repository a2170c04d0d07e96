"""Aggregation reports an error by its cause, and does no further work after it."""

import errno
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
from coordinators import BASE_MODEL, SPEC, config_of

from raflora.common.errors import CorruptStore
from raflora.common.lora.adapter import Adapter, Factors, initial_adapter
from raflora.common.lora.codec import WireDtype, encode
from raflora.coordinator.federation.rounds import Contribution, Update
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.merging import AdapterDiverged, make_pool, merge
from raflora.coordinator.global_adapter.module_jobs import FinishedModule, FinishedModules
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs

RANK = 8


@pytest.mark.parametrize("changed_bytes", [1, 4000])  # one value of the head, or NaN factors as well
@pytest.mark.parametrize("which", [0, 1, 2])
def test_a_corrupted_blob_is_reported_whatever_the_aggregation_result(
    tmp_path: Path, which: int, changed_bytes: int
) -> None:
    manifest = Manifest.of(config_of(tmp_path), SPEC, BASE_MODEL)
    blobs = FileBlobs(tmp_path / "blobs")
    contents = [encode(initial_adapter(SPEC, RANK, seed), WireDtype.FLOAT32) for seed in range(3)]
    previous, *updates = digests = [blobs.put(content) for content in contents]
    inputs = tuple(Contribution(digest[:4], RANK, Update(digest, 1, num_examples=1)) for digest in updates)
    blobs.open(digests[which]).write_bytes(contents[which][:-changed_bytes] + b"\xff" * changed_bytes)
    with make_pool(0) as pool, pytest.raises(CorruptStore, match=digests[which]):
        merge(Aggregate(1, 1, previous, inputs), manifest, (RANK,), blobs, pool)


def test_a_file_that_cannot_be_written_stops_the_other_files(tmp_path):
    modules = FinishedModules(FinishedModule(name, None, {}, 0.0) for name in "qk")
    blobs = FileBlobs(tmp_path)

    def failing():
        yield modules.wait_for("q").name.encode()
        raise OSError(errno.ENOSPC, "the disk is full")

    for pieces in (failing(), (modules.wait_for(name).name.encode() for name in "qk")):
        with pytest.raises(OSError, match="the disk is full"):
            modules.store(pieces, blobs)
    assert not list(tmp_path.iterdir())


class BusyAfterOneJob(ThreadPoolExecutor):
    def __init__(self):
        super().__init__(1)
        self.jobs = []

    def submit(self, *call):
        self.jobs.append(Future() if self.jobs else super().submit(*call))
        return self.jobs[-1]


def test_a_diverged_round_cancels_its_remaining_jobs(tmp_path):
    manifest = Manifest.of(config_of(tmp_path), SPEC, BASE_MODEL)
    blobs = FileBlobs(tmp_path / "blobs")
    start = initial_adapter(SPEC, RANK, 0)
    huge = {name: Factors(f.lora_A + 1e3, f.lora_B + 1e3) for name, f in start.modules.items()}
    previous, update = (blobs.put(encode(each, WireDtype.FLOAT32)) for each in (start, Adapter(huge, start.tensors)))
    inputs = tuple(Contribution(name, RANK, Update(update, 1, num_examples=1)) for name in "abcde")
    with BusyAfterOneJob() as pool, pytest.raises(AdapterDiverged):
        merge(Aggregate(1, 1, previous, inputs), manifest, (RANK,), blobs, pool)
    assert {job.cancelled() for job in pool.jobs[1:]} == {True}
