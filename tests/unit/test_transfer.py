"""Transfers that are interrupted, resumed, or differ from what was announced."""

import errno
import hashlib
import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raflora.common.errors import CorruptTransfer, InvalidRequest, StorageFailed, TooBusy, WrongOffset, WrongSize
from raflora.common.lora.codec import digest_of
from raflora.common.system import durable, failpoints
from raflora.common.system.durable import begin_writing
from raflora.common.transport import transfer
from raflora.common.transport.transfer import ExpectedBlob, PartFile, check_digest, chunks_of

CONTENT = bytes(range(250)) * 4


def expected(content: bytes = CONTENT) -> ExpectedBlob:
    return ExpectedBlob(digest_of(content), len(content), "client ada")


@pytest.fixture
def part(tmp_path: Path) -> Path:
    return tmp_path / "slice.part"


@given(
    content=st.binary(min_size=1, max_size=400),
    cuts=st.lists(st.integers(0, 400), max_size=5),
    chunk_bytes=st.integers(1, 50),
)
def test_a_transfer_interrupted_anywhere_ends_with_the_same_bytes(
    tmp_path_factory: pytest.TempPathFactory, content: bytes, cuts: list[int], chunk_bytes: int
) -> None:
    folder = tmp_path_factory.mktemp("transfer")
    for cut in [*sorted(cuts), len(content)]:
        attempt = PartFile(folder / "part", expected(content))
        try:
            for start in range(attempt.committed_bytes, min(cut, len(content)), chunk_bytes):
                attempt.append(start, content[start : min(start + chunk_bytes, cut)])
        finally:
            attempt.close()
    last = PartFile(folder / "part", expected(content))
    assert last.is_complete
    last.finish(folder / "whole")
    assert (folder / "whole").read_bytes() == content
    assert not (folder / "part").exists()


def test_only_synced_bytes_count_as_committed(part: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "SYNC_BYTES", 300)
    attempt = PartFile(part, expected())
    attempt.append(0, CONTENT[:200])
    assert attempt.committed_bytes == 0
    attempt.append(200, CONTENT[200:350])
    assert attempt.committed_bytes == 350
    attempt.append(350, CONTENT[350:400])
    attempt.sync()
    assert attempt.committed_bytes == 400
    attempt.close()


