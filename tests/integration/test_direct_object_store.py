"""Sites exchange adapters and updates directly with the object store, and fall back to the coordinator."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest
from botocore.session import Session
from coordinators import NumpyClient, clients_of, config_of, observing, serving
from object_store import BUCKET, Shelf, object_store
from obstore.store import S3Store
from structlog.testing import capture_logs
from worker_site import SLICE, SLICE_DIGEST, TRAINER, InstantClock, scripted_site

from raflora.common.errors import UploadTakenOver
from raflora.common.lora.codec import digest_of
from raflora.coordinator.stores.object_store import bucket, cached, delivery
from raflora.worker.agent.messages import Blob, Outcome, Task
from raflora.worker.agent.run import work
from raflora.worker.agent.transport import presigned_urls
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.agent.transport.object_store import Transfers
from raflora.worker.agent.transport.presigned_urls import Piece, put_piece
from raflora.worker.agent.transport.retry import Retrier
from raflora.worker.agent.transport.uploads import Upload, send
from raflora.worker.config import CoordinatorAddress, DataConfig, ModelConfig, WorkerConfig

pytestmark = pytest.mark.search

FELL_BACK = "adapters and updates go through the coordinator, not through its object store"
PAST = "adapters and updates go through the object store"
PIECE = 300
type Fault = Callable[[str, str], str]


@pytest.fixture
def shelf(monkeypatch: pytest.MonkeyPatch) -> Iterator[Shelf]:
    for module in (bucket, cached, delivery):
        monkeypatch.setattr(module, "CHUNK_BYTES", PIECE)
    monkeypatch.setattr(cached, "MAX_ADDRESSES", 2)
    with object_store() as shelf:
        yield shelf


@pytest.fixture
async def ada(tmp_path: Path, shelf: Shelf) -> AsyncIterator[NumpyClient]:
    config = config_of(tmp_path / "fed", rounds__min_clients=1, store__blobs=f"s3://{BUCKET}/digits")
    async with serving(config) as address, clients_of(address, {"ada": 4}) as (ada,):
        yield ada


def retrier_in(folder: Path) -> Retrier:
    return Retrier(folder, InstantClock().clock)


async def fetched(ada: NumpyClient, folder: Path, source: Transfers) -> Task:
    """Fetch ada's task and download its slice with the worker's transfer code."""
    task = await ada.fetch_task()
    path = await SliceCache(folder / "slices", source, retrier_in(folder)).fetch(task.adapter)
    assert digest_of(path.read_bytes()) == task.adapter.digest
    assert task.adapter.size_bytes > 4 * PIECE
    return task


def reads_of(shelf: Shelf, digest: str) -> int:
    return sum(method == "GET" and f"/{digest}/" in path for method, path in shelf.requests)


async def test_a_slice_comes_from_the_store_with_short_lived_presigned_urls(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient
) -> None:
    with capture_logs() as log:
        task = await fetched(ada, tmp_path, Transfers(ada.rpc, shelf.endpoint))
    assert reads_of(shelf, task.adapter.digest) == -(-task.adapter.size_bytes // PIECE)
    assert [line for line in log if line["event"] == PAST]
    (address, *_), _ = await ada.rpc.locate(task.adapter, 0)
    assert "X-Amz-Expires=300" in address


async def test_expired_presigned_urls_are_requested_again(tmp_path: Path, shelf: Shelf, ada: NumpyClient) -> None:
    reads = iter(range(100))
    shelf.fault = lambda method, path: "refused" if method == "GET" and "/0000" in path and next(reads) == 1 else ""
    with capture_logs() as log:
        task = await fetched(ada, tmp_path, Transfers(ada.rpc, shelf.endpoint))
    assert reads_of(shelf, task.adapter.digest) == -(-task.adapter.size_bytes // PIECE) + 1
    assert FELL_BACK not in [line["event"] for line in log]


@pytest.mark.parametrize("fault", ["gone", "full", "refused"])
async def test_the_rest_of_a_slice_comes_through_the_coordinator_if_the_store_fails(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient, fault: str
) -> None:
    shelf.fault = lambda method, path: fault if method == "GET" and "/00001-" in path else ""
    source = Transfers(ada.rpc, shelf.endpoint)
    with capture_logs() as log:
        task = await fetched(ada, tmp_path, source)
        before = reads_of(shelf, task.adapter.digest)
        await fetched(ada, tmp_path / "again", source)
    assert reads_of(shelf, task.adapter.digest) == before, "a store that failed is left alone for a while"
    assert [line["event"] for line in log].count(FELL_BACK) == 1
    assert "X-Amz" not in str(log)


async def test_bytes_that_are_damaged_in_the_store_are_fetched_from_the_coordinator(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = presigned_urls._bytes_of
    monkeypatch.setattr(presigned_urls, "_bytes_of", lambda answer, left: (b"?" * len(c) for c in real(answer, left)))
    task = await fetched(ada, tmp_path, Transfers(ada.rpc, shelf.endpoint))
    assert reads_of(shelf, task.adapter.digest)


async def test_only_the_host_that_the_site_allows_is_contacted(tmp_path: Path, shelf: Shelf, ada: NumpyClient) -> None:
    with capture_logs() as log:
        task = await fetched(ada, tmp_path, Transfers(ada.rpc, "https://store.example.org"))
    assert not reads_of(shelf, task.adapter.digest)
    (told,) = [line for line in log if line["event"] == FELL_BACK]
    assert "coordinator.store is https://store.example.org" in told["why"]


async def handed_in(ada: NumpyClient, folder: Path, shelf: Shelf, fault: Fault = lambda *_: "") -> str:
    """Submit an update with the worker's transfer code and return its digest. `fault` is injected into the store."""
    task = await ada.fetch_task()
    transfers = Transfers(ada.rpc, shelf.endpoint)
    path = folder / "update"
    content = await ada.train(task)
    path.write_bytes(content)
    upload = Upload(path, Blob(digest_of(content), len(content)), task.lease_token)
    assert len(content) > 4 * PIECE
    shelf.fault = fault
    await send(upload, ada.rpc, retrier_in(folder), transfers)
    assert await ada.submit(task, content) is Outcome.ACCEPTED
    return upload.blob.digest


