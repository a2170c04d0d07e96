"""The spool of uploads in progress. Uploads are resumable, bounded in size, and verified before they are used.

    ROOT/<sha256 of the client id>/<digest>.<announced bytes>.part   in progress
    ROOT/<sha256 of the client id>/<digest>                          complete, with its digest verified

A client has at most one file of each kind. A newly announced or completed upload replaces the previous one, so clients
cannot fill the disk. This module knows nothing of rounds or leases, and never opens a complete file for writing.
"""

import os
import re
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from raflora.common.errors import CorruptStore, CorruptTransfer, InvalidRequest, UnknownBlob, UploadTakenOver, WrongSize
from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import sync
from raflora.common.system.failpoints import reach
from raflora.common.transport.transfer import ExpectedBlob, PartFile, check_digest
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.disk import Disk
from raflora.coordinator.stores.entry import digest_of_text
from raflora.coordinator.stores.upload_slot import UploadSlot, remove, remove_if_empty

_FILE_NAME = re.compile(r"(?P<digest>[0-9a-f]{64})(\.(?P<size_bytes>[0-9]{1,18})\.part)?")


class Upload:
    """A stream of bytes into a part file, returned by UploadSpool.open. Call `close` in a `finally` block.

    The other methods raise UploadTakenOver once the same client has started a newer stream.
    """

    def __init__(self, desk: UploadSlot, part: PartFile, expected: ExpectedBlob) -> None:
        self._slot = desk
        self._part = part
        self._expected = expected

    def append(self, offset: int, data: bytes | memoryview) -> None:
        """Write the next chunk. Raises WrongOffset or WrongSize without writing anything."""
        with self._slot.lock:
            self._check_is_current()
            self._part.append(offset, data)
            self._slot.note_arrival(len(data))

    def finish(self) -> int:
        """Close the stream, make the received bytes durable, and return their number.

        If all bytes have arrived, this completes the upload. Raises CorruptTransfer, and discards the bytes, if they do
        not match the announced digest.
        """
        with self._slot.lock:
            self._check_is_current()
            self._part.sync()
            if self._part.is_complete:
                self._slot.complete(self._part, self._expected.digest)
            committed_bytes = self._part.committed_bytes
            self._slot.end_stream()
            return committed_bytes

    def close(self) -> None:
        """Close the stream if it is still open. The received bytes are kept for the next stream."""
        with self._slot.lock:
            if self._slot.part is self._part:
                self._slot.end_stream()

    @property
    def has_ended(self) -> bool:
        """Whether the stream is closed. Reading this takes no lock."""
        return self._slot.part is not self._part

    @property
    def size_bytes(self) -> int:
        """The announced size of the whole upload."""
        return self._expected.size_bytes

    def too_long(self) -> WrongSize:
        """Return the error for bytes beyond the announced size."""
        return WrongSize(f"{self._expected.whose}: more bytes than the {self.size_bytes} that were announced")

    def _check_is_current(self) -> None:
        if self._slot.part is not self._part:
            raise UploadTakenOver(f"{self._expected.whose}: this stream was closed or replaced by a newer one")


class ChunkReceiver:
    """The chunks of one call. The first chunk opens the stream, and the upload's last chunk finishes it.

    A single-chunk upload is therefore a single job for one thread. Raises the errors of UploadSpool.open and Upload.
    """

    def __init__(self, open_stream: Callable[[], Upload]) -> None:
        self._open_stream = open_stream
        self._upload: Upload | None = None
        self.committed_bytes = 0  # set by `end`
        self.is_complete = False

    @property
    def has_to_be_closed(self) -> bool:
        """Whether a stream is still open. Reading this takes no lock."""
        return self._upload is not None and not self._upload.has_ended

    def take(self, offset: int, data: bytes | memoryview) -> None:
        """Write the next chunk. The last chunk completes the upload."""
        upload = self._stream()
        if self.is_complete:
            raise upload.too_long()
        upload.append(offset, data)
        if offset + len(data) == upload.size_bytes:
            self.end()
            self.is_complete = True

    def end(self) -> int:
        """Finish the stream and return the number of durable bytes."""
        reach("upload.ending")
        self.committed_bytes = self._stream().finish()
        return self.committed_bytes

    def close(self) -> None:
        """Close the stream if it is still open. The received bytes are kept for the next stream."""
        self._stream().close()

    def _stream(self) -> Upload:
        if self._upload is None:
            self._upload = self._open_stream()
        return self._upload


