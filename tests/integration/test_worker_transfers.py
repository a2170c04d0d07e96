"""The worker's multi-chunk uploads and downloads over real gRPC, with interruptions and corruption."""

import asyncio
import hashlib
import io
import os
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import grpc.aio
import pytest
from coordinators import clients_of, config_of, serving
from scripted_coordinator import Script, ScriptedCoordinator

from raflora.common.errors import CorruptTransfer, Unavailable, UnknownBlob
from raflora.common.system import failpoints
from raflora.common.transport.transfer import CHUNK_BYTES, PartFile
from raflora.worker.agent.final_adapter import STALL_SECONDS, fetch_unless_stalled
from raflora.worker.agent.messages import Blob
from raflora.worker.agent.transport import client as client_module
from raflora.worker.agent.transport import downloads, uploads
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.downloads import KEPT_SLICES, SliceCache
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.config import CoordinatorAddress

CONTENT = hashlib.shake_256(b"update").digest(3 * CHUNK_BYTES + CHUNK_BYTES // 2)
BLOB = Blob(hashlib.sha256(CONTENT).hexdigest(), len(CONTENT))


@dataclass
class Line:
    """A worker's client and the scripted coordinator that it is connected to."""

    coordinator: ScriptedCoordinator
    client: CoordinatorClient
    retrier: Retrier
    folder: Path

    @property
    def slices(self) -> SliceCache:
        return SliceCache(self.folder / "slices", self.client, self.retrier)

    async def send(self) -> None:
        path = self.folder / "update.safetensors"
        path.write_bytes(CONTENT)
        await uploads.send(uploads.Upload(path, BLOB, lease_token=1), self.client, self.retrier)


@pytest.fixture
async def line(tmp_path: Path) -> AsyncIterator[Line]:
    coordinator = ScriptedCoordinator(Script(blobs={BLOB.digest: CONTENT}, chunk_bytes=CHUNK_BYTES))
    await coordinator.start()
    where = CoordinatorAddress(address=f"127.0.0.1:{coordinator.port}")
    client = CoordinatorClient(where, Credentials("ada", "key", "0"))

    async def at_once(seconds: float) -> None: ...

    yield Line(coordinator, client, Retrier(tmp_path, Clock(sleep=at_once)), tmp_path)
    await client.close()
    await coordinator.stop()


async def test_an_interrupted_upload_resends_at_most_one_chunk(line: Line) -> None:
    cut = 2 * CHUNK_BYTES + 1000
    line.coordinator.script.cut_uploads_after = [cut]

    await line.send()

    assert bytes(line.coordinator.uploads[BLOB.digest]) == CONTENT
    assert line.coordinator.offsets == [0, cut]
    assert line.coordinator.received_bytes - len(CONTENT) <= CHUNK_BYTES


async def test_an_upload_that_is_refused_before_its_first_byte_reports_the_coordinator_s_error(tmp_path: Path) -> None:
    """The refusal arrives while chunks are being written, which gRPC sometimes reports as its own error."""
    async with serving(config_of(tmp_path)) as address, clients_of(address, {"ada": 2}) as (ada,):
        for _ in range(30):
            with pytest.raises(UnknownBlob, match=f"'ada': no upload of {BLOB.digest[:12]} is open; announce it first"):
                await ada.rpc.upload(BLOB, 0, io.BytesIO(CONTENT))


async def test_an_upload_that_is_durable_already_sends_nothing(line: Line) -> None:
    line.coordinator.uploads[BLOB.digest] = bytearray(CONTENT)

    await line.send()

    assert line.coordinator.received_bytes == 0


async def test_a_large_upload_is_made_of_calls_of_bounded_length(line: Line, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "MAX_CALL_BYTES", 2 * CHUNK_BYTES)
    seen: list[str] = []
    failpoints.arm(seen.append)
    try:
        await line.send()
    finally:
        failpoints.arm(None)

    assert line.coordinator.offsets == [0, 2 * CHUNK_BYTES]
    # A successful call returns the next call's offset; only an interrupted upload is announced again.
    assert (seen.count("upload.begun"), seen.count("upload.sent")) == (1, 2)


async def test_a_damaged_upload_is_sent_again_from_the_start(line: Line) -> None:
    line.coordinator.script.damaged_uploads = 1

    await line.send()

    assert bytes(line.coordinator.uploads[BLOB.digest]) == CONTENT
    assert line.coordinator.offsets == [0, 0]


async def test_an_upload_that_stays_damaged_is_given_up(line: Line) -> None:
    line.coordinator.script.damaged_uploads = uploads.MAX_DAMAGED_UPLOADS

    with pytest.raises(CorruptTransfer):
        await line.send()
    assert line.coordinator.offsets == [0] * uploads.MAX_DAMAGED_UPLOADS


async def test_an_upload_that_a_new_coordinator_knows_nothing_of_is_announced_again(line: Line) -> None:
    line.coordinator.script.forgets_announcements = 1

    await line.send()

    assert bytes(line.coordinator.uploads[BLOB.digest]) == CONTENT


async def test_an_upload_that_the_coordinator_keeps_forgetting_is_given_up(line: Line) -> None:
    always = 1_000_000  # gRPC may lose the refusal of a call that is being written to, and that call does not count
    line.coordinator.script.forgets_announcements = always

    with pytest.raises(CorruptTransfer):
        await line.send()
    assert line.coordinator.script.forgets_announcements <= always - uploads.MAX_STALLS


async def test_a_new_process_resumes_an_interrupted_download(line: Line) -> None:
    line.coordinator.script.cut_downloads_after = [CHUNK_BYTES]
    chunks = line.client.download(BLOB, 0)
    first = [chunk async for chunk in _until_cut(chunks)]
    part = line.folder / "slices" / f"{BLOB.digest}.part"
    part.parent.mkdir()
    part.write_bytes(b"".join(first))

    path = await line.slices.fetch(BLOB)

    assert path.read_bytes() == CONTENT
    assert line.coordinator.served_bytes == len(CONTENT)


async def test_a_download_does_not_wait_for_the_disk(line: Line, monkeypatch: pytest.MonkeyPatch) -> None:
    waited: list[int] = []
    monkeypatch.setattr(os, "fsync", waited.append)

    await line.slices.fetch(BLOB)

    assert waited == []


async def test_a_slice_that_rotted_on_disk_is_fetched_again(line: Line) -> None:
    path = await line.slices.fetch(BLOB)
    path.write_bytes(CONTENT[:-1] + b"?")

    assert (await line.slices.fetch(BLOB)).read_bytes() == CONTENT
    assert line.coordinator.served_bytes == 2 * len(CONTENT)


async def test_no_more_slices_are_kept_than_the_next_round_can_use(line: Line) -> None:
    for content in (b"one", b"two", b"three", b"four"):
        digest = hashlib.sha256(content).hexdigest()
        line.coordinator.script.blobs[digest] = content
        await line.slices.fetch(Blob(digest, len(content)))

    assert len(list((line.folder / "slices").iterdir())) == KEPT_SLICES


async def test_a_missing_slice_raises_the_coordinator_s_error(line: Line) -> None:
    with pytest.raises(UnknownBlob, match="is gone"):
        await line.slices.fetch(Blob("0" * 64, 10))


async def test_cancelling_a_download_does_not_close_the_file_while_a_thread_writes_to_it(
    line: Line, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_held = threading.Event()
    may_go_on = threading.Event()
    is_closed = threading.Event()

    class SlowPart(PartFile):
        def append(self, offset: int, data: bytes | memoryview) -> None:
            is_held.set()
            assert may_go_on.wait(timeout=30)
            super().append(offset, data)

        def close(self) -> None:
            super().close()
            is_closed.set()

    monkeypatch.setattr(downloads, "PartFile", SlowPart)
    fetching = asyncio.create_task(line.slices.fetch(BLOB))
    assert await asyncio.to_thread(is_held.wait, 30)
    for _ in range(100):  # cancel again at every await during its cleanup
        fetching.cancel()
        await asyncio.sleep(0)
    assert fetching.cancelled()
    assert not is_closed.is_set()

    may_go_on.set()
    assert await asyncio.to_thread(is_closed.wait, 30)
    part = line.folder / "slices" / f"{BLOB.digest}.part"
    # The blocked chunk, and the next one if it had already arrived.
    assert part.read_bytes() in (CONTENT[:CHUNK_BYTES], CONTENT[: 2 * CHUNK_BYTES])


async def test_the_final_download_ends_only_if_it_stalls_and_then_resumes(
    line: Line, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    now = loop.time
    pauses: list[float] = []
    monkeypatch.setattr(loop, "time", lambda: now() + sum(pauses))

    async def pause(_: float) -> None:
        pauses.append(0.6 * STALL_SECONDS)
        if not line.coordinator.script.cut_downloads_after:
            await asyncio.Event().wait()  # so that no call is under way when the time runs out

    clock = Clock(now=lambda: 0.0, sleep=pause, chance=lambda: 0.0)  # a reminder would split a pause in two
    cache = SliceCache(line.folder / "slices", line.client, Retrier(line.folder, clock))
    line.coordinator.script.cut_downloads_after = [1000, 1000, 1000, 0]
    with pytest.raises(Unavailable, match="no progress for 300 s"):
        await fetch_unless_stalled(cache, BLOB, max_seconds=86_400)
    assert line.coordinator.served_bytes == 3000

    assert (await fetch_unless_stalled(cache, BLOB, max_seconds=86_400)).read_bytes() == CONTENT
    assert line.coordinator.served_bytes == len(CONTENT)


async def test_a_message_that_cannot_be_parsed_is_a_damaged_download(tmp_path: Path) -> None:
    async def garbled(request: bytes, context: object) -> AsyncIterator[bytes]:
        yield b"\x0a\xff\xff"  # field 1, and a length that never ends

    server = grpc.aio.server()
    methods = {"DownloadAdapter": grpc.unary_stream_rpc_method_handler(garbled)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("raflora.v1.FederationService", methods)])
    where = CoordinatorAddress(address=f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    await server.start()
    client = CoordinatorClient(where, Credentials("ada", "key", "0"))

    with pytest.raises(CorruptTransfer, match=r"rank slice .*: a message that cannot be parsed"):
        await anext(client.download(BLOB, 0))
    with pytest.raises(CorruptTransfer, match="damaged 3 times in a row"):
        await SliceCache(tmp_path / "slices", client, Retrier(tmp_path, Clock())).fetch(BLOB)

    await client.close()
    await server.stop(None)


async def _until_cut(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    try:
        async for chunk in chunks:
            yield chunk
    except Unavailable:
        return
