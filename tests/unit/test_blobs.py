"""The content-addressed blob store: a digest that was returned stays valid."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raflora.common.errors import CorruptStore, InvalidRequest, UnknownBlob
from raflora.common.lora.codec import digest_of
from raflora.common.system import failpoints
from raflora.coordinator.stores.blobs import BlobStore, FileBlobs, fingerprint_of

ADA = b"factors of ada"
BOB = b"factors of bob"


@pytest.fixture
def blobs(tmp_path: Path) -> FileBlobs:
    return FileBlobs(tmp_path / "state" / "blobs")


def test_a_stored_blob_can_be_opened_by_its_digest(blobs: FileBlobs) -> None:
    digest = blobs.put(ADA)
    assert digest == digest_of(ADA)
    assert blobs.open(digest).read_bytes() == ADA
    assert blobs.verify(digest) == blobs.open(digest)


def test_a_restart_finds_the_blobs(tmp_path: Path) -> None:
    digest = FileBlobs(tmp_path).put(ADA)
    again: BlobStore = FileBlobs(tmp_path)
    assert again.open(digest).read_bytes() == ADA


def test_the_same_bytes_are_stored_once(blobs: FileBlobs) -> None:
    assert blobs.put(ADA) == blobs.put(ADA)
    blobs.put(BOB)
    assert blobs.digests() == {digest_of(ADA), digest_of(BOB)}


def test_threads_can_store_the_same_bytes_concurrently(blobs: FileBlobs) -> None:
    content = bytes(range(256)) * 4096
    with ThreadPoolExecutor(8) as threads:
        digests = set(threads.map(blobs.put, [content] * 16))
    assert blobs.verify(digests.pop()).read_bytes() == content
    assert not digests
    assert blobs.digests() == {digest_of(content)}


def test_an_unknown_blob_is_an_error_that_names_it(blobs: FileBlobs) -> None:
    digest = digest_of(ADA)
    for look_up in (blobs.open, blobs.verify):
        with pytest.raises(UnknownBlob, match=digest[:12]):
            look_up(digest)


def test_a_deleted_blob_is_gone_and_deleting_again_is_harmless(blobs: FileBlobs) -> None:
    digest = blobs.put(ADA)
    blobs.delete(digest)
    blobs.delete(digest)
    assert blobs.digests() == set()


@pytest.mark.parametrize("digest", ["../../etc/passwd", "", "A" * 64, "0" * 63, "0" * 64 + "\n", "0" * 62 + "/.."])
def test_an_invalid_digest_is_rejected_before_any_file_access(blobs: FileBlobs, digest: str) -> None:
    for use in (blobs.open, blobs.delete, blobs.verify):
        with pytest.raises(InvalidRequest):
            use(digest)


def test_an_adopted_file_is_a_blob_that_outlives_its_source(blobs: FileBlobs, tmp_path: Path) -> None:
    source = tmp_path / "state" / "upload"
    source.write_bytes(ADA)
    blobs.adopt(source, digest_of(ADA))
    blobs.adopt(source, digest_of(ADA))
    assert source.read_bytes() == ADA
    source.unlink()
    assert blobs.verify(digest_of(ADA)).read_bytes() == ADA


def test_corruption_is_detected_and_storing_the_bytes_again_repairs_it(blobs: FileBlobs) -> None:
    digest = blobs.put(ADA)
    blobs.open(digest).write_bytes(BOB)
    with pytest.raises(CorruptStore, match=digest_of(BOB)[:12]):
        blobs.verify(digest)
    assert blobs.put(ADA) == digest
    assert blobs.verify(digest).read_bytes() == ADA


def test_adopting_the_same_bytes_repairs_a_corrupt_blob(blobs: FileBlobs, tmp_path: Path) -> None:
    blobs.open(blobs.put(ADA)).write_bytes(BOB)
    source = tmp_path / "state" / "upload"
    source.write_bytes(ADA)
    blobs.adopt(source, digest_of(ADA))
    assert blobs.verify(digest_of(ADA)).read_bytes() == ADA
    assert blobs.digests() == {digest_of(ADA)}


def test_an_existing_blob_is_synced_before_its_digest_is_returned_again(
    blobs: FileBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The earlier writer may have died before the folder was synced."""
    folder = blobs.open(blobs.put(ADA)).parent
    synced = list[str]()
    real = os.fsync

    def spy(descriptor: int) -> None:
        synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
        real(descriptor)

    monkeypatch.setattr(os, "fsync", spy)
    blobs.put(ADA)
    assert synced == [str(folder)]