class UploadSpool:
    """The uploads of all clients. The methods are thread-safe and may block on the disk."""

    def __init__(self, root: Path, blobs: FileBlobs, max_open: int, disk: Disk | None = None) -> None:
        self._root = root
        self._disk = disk or Disk(root)
        self._blobs = blobs
        self._streams = threading.BoundedSemaphore(max_open)
        self._lock = threading.Lock()  # guards the dict below; never held during disk I/O
        self._slots: dict[str, UploadSlot] = {}
        root.mkdir(parents=True, exist_ok=True)
        for folder in root.iterdir():
            remove(path for path in folder.iterdir() if not _FILE_NAME.fullmatch(path.name))
            remove_if_empty(folder)

    def begin(self, client_id: str, digest: str, size_bytes: int) -> int:
        """Announce an upload and return how many of its bytes are durable, which is `size_bytes` if it is complete.

        Closes the client's stream and drops any other upload that it was sending. Raises TooBusy if the limit on
        concurrent streams is reached or the disk has no space.
        """
        expected = _expected(client_id, digest, size_bytes)
        slot = self._slot_of(client_id)
        with slot.lock:
            slot.end_stream()
            slot.announcements += 1
            complete = slot.folder / digest
            if complete.is_file():
                return _check_announced(expected, complete.stat().st_size)
            slot.reserve(expected)
            # Hold a stream until returning, so that the client learns that none is free before it sends any data.
            part = slot.start_stream(slot.announce(expected), expected)
            try:
                if part.is_complete:  # the previous stream broke after its last byte but before it finished
                    with suppress(CorruptTransfer):
                        slot.complete(part, digest)
                return part.committed_bytes
            finally:
                slot.end_stream()

    def open(self, client_id: str, digest: str, announcement: int | None = None) -> Upload:
        """Open the stream of an announced upload, closing any older stream of this client.

        Raises UnknownBlob if the upload was not announced or is already complete, TooBusy if no stream is free, and
        UploadTakenOver if the client has made another announcement since `announcement`.
        """
        slot = self._slot_of(client_id)
        with slot.lock:
            if announcement not in (None, slot.announcements):
                raise UploadTakenOver(f"client {client_id}: this call is stale because the upload was announced again")
            path = slot.part_of(check_digest(digest, f"client {client_id}"))
            if path is None:
                raise UnknownBlob(f"client {client_id}: no upload of {digest[:12]} is open; announce it first")
            expected = _expected(client_id, digest, _announced_bytes(path))
            slot.end_stream()
            return Upload(slot, slot.start_stream(path, expected), expected)

    def arrival(self, client_id: str, digest: str) -> ChunkReceiver:
        """Return the receiver for one call's chunks of an announced upload, without opening the stream yet.

        A later announcement gives the client a new offset to resume from, after which this call must not write.
        """
        return ChunkReceiver(partial(self.open, client_id, digest, self.announcements(client_id)))

    def announcements(self, client_id: str) -> int:
        """Return how many times this client has started or resumed an upload."""
        return self._slot_of(client_id).announcements

    def committed_bytes(self, client_id: str, digest: str) -> int:
        """Return how many bytes of the client's upload are durable, or 0 if it never started."""
        check_digest(digest, f"client {client_id}")
        slot = self._slot_of(client_id)
        with slot.lock:
            path = slot.part_of(digest) or slot.folder / digest
            return _durable_bytes(path) if path.is_file() else 0

    def completed_path(self, client_id: str, digest: str) -> Path:
        """Return the verified file, for reading only. Raises UnknownBlob unless this client uploaded all of it."""
        check_digest(digest, f"client {client_id}")
        complete = self._slot_of(client_id).folder / digest
        if not complete.is_file():
            raise UnknownBlob(f"client {client_id}: no upload with the digest {digest[:12]} is complete")
        return complete

    def checked_path(self, client_id: str, digest: str) -> Path:
        """Like `completed_path`, but also ensure that the file has not changed since it arrived.

        The file is hashed again, unless this process hashed it on arrival and it has not been written since. Silent
        disk corruption is caught later, because every aggregation verifies its blobs.
        Raises CorruptTransfer, and discards the upload, if the file has changed.
        """
        slot = self._slot_of(client_id)
        with slot.lock:
            path = self.completed_path(client_id, digest)
            if not slot.is_untouched(path) and digest_of_file(path) != digest:
                slot.forget(digest)
                raise CorruptTransfer(
                    f"client {client_id}: upload {digest[:12]} changed on the coordinator's disk; send it again"
                )
            return path

    def commit(self, client_id: str, digest: str) -> None:
        """Hard-link a completed upload into the blob store. Raises UnknownBlob if the upload is not complete."""
        with self._slot_of(client_id).lock:
            self._blobs.adopt(self.completed_path(client_id, digest), digest)

    def discard(self, client_id: str, digest: str) -> None:
        """Delete one of the client's uploads and close its stream."""
        slot = self._slot_of(client_id)
        with slot.lock:
            slot.forget(check_digest(digest, f"client {client_id}"))

    @property
    def open_streams(self) -> int:
        """The number of uploads that are receiving bytes now."""
        with self._lock:
            return sum(slot.part is not None for slot in self._slots.values())

    def sweep(
        self, client_ids: Iterable[str], gone: Iterable[str] = (), expects: Callable[[str], bool] = lambda _: False
    ) -> None:
        """Delete the uploads of all clients except `client_ids`. Open streams are spared unless the client is `gone`.

        A round may open after `client_ids` was computed, so clients for which `expects` is true keep their uploads.
        """
        known, ended = ({digest_of_text(client_id) for client_id in ids} for ids in (client_ids, gone))
        for folder in self._root.iterdir():
            if folder.name not in known - ended:
                slot = self._slot_named(folder.name)
                with slot.lock:
                    if folder.name in ended or (slot.part is None and not expects(slot.client_id)):
                        slot.forget_all()

    def _slot_of(self, client_id: str) -> UploadSlot:
        return self._slot_named(digest_of_text(client_id), client_id)

    def _slot_named(self, name: str, client_id: str = "") -> UploadSlot:
        with self._lock:
            if name not in self._slots:
                self._slots[name] = UploadSlot(self._root / name, self._streams, self._disk)
            self._slots[name].client_id = client_id or self._slots[name].client_id
            return self._slots[name]


def _expected(client_id: str, digest: str, size_bytes: int) -> ExpectedBlob:
    whose = f"client {client_id}"
    if size_bytes < 1:
        raise InvalidRequest(f"{whose}: an upload of {size_bytes} bytes was announced; at least one is needed")
    return ExpectedBlob(check_digest(digest, whose), size_bytes, whose)


def _check_announced(expected: ExpectedBlob, size_bytes: int) -> int:
    if size_bytes != expected.size_bytes:
        raise InvalidRequest(
            f"{expected.whose}: {size_bytes} bytes of {expected.digest[:12]}, but its size is {expected.size_bytes}"
        )
    return size_bytes


def _announced_bytes(part: Path) -> int:
    match = _FILE_NAME.fullmatch(part.name)
    if match is None or match["size_bytes"] is None:
        raise CorruptStore(f"upload {part}: the file name has no announced size; only raflora may write here")
    return int(match["size_bytes"])


def _durable_bytes(path: Path) -> int:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync(descriptor, path)
        return os.fstat(descriptor).st_size
    finally:
        os.close(descriptor)