def test_what_a_dead_process_left_is_made_durable_before_it_counts(part: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    part.write_bytes(CONTENT[:300])
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    attempt = PartFile(part, expected())
    assert synced
    assert attempt.committed_bytes == 300
    attempt.close()


def test_a_transfer_is_durable_before_it_is_checked_and_renamed(part: Path, tmp_path: Path) -> None:
    file = PartFile(part, expected(CONTENT))
    seen = list[str]()
    file.append(0, CONTENT)
    failpoints.arm(seen.append)
    try:
        file.finish(tmp_path / "whole")
    finally:
        failpoints.arm(None)
    assert seen == [
        *("bytes.syncing", "bytes.synced", "part.checked", "file.renaming", "file.renamed"),
        *("folder.syncing", "bytes.syncing", "bytes.synced", "folder.synced"),
    ]


def test_a_non_durable_transfer_is_checked_but_never_synced(part: Path, tmp_path: Path) -> None:
    file = PartFile(part, expected(CONTENT), is_durable=False)
    seen = list[str]()
    failpoints.arm(seen.append)
    try:
        file.append(0, CONTENT)
        file.sync()
        assert file.is_complete
        file.finish(tmp_path / "whole")
    finally:
        failpoints.arm(None)
    assert seen == ["part.writing", "part.written", "part.checked"]
    assert (tmp_path / "whole").read_bytes() == CONTENT


@pytest.mark.parametrize("offset", [0, 99, 101, 10**9, -1])
def test_a_wrong_offset_writes_nothing_and_names_the_right_one(part: Path, offset: int) -> None:
    attempt = PartFile(part, expected())
    attempt.append(0, CONTENT[:100])
    with pytest.raises(WrongOffset, match=f"client ada: chunk at byte {offset}, expected 100") as caught:
        attempt.append(offset, b"x" * 10)
    assert caught.value.committed_bytes == 100
    attempt.append(100, CONTENT[100:])
    attempt.finish(part.with_name("whole"))
    assert part.with_name("whole").read_bytes() == CONTENT


def test_a_byte_too_many_is_refused_and_not_written(part: Path) -> None:
    attempt = PartFile(part, expected())
    attempt.append(0, CONTENT[:-1])
    with pytest.raises(WrongSize, match=f"more bytes than the {len(CONTENT)}"):
        attempt.append(len(CONTENT) - 1, CONTENT[-1:] + b"!")
    attempt.append(len(CONTENT) - 1, CONTENT[-1:])
    attempt.finish(part.with_name("whole"))


@pytest.mark.parametrize("content", [CONTENT[::-1], CONTENT[:-1], b""], ids=["other bytes", "too few", "none"])
def test_other_bytes_than_announced_are_discarded(part: Path, content: bytes) -> None:
    attempt = PartFile(part, expected())
    attempt.append(0, content)
    with pytest.raises(CorruptTransfer, match=f"{len(content)} bytes .* expected {len(CONTENT)}"):
        attempt.finish(part.with_name("whole"))
    assert not part.with_name("whole").exists()
    assert attempt.committed_bytes == 0
    attempt.append(0, CONTENT)
    attempt.finish(part.with_name("whole"))
    assert part.with_name("whole").read_bytes() == CONTENT


def test_a_part_longer_than_announced_is_restarted(part: Path) -> None:
    part.write_bytes(CONTENT + b"of something else")
    attempt = PartFile(part, expected())
    assert attempt.committed_bytes == 0
    attempt.close()


def test_a_file_is_sent_from_any_offset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 300)
    file = tmp_path / "blob"
    file.write_bytes(CONTENT)
    assert [len(chunk) for chunk in chunks_of(file)] == [300, 300, 300, 100]
    assert b"".join(chunks_of(file, 123)) == CONTENT[123:]
    assert list(chunks_of(file, len(CONTENT))) == []
    for offset in (-1, len(CONTENT) + 1):
        with pytest.raises(WrongOffset) as caught:
            list(chunks_of(file, offset))
        assert caught.value.committed_bytes == len(CONTENT)


@pytest.mark.parametrize("digest", ["", "abc", "G" * 64, "A" * 64, "0" * 65, "0" * 64 + "\n", "../" + "0" * 61])
def test_malformed_digests_are_rejected(digest: str) -> None:
    with pytest.raises(InvalidRequest, match="client ada"):
        check_digest(digest, "client ada")
    assert check_digest("0" * 64, "client ada") == "0" * 64


# ---------------------------------------------------------------- a disk that is full or broken


def failing(number: int) -> Callable[..., None]:
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize("is_durable", [True, False])
def test_a_full_disk_at_the_rename_is_reported_with_the_file_name(
    part: Path, monkeypatch: pytest.MonkeyPatch, is_durable: bool
) -> None:
    attempt = PartFile(part, expected(), is_durable=is_durable)
    attempt.append(0, CONTENT)
    monkeypatch.setattr(os, "replace", failing(errno.ENOSPC))
    with pytest.raises(TooBusy, match="whole: the disk is full"):
        attempt.finish(part.with_name("whole"))