def puts_of(shelf: Shelf, digest: str) -> list[str]:
    return [path for method, path in shelf.requests if method == "PUT" and f"/{digest}/" in path]


async def test_an_update_goes_into_the_store_once_and_is_read_once(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient
) -> None:
    digest = await handed_in(ada, tmp_path, shelf)
    pieces = puts_of(shelf, digest)
    assert len(pieces) > 4
    assert len(set(pieces)) == len(pieces) == reads_of(shelf, digest)
    assert f"-{len(pieces):05d}" in pieces[0], "the coordinator must not store a second copy"


async def test_a_presigned_url_accepts_one_piece_of_the_announced_size_once(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient
) -> None:
    task = await ada.fetch_task()
    content = await ada.train(task)
    blob = Blob(digest_of(content), len(content))
    path = tmp_path / "other"
    path.write_bytes(b"?" * (PIECE + 1))
    await ada.rpc.begin_upload(task.lease_token, blob)
    committed, (address, *_), piece_bytes = await ada.rpc.collect(blob)
    assert (committed, piece_bytes) == (0, PIECE)
    assert "X-Amz-Expires=300" in address
    assert "X-Amz-SignedHeaders=content-length%3Bhost%3Bif-none-match" in address
    put_piece(address, Piece(path, 0, PIECE))
    path.write_bytes(b"!" * PIECE)
    put_piece(address, Piece(path, 0, PIECE))  # a retry after a lost response
    (name,) = shelf.objects(f"digits/{blob.digest}")
    assert bytes(S3Store(BUCKET).get(f"digits/{blob.digest}/{name}").bytes()) == b"?" * PIECE


@pytest.mark.parametrize("fault", ["gone", "full", "refused"])
async def test_a_direct_upload_continues_after_one_failure(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient, fault: str
) -> None:
    puts = iter(range(100))
    with capture_logs() as log:
        digest = await handed_in(
            ada, tmp_path, shelf, lambda method, _: fault if method == "PUT" and next(puts) == 1 else ""
        )
    assert len({path.split("/")[-2] for path in puts_of(shelf, digest)}) == 1
    assert FELL_BACK not in [line["event"] for line in log]


@pytest.mark.parametrize("fault", ["full", "refused"])
async def test_the_rest_of_an_update_goes_through_the_coordinator_if_the_store_fails(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient, fault: str
) -> None:
    copies: list[str] = []  # the site's copy comes first; the coordinator must store its own before it acknowledges

    def broken(method: str, path: str) -> str:
        if method == "PUT":
            copies.append(path.split("/")[-2])
        return fault if method == "PUT" and copies[-1] == copies[0] and "/00001-" in path else ""

    with capture_logs() as log:
        await handed_in(ada, tmp_path, shelf, broken)
    assert FELL_BACK in [line["event"] for line in log]
    assert len(set(copies)) == 2
    assert "X-Amz" not in str(log)


