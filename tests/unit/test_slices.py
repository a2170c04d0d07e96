"""Rank slices: built once, identical for all callers, and unaffected by a caller that disconnects."""

import asyncio
import threading
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from coordinators import BASE_MODEL, SPEC, config_of
from structlog.testing import capture_logs

from raflora.common.errors import CorruptStore, UnknownBlob, WrongRank
from raflora.common.lora.adapter import Adapter, Factors, initial_adapter, slice_adapter
from raflora.common.lora.codec import WireDtype, digest_of, encode
from raflora.common.lora.remainder import quantize_adapter
from raflora.coordinator.global_adapter.slices import (
    MAX_CONCURRENT_BUILDS,
    MAX_OBSERVER_SLICES,
    Slices,
    read_global_adapter,
)
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs


class GatedBlobs(FileBlobs):
    """Counts writes, and blocks each one until `gate` is set."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.puts = self.most_at_once = self._at_once = 0
        self.gate = threading.Event()
        self.gate.set()
        self.waiting = threading.Semaphore(0)
        self._lock = threading.Lock()

    def put(self, content: bytes) -> str:
        self._wait()
        return super().put(content)

    def put_pieces(self, pieces: Sequence[bytes | memoryview]) -> str:
        self._wait()
        return super().put_pieces(pieces)

    def _wait(self) -> None:
        with self._lock:
            self._at_once += 1
            self.most_at_once = max(self.most_at_once, self._at_once)
        self.waiting.release()
        assert self.gate.wait(timeout=30)
        with self._lock:
            self.puts += 1
            self._at_once -= 1


@pytest.fixture
def blobs(tmp_path: Path) -> GatedBlobs:
    return GatedBlobs(tmp_path / "blobs")


@pytest.fixture
def manifest(tmp_path: Path) -> Manifest:
    changes = {"adapter__scaling": "alpha_over_rank", "adapter__lora_alpha": 4.0, "adapter__wire_dtype": "bfloat16"}
    return Manifest.of(config_of(tmp_path, **changes), SPEC, BASE_MODEL)


def granted() -> set[int]:
    return {2, 4}


def trained() -> Adapter:
    start = initial_adapter(SPEC, 8, seed=3)
    noise = np.random.default_rng(5)
    modules = {
        name: Factors(f.lora_A, noise.normal(size=f.lora_B.shape).astype(np.float32))
        for name, f in start.modules.items()
    }
    return Adapter(modules, start.tensors)


async def test_a_slice_is_the_first_directions_scaled_for_its_receiver(blobs: GatedBlobs, manifest: Manifest) -> None:
    digest = blobs.put(encode(trained()))
    reference = await Slices(blobs, manifest, granted).slice_of(digest, 2)
    content = encode(slice_adapter(trained(), 2, scaling=2.0), WireDtype.BFLOAT16)
    assert (reference.digest, reference.size_bytes) == (digest_of(content), len(content))
    assert blobs.open(reference.digest).read_bytes() == content


async def test_a_slice_is_built_once_for_all_callers(blobs: GatedBlobs, manifest: Manifest) -> None:
    digest = blobs.put(encode(trained()))
    slices = Slices(blobs, manifest, granted)
    references = await asyncio.gather(*(slices.slice_of(digest, 4) for _ in range(5)))
    assert len(set(references)) == 1
    assert blobs.puts == 2


async def test_a_cancelled_caller_does_not_cancel_the_build(blobs: GatedBlobs, manifest: Manifest) -> None:
    digest = blobs.put(encode(trained()))
    slices = Slices(blobs, manifest, granted)
    blobs.gate.clear()
    impatient = asyncio.create_task(slices.slice_of(digest, 4))
    patient = asyncio.create_task(slices.slice_of(digest, 4))
    await asyncio.sleep(0)  # let both tasks start
    impatient.cancel()
    blobs.gate.set()
    assert slices.owns((await patient).digest)
    await slices.settle()


async def test_a_slice_is_owned_only_after_it_is_built(blobs: GatedBlobs, manifest: Manifest) -> None:
    digest = blobs.put(encode(trained()))
    slices = Slices(blobs, manifest, granted)
    blobs.gate.clear()
    asking = asyncio.create_task(slices.slice_of(digest, 4))
    await asyncio.sleep(0)  # let the task start
    assert slices.digests() == set()
    blobs.gate.set()
    await slices.settle()
    assert slices.digests() == {(await asking).digest}


async def test_a_slice_with_the_bytes_of_the_adapter_is_its_blob(blobs: GatedBlobs, tmp_path: Path) -> None:
    digest = blobs.put(encode(trained()))
    for changes, is_same in (
        ({}, True),
        ({"adapter__lora_alpha": 2.0}, False),
        ({"adapter__wire_dtype": "bfloat16"}, False),
    ):
        slices = Slices(blobs, Manifest.of(config_of(tmp_path, **changes), SPEC, BASE_MODEL), granted)
        whole = await slices.slice_of(digest, 8)
        part = await slices.slice_of(digest, 4)
        assert (whole.digest == digest, part.digest == digest) == (is_same, False)
        assert blobs.open(whole.digest).stat().st_size == whole.size_bytes
        assert slices.owns(whole.digest)


async def test_an_adapter_in_memory_is_not_read_again_and_gives_the_same_slices(
    blobs: GatedBlobs, manifest: Manifest
) -> None:
    adapter = trained()
    digest = blobs.put(encode(adapter))
    slices = Slices(blobs, manifest, granted)
    expected = [await slices.slice_of(digest, rank) for rank in (2, 4)]
    blobs.delete(digest)
    slices = Slices(blobs, manifest, granted)
    with slices.holding(digest, adapter):
        await slices.make(digest, [4, 2, 4])
    assert [await slices.slice_of(digest, rank) for rank in (2, 4)] == expected
    with pytest.raises(UnknownBlob):
        await slices.slice_of(digest, 3)


async def test_slices_of_older_adapters_are_forgotten(blobs: GatedBlobs, manifest: Manifest) -> None:
    older = blobs.put(encode(trained()))
    newer = blobs.put(encode(initial_adapter(SPEC, 8, seed=4)))
    slices = Slices(blobs, manifest, granted)
    gone = await slices.slice_of(older, 2)
    kept = await slices.slice_of(newer, 2)
    slices.keep_only(newer)
    assert (slices.owns(gone.digest), slices.owns(kept.digest)) == (False, True)


async def test_a_failed_build_raises_each_time_and_is_not_cached(blobs: GatedBlobs, manifest: Manifest) -> None:
    slices = Slices(blobs, manifest, granted)
    content = encode(trained())
    with pytest.raises(UnknownBlob):
        await slices.slice_of(digest_of(content), 2)
    digest = blobs.put(content)
    assert slices.owns((await slices.slice_of(digest, 2)).digest)
    with pytest.raises(WrongRank, match="rank slice 9: the global adapter has the ranks 1 to 8"):
        await slices.slice_of(digest, 9)


def test_the_global_adapter_is_read_back(blobs: GatedBlobs, manifest: Manifest) -> None:
    adapter = trained()
    found = read_global_adapter(blobs, manifest, blobs.put(encode(adapter)))
    assert encode(found) == encode(adapter)


async def test_a_corrupt_global_adapter_is_never_served(blobs: GatedBlobs, manifest: Manifest) -> None:
    digest = blobs.put(encode(trained()))
    content = bytearray(blobs.open(digest).read_bytes())
    content[-1] ^= 1
    blobs.open(digest).write_bytes(content)
    with pytest.raises(CorruptStore, match=digest):
        await Slices(blobs, manifest, granted).slice_of(digest, 2)


async def test_only_a_few_slices_are_made_at_a_time(blobs: GatedBlobs, manifest: Manifest) -> None:
    digest = blobs.put(encode(trained()))
    slices = Slices(blobs, manifest, granted)
    assert blobs.waiting.acquire(timeout=30)
    blobs.gate.clear()
    asking = [asyncio.create_task(slices.slice_of(digest, rank)) for rank in range(1, 9)]
    assert await asyncio.to_thread(blobs.waiting.acquire, timeout=30)
    assert await asyncio.to_thread(blobs.waiting.acquire, timeout=30)
    blobs.gate.set()
    await asyncio.gather(*asking)
    assert blobs.most_at_once == MAX_CONCURRENT_BUILDS


async def test_observer_slices_are_limited_and_the_oldest_is_evicted(blobs: GatedBlobs, tmp_path: Path) -> None:
    manifest = Manifest.of(config_of(tmp_path, adapter__global_rank=11), SPEC, BASE_MODEL)
    digest = blobs.put(encode(initial_adapter(SPEC, 11, seed=3)))
    dropped = []
    slices = Slices(blobs, manifest, granted, dropped.append)
    references = {rank: await slices.slice_of(digest, rank) for rank in (1, 2, 3, 4, *range(5, 12))}
    assert len(references) - len(granted()) == MAX_OBSERVER_SLICES + 1
    assert dropped == [references[1].digest]
    assert slices.digests() == {reference.digest for rank, reference in references.items() if rank != 1}
    again = await slices.slice_of(digest, 1)
    assert (again, dropped[1:]) == (references[1], [references[3].digest])


async def test_a_full_download_has_a_remainder_below_the_global_rank(blobs: GatedBlobs, tmp_path: Path) -> None:
    manifest = Manifest.of(config_of(tmp_path, adapter__download="whole"), SPEC, BASE_MODEL)
    digest = blobs.put(encode(trained()))
    slices = Slices(blobs, manifest, granted)
    await slices.make(digest, [2, 4, 8])
    remainder = await slices.remainder_of(digest, 2)
    assert remainder is not None
    content = blobs.open(remainder.digest).read_bytes()
    assert content == b"".join(quantize_adapter(trained()).remainder(2))
    assert remainder.size_bytes == len(content)
    assert slices.owns(remainder.digest)
    assert await slices.remainder_of(digest, 8) is None
    assert len(slices.digests()) == 5

    restarted = Slices(blobs, manifest, granted)
    assert not restarted.owns(remainder.digest)
    assert await restarted.goes_with(digest, 2, remainder.digest), "an interrupted download can resume"
    assert not await restarted.goes_with(digest, 4, remainder.digest)


async def test_a_corrupt_remainder_is_logged_and_rebuilt(blobs: GatedBlobs, tmp_path: Path) -> None:
    manifest = Manifest.of(config_of(tmp_path, adapter__download="whole"), SPEC, BASE_MODEL)
    digest = blobs.put(encode(trained()))
    slices = Slices(blobs, manifest, granted)
    own = await slices.slice_of(digest, 2)
    remainder = await slices.remainder_of(digest, 2)
    assert remainder is not None
    content = blobs.open(remainder.digest).read_bytes()
    blobs.open(remainder.digest).write_bytes(b"rotten" + content[6:])
    with capture_logs() as logs:
        await slices.mend(digest, 2, own.digest)
    assert [line["event"] for line in logs] == ["a remainder is damaged and made anew"]
    assert blobs.open(remainder.digest).read_bytes() == content


async def test_a_slice_download_has_no_remainder(blobs: GatedBlobs, manifest: Manifest) -> None:
    digest = blobs.put(encode(trained()))
    slices = Slices(blobs, manifest, granted)
    await slices.make(digest, [2, 4])
    assert await slices.remainder_of(digest, 2) is None
    assert len(slices.digests()) == 2