def test_bytes_that_a_full_disk_did_not_keep_are_not_counted_afterwards(
    part: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempt = PartFile(part, expected())
    attempt.append(0, CONTENT[:300])
    attempt.sync()
    attempt.append(300, CONTENT[300:500])
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", failing(errno.ENOSPC))
        with pytest.raises(TooBusy):
            attempt.sync()
    assert attempt.committed_bytes == part.stat().st_size == 300
    attempt.append(300, CONTENT[300:])
    attempt.finish(part.with_name("whole"))
    assert part.with_name("whole").read_bytes() == CONTENT


def test_write_back_starts_long_before_the_fsync(part: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[tuple[int, int]] = []
    monkeypatch.setattr(transfer, "WRITE_BACK_BYTES", 100)
    monkeypatch.setattr(durable, "begin_writing", lambda _, offset, size_bytes: begun.append((offset, size_bytes)))
    attempt = PartFile(part, expected())
    for start in range(0, len(CONTENT), 60):
        attempt.append(start, CONTENT[start : start + 60])
    # Each write-back covers all pending bytes; the last bytes are left to the fsync that follows.
    assert begun == [(at, 120) for at in range(0, len(CONTENT) - 120, 120)]
    assert attempt.committed_bytes == 0
    attempt.close()


@pytest.mark.parametrize(
    ("number", "error"), [(errno.EIO, StorageFailed), (errno.ENOSPC, TooBusy), (errno.EDQUOT, TooBusy)]
)
def test_bytes_whose_write_back_failed_are_not_committed(
    part: Path, monkeypatch: pytest.MonkeyPatch, number: int, error: type[Exception]
) -> None:
    monkeypatch.setattr(transfer, "WRITE_BACK_BYTES", 100)
    attempt = PartFile(part, expected())
    attempt.append(0, CONTENT[:50])
    attempt.sync()
    with monkeypatch.context() as full:
        full.setattr(durable, "begin_writing", failing(number))
        with pytest.raises(error):
            attempt.append(50, CONTENT[50:250])
    if error is TooBusy:
        assert attempt.committed_bytes == part.stat().st_size == 50
        attempt.append(50, CONTENT[50:])
        attempt.finish(part.with_name("whole"))
        assert part.with_name("whole").read_bytes() == CONTENT
    else:
        with pytest.raises(StorageFailed):
            attempt.sync()
    attempt.close()


def test_unsupported_write_back_is_ignored_but_a_bad_descriptor_raises(tmp_path: Path) -> None:
    with (tmp_path / "file").open("wb") as file:
        file.write(CONTENT)
        file.flush()
        begin_writing(file.fileno(), 0, len(CONTENT))
    reading, writing = os.pipe()
    begin_writing(writing, 0, 1)
    os.close(reading)
    os.close(writing)
    if sys.platform.startswith("linux"):
        with pytest.raises(OSError, match="Bad file descriptor"):
            begin_writing(-1, 0, 1)


def test_an_existing_part_that_cannot_be_synced_is_discarded(part: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    part.write_bytes(CONTENT[:300])
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", failing(errno.ENOSPC))
        with pytest.raises(TooBusy):
            PartFile(part, expected())
    attempt = PartFile(part, expected())
    assert attempt.committed_bytes == 0
    attempt.close()


def test_a_running_digest_avoids_rereading_the_file(part: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = PartFile(part, expected())
    first.append(0, CONTENT[:400])
    first.sync()
    first.close()
    second = PartFile(part, expected(), first.digest)
    second.append(400, CONTENT[400:])
    monkeypatch.delattr(hashlib, "file_digest")
    second.finish(part.with_name("whole"))
    assert part.with_name("whole").read_bytes() == CONTENT


def test_a_running_digest_of_more_bytes_than_the_file_has_is_ignored(part: Path) -> None:
    first = PartFile(part, expected())
    first.append(0, CONTENT[:400])
    first.close()
    os.truncate(part, 300)  # a crash of the machine
    second = PartFile(part, expected(), first.digest)
    second.append(300, CONTENT[300:])
    second.finish(part.with_name("whole"))
    assert part.with_name("whole").read_bytes() == CONTENT


def test_chunks_are_aligned_so_that_no_value_is_split(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 300)
    file = tmp_path / "slice"
    file.write_bytes(CONTENT)
    assert [len(chunk) for chunk in chunks_of(file, 123)] == [177, 300, 300, 100]
