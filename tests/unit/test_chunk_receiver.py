"""Receiving the chunks of one upload call: when its stream opens, and when the call is stale."""

from pathlib import Path

import pytest

from raflora.common.errors import UnknownBlob, UploadTakenOver, WrongSize
from raflora.common.lora.codec import digest_of
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.uploads import UploadSpool

CONTENT = bytes(range(256)) * 40
DIGEST = digest_of(CONTENT)
SIZE = len(CONTENT)


@pytest.fixture
def spool(tmp_path: Path) -> UploadSpool:
    return UploadSpool(tmp_path / "uploads", FileBlobs(tmp_path / "blobs"), 4)


def test_the_first_chunk_opens_the_stream_and_the_last_completes_the_upload(spool: UploadSpool) -> None:
    spool.begin("ada", DIGEST, SIZE)
    older = spool.open("ada", DIGEST)
    arrival = spool.arrival("ada", DIGEST)
    older.append(0, CONTENT[:1000])  # the new call has not taken over the upload yet
    older.close()
    assert not arrival.has_to_be_closed
    arrival.take(1000, memoryview(CONTENT)[1000:2000])
    assert arrival.has_to_be_closed
    arrival.take(2000, CONTENT[2000:])
    assert (arrival.is_complete, arrival.has_to_be_closed, arrival.committed_bytes) == (True, False, SIZE)
    assert spool.completed_path("ada", DIGEST).read_bytes() == CONTENT
    with pytest.raises(WrongSize, match=f"more bytes than the {SIZE}"):
        arrival.take(SIZE, b"more")


def test_a_call_from_before_an_announcement_writes_nothing_after_it(spool: UploadSpool) -> None:
    spool.begin("ada", DIGEST, SIZE)
    late = spool.arrival("ada", DIGEST)
    assert spool.begin("ada", DIGEST, SIZE) == 0
    with pytest.raises(UploadTakenOver, match="this call is stale"):
        late.take(0, CONTENT[:1000])
    spool.arrival("ada", DIGEST).take(0, CONTENT)


def test_a_call_without_a_chunk_still_reports_the_committed_bytes(spool: UploadSpool) -> None:
    with pytest.raises(UnknownBlob):
        spool.arrival("ada", DIGEST).end()
    spool.begin("ada", DIGEST, SIZE)
    early = spool.arrival("ada", DIGEST)
    early.take(0, CONTENT[:1000])
    early.end()
    assert spool.arrival("ada", DIGEST).end() == 1000
