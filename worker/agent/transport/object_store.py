"""Transfers of adapters and updates directly to and from the object store, if the site allows it.

After any object store failure, the transfer continues through the coordinator from the same offset. The receiver
verifies the digest.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from pathlib import Path
from urllib.parse import urlsplit

import structlog

from raflora.common.errors import ProtocolTooOld, RafloraError, TooBusy
from raflora.common.transport.prefetch import one_ahead
from raflora.worker.agent.messages import Blob
from raflora.worker.agent.transport.client import CoordinatorClient
from raflora.worker.agent.transport.presigned_urls import Piece, StoreFailed, put_piece, read_piece

BACKOFF_SECONDS = 30.0  # delay before the object store is tried again after a failure; doubles with each failure
MAX_BACKOFF_SECONDS = 600.0

log = structlog.get_logger()


class Transfers:
    """Routing between the object store and the coordinator. One instance per worker remembers store failures."""

    def __init__(self, client: CoordinatorClient, store: str) -> None:
        """Create the router. `store` is the only origin that may be contacted; empty disables the object store."""
        self._client = client
        self._store = store.lower().rstrip("/")
        self._retry_at = 0.0
        self._backoff_seconds = BACKOFF_SECONDS
        # Digest last read from the store; a second request from offset 0 means that it was corrupt.
        self._last_digest = ""
        self._last_logged = ""

    @property
    def address(self) -> str:
        """The address of the coordinator in use."""
        return self._client.address

    async def download(self, blob: Blob, offset: int) -> AsyncGenerator[bytes | memoryview]:
        """Stream a blob like `CoordinatorClient.download`. The caller must close the iterator."""
        is_suspect = blob.digest == self._last_digest and not offset
        if self._may_use_store and not is_suspect:
            try:
                async with aclosing(self._from_store(blob, offset)) as chunks:
                    async for chunk in chunks:
                        offset += len(chunk)
                        yield chunk
            except (StoreFailed, ProtocolTooOld, TooBusy) as error:
                self._fall_back(error)
        if offset < blob.size_bytes:
            async with aclosing(self._client.download(blob, offset)) as chunks:
                async for chunk in chunks:
                    yield chunk

    async def upload(self, path: Path, blob: Blob, committed_bytes: int) -> int:
        """Send as much of an announced upload as possible through the store, and return the durable byte count."""
        if not self._may_use_store or self._client.wants_planes:
            return committed_bytes
        try:
            return await self._into_store(path, blob)
        except (StoreFailed, ProtocolTooOld, TooBusy) as error:
            self._fall_back(error)
        return committed_bytes

    async def _into_store(self, path: Path, blob: Blob) -> int:
        before = -1
        while True:
            committed, addresses, piece_bytes = await self._client.collect(blob)
            if committed >= blob.size_bytes or not addresses or not piece_bytes:
                return committed
            if committed <= before:
                raise StoreFailed("the coordinator cannot find the uploaded pieces in the store")
            before = committed
            starts = range(committed - committed % piece_bytes, blob.size_bytes, piece_bytes)
            for offset, address in zip(starts, addresses, strict=False):
                self._check(address)
                piece = Piece(path, offset, min(piece_bytes, blob.size_bytes - offset))
                try:
                    await asyncio.to_thread(put_piece, address, piece)
                except StoreFailed:
                    if offset == starts[0]:
                        raise
                    break  # the presigned URLs may have expired; request new ones
                finally:
                    piece.is_over.set()

    @property
    def _may_use_store(self) -> bool:
        return bool(self._store) and time.monotonic() >= self._retry_at

    def _fall_back(self, error: RafloraError) -> None:
        if not isinstance(error, TooBusy):  # an overload is transient, so it needs no backoff
            self._retry_at = time.monotonic() + self._backoff_seconds
            self._backoff_seconds = min(2 * self._backoff_seconds, MAX_BACKOFF_SECONDS)
        sentence = "adapters and updates go through the coordinator, not through its object store"
        self._log_once(log.warning, sentence, why=str(error))

    def _note_success(self) -> None:
        self._backoff_seconds = BACKOFF_SECONDS
        what = "adapters come from" if self._client.wants_planes else "adapters and updates go through"
        self._log_once(log.info, f"{what} the object store", store=self._store)

    async def _from_store(self, blob: Blob, offset: int) -> AsyncGenerator[bytes | memoryview]:
        while offset < blob.size_bytes:
            addresses, piece_bytes = await self._client.locate(blob, offset)
            if not addresses or not piece_bytes:
                return  # the blob was created by another process, or the federation has no object store
            self._last_digest = blob.digest
            began_at = offset
            try:
                for address in addresses:
                    self._check(address)
                    left = min(blob.size_bytes - offset, piece_bytes - offset % piece_bytes)
                    async with aclosing(one_ahead(read_piece(address, offset % piece_bytes, left))) as chunks:
                        async for chunk in chunks:
                            offset += len(chunk)
                            yield chunk
            except StoreFailed:
                if offset == began_at:
                    raise
                # The presigned URLs may have expired; request new ones.
        self._note_success()

    def _check(self, address: str) -> None:
        parts = urlsplit(address)
        if (found := f"{parts.scheme}://{parts.netloc}".lower()) != self._store:
            raise StoreFailed(f"the presigned URLs point to {found[:200]!r}, but coordinator.store is {self._store}")

    def _log_once(self, emit: Callable[..., None], sentence: str, **more: str) -> None:
        if sentence != self._last_logged:
            emit(sentence, **more)
        self._last_logged = sentence
