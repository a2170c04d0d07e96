"""The on-disk cache of rank slices. Each is downloaded once, resumed after an interruption and verified by digest.

The slice that is evaluated after a round is also the starting point of the next round, so two slices are kept.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from uuid import uuid4

import structlog

from raflora.common.errors import CorruptTransfer, Unavailable
from raflora.common.system.digests import Checksum, Hasher, checksum_of_file, digest_of_file
from raflora.common.system.durable import named_failures
from raflora.common.system.failpoints import reach
from raflora.common.transport.prefetch import OneBehind
from raflora.common.transport.transfer import ExpectedBlob, PartFile, check_digest
from raflora.worker.agent.messages import Blob
from raflora.worker.agent.transport.client import CoordinatorClient
from raflora.worker.agent.transport.object_store import Transfers
from raflora.worker.agent.transport.retry import Retrier

# Subfolders of the state folder.
SLICES = "slices"
REMAINDERS = "remainders"
KEPT_SLICES = 2
MAX_CORRUPT_DOWNLOADS = 3
_WHOLE = ".safetensors"
_PART = ".part"

log = structlog.get_logger()


def file_of(folder: Path, digest: str) -> Path:
    """Return the path of a completely downloaded blob."""
    return folder / f"{digest}{_WHOLE}"


def cached_blob(path: Path) -> Blob:
    """Return the blob that a cache holds at this path."""
    return Blob(path.stem, path.stat().st_size)


class SliceCache:
    """A cache folder of slices or remainders. `what` names its contents in messages."""

    def __init__(
        self, folder: Path, client: CoordinatorClient | Transfers, retrier: Retrier, what: str = "rank slice"
    ) -> None:
        self._what = what
        self._folder = folder
        self._client = client
        self._retrier = retrier
        self._latest: dict[Hashable, Path] = {}  # the result of the last call of `add_once`

    async def fetch(self, blob: Blob, on_chunk: Callable[[], None] = lambda: None) -> Path:
        """Download a blob unless it is cached, and return its path. Raises CorruptTransfer if it stays corrupt."""
        check_digest(blob.digest, self._what)
        target = file_of(self._folder, blob.digest)
        if await asyncio.to_thread(_is_intact, target, blob):
            return target
        await asyncio.to_thread(self._make_room, blob)
        for attempt in range(1, MAX_CORRUPT_DOWNLOADS + 1):
            try:
                await self._complete(blob, target, on_chunk)
                return target
            except CorruptTransfer as error:
                log.warning("a download arrived damaged", error=str(error), attempt=attempt)
        raise CorruptTransfer(f"{self._what} {blob.digest[:12]}: damaged {MAX_CORRUPT_DOWNLOADS} times in a row")

    def find(self, blob: Blob) -> Path | None:
        """Return a blob's path if it is cached and intact. Blocking."""
        path = file_of(self._folder, blob.digest)
        return path if _is_intact(path, blob) else None

    def add(self, pieces: Iterable[bytes | memoryview], hasher: Hasher | Checksum | None = None) -> Path:
        """Cache a file that the site has computed, and return its path. Blocking."""
        self._folder.mkdir(parents=True, exist_ok=True)
        hasher = hasher or Hasher()
        part = self._folder / f"{uuid4().hex}{_PART}"
        with named_failures(part):
            with part.open("wb") as file:
                for piece in pieces:
                    file.write(piece)
                    hasher.update(piece)
            blob = Blob(hasher.hexdigest(), part.stat().st_size)
            target = file_of(self._folder, blob.digest)
            part = part.replace(target.with_suffix(_PART))
            if not target.exists():
                self._make_room(blob)
            return part.replace(target)

    def add_once(self, source: Hashable, pieces: Iterable[bytes | memoryview]) -> Path:
        """Like `add`, but name the file by its checksum, and reuse an intact one from the same source. Blocking."""
        with contextlib.suppress(FileNotFoundError):
            if (path := self._latest.get(source)) and checksum_of_file(path) == path.stem:
                os.utime(path)
                return path
        path = self.add(pieces, Checksum())
        self._latest = {source: path}
        return path

    async def _complete(self, blob: Blob, target: Path, on_chunk: Callable[[], None]) -> None:
        expected = ExpectedBlob(blob.digest, blob.size_bytes, whose=f"{self._what} {blob.digest[:12]}")
        part = await _opened(target.with_suffix(_PART), expected)
        thread = ThreadPoolExecutor(1, thread_name_prefix="slice")
        disk = OneBehind(thread)  # runs all file operations; hashes and writes a chunk while the next one arrives
        try:
            if not part.is_complete:
                await self._retrier.run(lambda: self._continue(part, disk, blob, on_chunk))
            await disk.start(partial(part.finish, target))
            await disk.settle()
            reach("download.completed")
        finally:
            # A second cancellation does not wait for this, but the file is never closed while the thread writes it.
            await asyncio.shield(_clean_up(part, disk, thread))

    async def _continue(self, part: PartFile, disk: OneBehind, blob: Blob, on_chunk: Callable[[], None]) -> None:
        """Resume the download with one call. Raises Unavailable if the stream ends early."""
        offset = part.committed_bytes
        try:
            async with contextlib.aclosing(self._client.download(blob, offset)) as chunks:
                async for chunk in chunks:
                    if not chunk:
                        raise CorruptTransfer(f"{self._what} {blob.digest[:12]}: a chunk without bytes")
                    await disk.start(partial(part.append, offset, chunk))
                    offset += len(chunk)
                    on_chunk()
            await disk.settle()
        finally:
            await disk.abandon()
            await disk.start(part.sync)
            await disk.settle()
        if not part.is_complete:
            raise Unavailable(
                f"coordinator {self._client.address}: a download ended after {offset} of {blob.size_bytes} bytes"
            )

    def _make_room(self, blob: Blob) -> None:
        """Delete other partial files and old slices, so that KEPT_SLICES remain once this blob is complete."""
        self._folder.mkdir(parents=True, exist_ok=True)
        whole = sorted(self._folder.glob(f"*{_WHOLE}"), key=lambda path: path.stat().st_mtime, reverse=True)
        parts = [path for path in self._folder.glob(f"*{_PART}") if path.stem != blob.digest]
        for path in [*whole[KEPT_SLICES - 1 :], *parts]:
            reach("download.dropping")
            path.unlink(missing_ok=True)
            reach("download.dropped")


async def _opened(path: Path, expected: ExpectedBlob) -> PartFile:
    """Open the partial file in a thread. The file is closed again if the task is canceled meanwhile."""
    opening = asyncio.ensure_future(asyncio.to_thread(PartFile, path, expected, is_durable=False))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close)
        raise


async def _clean_up(part: PartFile, disk: OneBehind, thread: ThreadPoolExecutor) -> None:
    await disk.abandon()
    thread.shutdown(wait=False)
    await asyncio.to_thread(_end, part)


def _end(part: PartFile) -> None:
    try:
        part.sync()
    finally:
        part.close()


def _close(opening: asyncio.Future[PartFile]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()


def _is_intact(path: Path, blob: Blob) -> bool:
    """Return whether the file exists and matches its digest. If so, mark it as recently used."""
    try:
        if digest_of_file(path) != blob.digest:
            return False
        os.utime(path)
    except FileNotFoundError:
        return False
    return True
