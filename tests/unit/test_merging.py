"""Aggregation reports a corrupted blob as corruption, and not as an error that the corruption causes."""

from pathlib import Path

import pytest
from coordinators import BASE_MODEL, SPEC, config_of

from raflora.common.errors import CorruptStore
from raflora.common.lora.adapter import initial_adapter
from raflora.common.lora.codec import WireDtype, encode
from raflora.coordinator.federation.rounds import Contribution, Update
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.merging import make_pool, merge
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
