"""Blobs: the name is the content, and a name that was given out stays good."""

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


def test_what_is_put_can_be_opened_by_its_digest(blobs: FileBlobs) -> None:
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


def test_threads_that_put_the_same_bytes_do_not_meet(blobs: FileBlobs) -> None:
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
def test_a_name_that_is_no_digest_reaches_no_file(blobs: FileBlobs, digest: str) -> None:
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


def test_bytes_that_changed_on_disk_are_noticed_and_putting_them_again_heals(blobs: FileBlobs) -> None:
    digest = blobs.put(ADA)
    blobs.open(digest).write_bytes(BOB)
    with pytest.raises(CorruptStore, match=digest_of(BOB)[:12]):
        blobs.verify(digest)
    assert blobs.put(ADA) == digest
    assert blobs.verify(digest).read_bytes() == ADA


def test_adopting_the_same_bytes_heals_what_changed_on_disk(blobs: FileBlobs, tmp_path: Path) -> None:
    blobs.open(blobs.put(ADA)).write_bytes(BOB)
    source = tmp_path / "state" / "upload"
    source.write_bytes(ADA)
    blobs.adopt(source, digest_of(ADA))
    assert blobs.verify(digest_of(ADA)).read_bytes() == ADA
    assert blobs.digests() == {digest_of(ADA)}


def test_a_blob_that_is_here_already_is_durable_before_its_name_is_said_again(
    blobs: FileBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever wrote it may have died before the folder was synced."""
    folder, synced, real = blobs.open(blobs.put(ADA)).parent, list[str](), os.fsync

    def spy(descriptor: int) -> None:
        synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
        real(descriptor)

    monkeypatch.setattr(os, "fsync", spy)
    blobs.put(ADA)
    assert synced == [str(folder)]


def test_what_a_crash_left_half_written_is_swept(blobs: FileBlobs) -> None:
    digest = blobs.put(ADA)
    half = blobs.open(digest).with_name(f"{digest_of(BOB)}.1-2.part")
    half.write_bytes(BOB[:5])
    assert blobs.digests() == {digest}
    blobs.sweep()
    assert not half.exists()
    assert blobs.verify(digest).read_bytes() == ADA


def test_what_a_lack_of_memory_left_half_written_is_gone_at_once(blobs: FileBlobs, tmp_path: Path) -> None:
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


def test_a_folder_of_somebody_else_s_holds_no_blobs(blobs: FileBlobs, tmp_path: Path) -> None:
    digest = blobs.put(ADA)
    (tmp_path / "state" / "blobs" / "lost+found").mkdir()
    (tmp_path / "state" / "blobs" / "lost+found" / "#12").touch()
    assert blobs.digests() == {digest}


def test_what_is_set_aside_is_gone_at_once_and_its_room_later(blobs: FileBlobs) -> None:
    kept, dropped = blobs.put(ADA), blobs.put(BOB)
    (aside,) = blobs.set_aside([dropped, digest_of(b"never stored")])
    assert blobs.digests() == {kept}
    with pytest.raises(UnknownBlob):
        blobs.open(dropped)
    assert aside.read_bytes() == BOB
    assert blobs.put(BOB) == dropped  # it may come back before the room is freed
    blobs.remove([aside])
    blobs.remove([aside])
    assert not aside.exists()
    assert blobs.verify(dropped).read_bytes() == BOB


def test_what_was_set_aside_when_the_process_died_is_swept(blobs: FileBlobs) -> None:
    (aside,) = blobs.set_aside([blobs.put(ADA)])
    blobs.sweep()
    assert not aside.exists()


def test_bytes_in_pieces_are_the_same_blob_and_mend_a_damaged_one(tmp_path: Path) -> None:
    blobs, content = FileBlobs(tmp_path / "blobs"), bytes(range(256)) * 9000
    digest = blobs.put_pieces([content[:10], memoryview(content)[10:], b""])
    assert digest == digest_of(content)
    assert blobs.open(digest).read_bytes() == content
    blobs.open(digest).write_bytes(b"rotten")
    assert blobs.put_pieces([content]) == blobs.put(content) == digest
    assert blobs.verify(digest).read_bytes() == content
    assert blobs.digests() == {digest}


def test_bytes_in_pieces_are_durable_before_they_get_their_name_and_that_before_it_is_said(tmp_path: Path) -> None:
    synced = ["bytes.syncing", "bytes.synced"]
    folder = ["folder.syncing", *synced, "folder.synced"]
    written, named = (
        ["file.writing", "file.written", *synced],
        ["file.renaming", "file.renamed", *folder, "blob.stored"],
    )
    blobs = FileBlobs(tmp_path / "blobs")
    assert reached(blobs) == [*written, "shard.making", "shard.made", *folder, *named]
    assert reached(blobs) == [*written, *named]  # the shard's own name is durable already
    # Whoever made the shard may have died before its name was.
    assert reached(FileBlobs(tmp_path / "blobs")) == [*written, *folder, *named]


def reached(blobs: FileBlobs) -> list[str]:
    """The failpoints on the way of a blob that is stored."""
    seen = list[str]()
    failpoints.arm(seen.append)
    try:
        blobs.put_pieces([ADA[:3], ADA[3:]])
    finally:
        failpoints.arm(None)
    return seen


def test_a_change_of_status_alone_changes_the_trace_and_reading_does_not(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(ADA)
    before, times = fingerprint_of(path), (path.stat().st_atime_ns, path.stat().st_mtime_ns)

    def put_back() -> bool:
        """As one who hides a change does; older kernels count these times in ticks of milliseconds."""
        os.utime(path, ns=times)
        return fingerprint_of(path) != before

    assert path.read_bytes() == ADA
    assert fingerprint_of(path) == before
    assert any(put_back() for _ in range(100_000))
    assert fingerprint_of(tmp_path / "nothing") == fingerprint_of(None) == ()


def test_what_a_dead_writer_of_pieces_left_is_swept(tmp_path: Path) -> None:
    blobs = FileBlobs(tmp_path / "blobs")
    (tmp_path / "blobs" / "1-2.part").write_bytes(b"half")
    blobs.sweep()
    assert list((tmp_path / "blobs").iterdir()) == []
