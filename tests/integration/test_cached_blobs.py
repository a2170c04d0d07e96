"""Storing and deleting blobs in an object store, without a coordinator."""

import pickle
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from object_store import BUCKET, Shelf, object_store
from obstore.store import S3Store

from raflora.common.errors import TooBusy, UnknownBlob
from raflora.common.lora.codec import digest_of
from raflora.coordinator.stores.object_store import bucket, cached, delivery
from raflora.coordinator.stores.object_store.bucket import Bucket
from raflora.coordinator.stores.object_store.cached import CachedBlobs
from raflora.coordinator.stores.object_store.owner import Owner
from raflora.worker.agent.transport.presigned_urls import Piece, put_piece

URL = f"s3://{BUCKET}/digits"


@pytest.fixture
def shelf(monkeypatch: pytest.MonkeyPatch) -> Iterator[Shelf]:
    monkeypatch.setattr(bucket, "_RETRIES", 0)  # disable obstore's built-in retries, which sleep
    for module in (bucket, delivery):
        monkeypatch.setattr(module, "CHUNK_BYTES", 1000)  # several for each blob
    with object_store() as shelf:
        yield shelf


def test_a_refused_delete_blocks_no_upload_and_is_retried_later(
    tmp_path: Path, shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket, "REST_SECONDS", 60.0)
    blobs = CachedBlobs(tmp_path / "blobs", Bucket(URL), Owner("digits", "here"), "")
    shelf.fault = lambda method, _path: "kept" if method == "POST" else ""
    for pause in (0.0, 60.0):
        monkeypatch.setattr(cached, "DELETE_PAUSE_SECONDS", pause)
        blobs.remove(blobs.set_aside([blobs.put(b"needed no more")]))
        assert "refuses the coordinator (AccessDenied)" in blobs.last_error
        assert blobs.put(b"the next one %d" % pause), "the store can be reached"
        assert blobs.is_behind is (pause == 0.0)


def test_a_response_during_the_backoff_ends_the_backoff(shelf: Shelf, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket, "REST_SECONDS", 60.0)
    store = Bucket(URL)
    is_asked = threading.Event()
    answers = threading.Event()
    store.create("slow", b"an answer")

    def fault(_: str, path: str) -> str:
        if path.endswith("slow"):
            is_asked.set()
            answers.wait(60)
            return ""
        return "gone"

    shelf.fault = fault
    with ThreadPoolExecutor(1) as thread:
        slow = thread.submit(store.read, "slow")
        is_asked.wait(60)
        with pytest.raises(TooBusy, match="cannot be reached"):
            store.read("another")
        answers.set()
        assert slow.result() == b"an answer"
    assert store.read("slow") == b"an answer"


def test_a_blob_that_is_swept_while_it_is_read_is_gone_and_not_damaged(tmp_path: Path, shelf: Shelf) -> None:
    blobs = CachedBlobs(tmp_path / "blobs", Bucket(URL), Owner("digits", "here"), "")
    digest = blobs.put(b"an adapter" * 1000)
    blobs.open(digest).unlink()

    def sweep(method: str, path: str) -> str:
        if method == "GET" and path.endswith("/00003-00010"):
            S3Store(BUCKET).delete(path.removeprefix(f"/{BUCKET}/"))
        return ""

    shelf.fault = sweep
    with pytest.raises(UnknownBlob, match="while it was read"):
        cached.fetch(Bucket(URL), digest, tmp_path / digest)
    assert not list(tmp_path.glob("*.part"))


def test_a_helper_process_reads_the_same_blobs(tmp_path: Path, shelf: Shelf) -> None:
    blobs = CachedBlobs(tmp_path / "blobs", Bucket(URL), Owner("digits", "here"), "")
    digest = blobs.put(b"an adapter" * 1000)
    blobs.open(digest).unlink()
    elsewhere: CachedBlobs = pickle.loads(pickle.dumps(blobs))  # noqa: S301 - as the pool does it
    assert elsewhere.verify(digest).read_bytes() == b"an adapter" * 1000


def test_a_former_leader_deletes_no_blob_of_its_successor(tmp_path: Path, shelf: Shelf) -> None:
    old, new = (CachedBlobs(tmp_path / name, Bucket(URL), Owner("digits", "database"), "") for name in "ab")
    digest = old.put(b"an update that both were sent")
    new.settle([])
    assert new.put(b"an update that both were sent") == digest
    old.remove(old.set_aside(old.digests()))
    new.open(digest).unlink()
    assert new.verify(digest)


def test_a_blob_that_a_site_uploaded_and_a_sweep_deleted_is_stored_again(tmp_path: Path, shelf: Shelf) -> None:
    blobs = CachedBlobs(tmp_path / "blobs", Bucket(URL), Owner("digits", "here"), "")
    content = b"an update"
    delivery = blobs.expect_delivery(digest_of(content), len(content))
    update = tmp_path / "update"
    update.write_bytes(content)
    put_piece(delivery.addresses(0)[0], Piece(update, 0, len(content)))
    assert delivery.read(0) == content
    assert delivery.is_whole
    blobs.keep_delivery(delivery)
    blobs.remove(blobs.set_aside(blobs.digests()))
    blobs.adopt(update, delivery.digest)
    assert bucket.complete_copies(Bucket(URL).objects()[delivery.digest])


def test_a_dropped_delivery_is_deleted_once_its_urls_have_expired(tmp_path: Path, shelf: Shelf) -> None:
    blobs = CachedBlobs(tmp_path / "blobs", Bucket(URL), Owner("digits", "here"), "")
    delivery = blobs.expect_delivery("0" * 64, 1500)
    delivery.addresses(0)
    blobs.drop_delivery(delivery)
    blobs.remove([])
    Bucket(URL).create(delivery.names[0], b"late")
    assert not blobs.is_behind
    delivery.ends_at = 0.0
    assert blobs.is_behind
    blobs.remove([])
    assert not Bucket(URL).objects()
    assert not blobs.is_behind


def test_a_piece_is_read_only_up_to_its_announced_size(tmp_path: Path, shelf: Shelf) -> None:
    delivery = CachedBlobs(tmp_path / "blobs", Bucket(URL), Owner("digits", "here"), "").expect_delivery("0" * 64, 4000)
    Bucket(URL).create(delivery.names[1], b"?" * 5000)  # as in a store that ignores the signed length
    assert delivery.read(0) == b""
    assert len(delivery.read(1000)) == 1000