def test_a_partial_file_from_a_crash_is_swept(blobs: FileBlobs) -> None:
    digest = blobs.put(ADA)
    half = blobs.open(digest).with_name(f"{digest_of(BOB)}.1-2.part")
    half.write_bytes(BOB[:5])
    assert blobs.digests() == {digest}
    blobs.sweep()
    assert not half.exists()
    assert blobs.verify(digest).read_bytes() == ADA


def test_a_partial_file_is_removed_at_once_after_a_memory_error(blobs: FileBlobs, tmp_path: Path) -> None:
    def fail(step: str) -> None:
        if step == "file.written":
            raise MemoryError

    failpoints.arm(fail)
    try:
        with pytest.raises(MemoryError):
            blobs.put_pieces([ADA, BOB])
    finally:
        failpoints.arm(None)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_an_unrelated_folder_is_not_scanned_for_blobs(blobs: FileBlobs, tmp_path: Path) -> None:
    digest = blobs.put(ADA)
    (tmp_path / "state" / "blobs" / "lost+found").mkdir()
    (tmp_path / "state" / "blobs" / "lost+found" / "#12").touch()
    assert blobs.digests() == {digest}


def test_a_blob_set_aside_disappears_at_once_and_its_space_is_freed_later(blobs: FileBlobs) -> None:
    kept = blobs.put(ADA)
    dropped = blobs.put(BOB)
    (aside,) = blobs.set_aside([dropped, digest_of(b"never stored")])
    assert blobs.digests() == {kept}
    with pytest.raises(UnknownBlob):
        blobs.open(dropped)
    assert aside.read_bytes() == BOB
    assert blobs.put(BOB) == dropped  # it can be stored again before the space is freed
    blobs.remove([aside])
    blobs.remove([aside])
    assert not aside.exists()
    assert blobs.verify(dropped).read_bytes() == BOB


def test_a_blob_set_aside_before_a_crash_is_swept(blobs: FileBlobs) -> None:
    (aside,) = blobs.set_aside([blobs.put(ADA)])
    blobs.sweep()
    assert not aside.exists()


def test_bytes_in_pieces_give_the_same_blob_and_repair_a_corrupt_one(tmp_path: Path) -> None:
    blobs = FileBlobs(tmp_path / "blobs")
    content = bytes(range(256)) * 9000
    digest = blobs.put_pieces([content[:10], memoryview(content)[10:], b""])
    assert digest == digest_of(content)
    assert blobs.open(digest).read_bytes() == content
    blobs.open(digest).write_bytes(b"rotten")
    assert blobs.put_pieces([content]) == blobs.put(content) == digest
    assert blobs.verify(digest).read_bytes() == content
    assert blobs.digests() == {digest}


def test_pieces_are_synced_before_the_rename_and_the_folder_before_returning(tmp_path: Path) -> None:
    synced = ["bytes.syncing", "bytes.synced"]
    folder = ["folder.syncing", *synced, "folder.synced"]
    written = ["file.writing", "file.written", *synced]
    named = ["file.renaming", "file.renamed", *folder, "blob.stored"]
    blobs = FileBlobs(tmp_path / "blobs")
    assert reached(blobs) == [*written, "shard.making", "shard.made", *folder, *named]
    assert reached(blobs) == [*written, *named]  # the shard's directory entry is already durable
    # The process that created the shard may have died before syncing its directory entry.
    assert reached(FileBlobs(tmp_path / "blobs")) == [*written, *folder, *named]


def reached(blobs: FileBlobs) -> list[str]:
    """Store a blob and return the failpoints that were reached."""
    seen = list[str]()
    failpoints.arm(seen.append)
    try:
        blobs.put_pieces([ADA[:3], ADA[3:]])
    finally:
        failpoints.arm(None)
    return seen


def test_a_ctime_change_alters_the_fingerprint_and_reading_does_not(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(ADA)
    before = fingerprint_of(path)
    times = (path.stat().st_atime_ns, path.stat().st_mtime_ns)

    def put_back() -> bool:
        """Restore the timestamps as if hiding a change. Older kernels update ctime in millisecond ticks."""
        os.utime(path, ns=times)
        return fingerprint_of(path) != before

    assert path.read_bytes() == ADA
    assert fingerprint_of(path) == before
    assert any(put_back() for _ in range(100_000))
    assert fingerprint_of(tmp_path / "nothing") == fingerprint_of(None) == ()


def test_the_pieces_of_a_crashed_writer_are_swept(tmp_path: Path) -> None:
    blobs = FileBlobs(tmp_path / "blobs")
    (tmp_path / "blobs" / "1-2.part").write_bytes(b"half")
    blobs.sweep()
    assert list((tmp_path / "blobs").iterdir()) == []