async def test_an_update_that_arrived_damaged_in_the_store_is_uploaded_again(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = presigned_urls._chunks_of
    damaged = iter([True])
    monkeypatch.setattr(
        presigned_urls,
        "_chunks_of",
        lambda piece: [b"?" * piece.size_bytes] if next(damaged, False) else real(piece),
    )
    digest = await handed_in(ada, tmp_path, shelf)
    assert len({path.split("/")[-2] for path in puts_of(shelf, digest)}) == 2


async def test_an_update_sent_partly_through_the_coordinator_is_complete_in_the_store(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient
) -> None:
    task = await ada.fetch_task()
    content = await ada.train(task)
    blob = Blob(digest_of(content), len(content))
    path = tmp_path / "update"
    path.write_bytes(content)
    await ada.rpc.begin_upload(task.lease_token, blob)
    await ada.rpc.collect(blob)
    await ada.upload(task, content, stop_at=2 * PIECE)
    await send(Upload(path, blob, task.lease_token), ada.rpc, retrier_in(tmp_path), Transfers(ada.rpc, shelf.endpoint))
    assert await ada.submit(task, content) is Outcome.ACCEPTED
    stored = bucket.Bucket(f"s3://{BUCKET}/digits").objects(blob.digest)[blob.digest]
    assert bucket.complete_copies(stored)


async def test_a_stale_call_does_not_disturb_a_newer_upload(tmp_path: Path, shelf: Shelf, ada: NumpyClient) -> None:
    task = await ada.fetch_task()
    asked = asyncio.Event()
    answers = threading.Event()
    content = await ada.train(task)
    loop = asyncio.get_running_loop()
    blob = Blob(digest_of(content), len(content))

    def slow(method: str, path: str) -> str:
        if method == "GET" and blob.digest in path:
            loop.call_soon_threadsafe(asked.set)
            answers.wait(60)
        return ""

    await ada.rpc.begin_upload(task.lease_token, blob)
    _, (address, *_), _ = await ada.rpc.collect(blob)
    (tmp_path / "update").write_bytes(content)
    await asyncio.to_thread(put_piece, address, Piece(tmp_path / "update", 0, PIECE))
    shelf.fault = slow
    late = asyncio.create_task(ada.rpc.collect(blob))
    await asked.wait()
    assert await ada.upload(task, content) == len(content)
    answers.set()
    with pytest.raises(UploadTakenOver):
        await late
    assert await ada.submit(task, content) is Outcome.ACCEPTED


async def test_without_keys_to_sign_with_updates_go_through_the_coordinator(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Session, "get_credentials", lambda _: None)
    with capture_logs() as log:
        await handed_in(ada, tmp_path, shelf)
    (told,) = [line for line in log if line["event"] == FELL_BACK]
    assert "no credentials were found" in told["why"]


async def test_a_site_that_uses_byte_planes_sends_its_updates_through_the_coordinator(
    tmp_path: Path, shelf: Shelf, ada: NumpyClient
) -> None:
    where = CoordinatorAddress(address=ada.address, encoding="byte-planes")
    ada.rpc = CoordinatorClient(where, Credentials("ada", ada.enrol_key, "0"))
    await ada.join()
    await handed_in(ada, tmp_path, shelf)
    assert not any(method == "GET" and "/0000" in path for method, path in shelf.requests)


async def test_a_download_falls_back_with_an_older_coordinator(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as site:
        client = CoordinatorClient(site.config().coordinator, Credentials("ada", "key", "0"))
        source = Transfers(client, "https://store.example.org")
        retrier = Retrier(tmp_path, site.time.clock)
        path = await SliceCache(tmp_path / "slices", source, retrier).fetch(Blob(SLICE_DIGEST, len(SLICE)))
        assert path.read_bytes() == SLICE
        await client.close()


async def test_a_real_worker_gets_slice_and_remainder_from_the_store(tmp_path: Path, shelf: Shelf) -> None:
    layers = {"adapter__target_modules": ["q_proj", "v_proj"], "adapter__modules_to_save": ["head"]}
    rounds = {
        "rounds__min_clients": 1,
        "rounds__num_rounds": 1,
        "adapter__download": "whole",
        "adapter__global_rank": 4,
    }
    config = config_of(tmp_path / "fed", store__blobs=f"s3://{BUCKET}/digits", **layers, **rounds)
    async with serving(config) as address, observing(address) as observer:
        site = WorkerConfig(
            name="ada",
            rank=2,
            state_dir=tmp_path / "state",
            home="off",
            coordinator=CoordinatorAddress(address=address, store=shelf.endpoint),
            model=ModelConfig(path=str(tmp_path)),
            data=DataConfig(train="none"),
        )
        site.state_dir.mkdir()
        await asyncio.gather(work(site, TRAINER, InstantClock().clock), observer.finished())
    for name in ("slices", "remainders"):
        assert {bool(reads_of(shelf, file.stem)) for file in (site.state_dir / name).iterdir()} == {True}
