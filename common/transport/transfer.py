"""Resumable chunked transfers, backed by a part file with an offset and a digest.

The coordinator uses this module for uploads and the worker for downloads. It does not depend on gRPC. A transfer is
complete only after these steps, in this order: write, fsync, verify the digest, rename, fsync the folder.
"""

import hashlib
import os
from collections.abc import Callable, Generator, Iterator, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from io import FileIO
from pathlib import Path

from raflora.common.errors import CorruptTransfer, InvalidRequest, TooBusy, UnknownBlob, WrongOffset, WrongSize
from raflora.common.system.digests import Hasher
from raflora.common.system.durable import DIGEST, begin_sync, named_failures, rename_durably, sync
from raflora.common.system.failpoints import reach

CHUNK_BYTES = 1 << 20  # well under gRPC's 4 MiB default, so no side must raise it
SYNC_BYTES = 16 << 20  # the fsync interval; at most this much is resent after a crash
WRITE_BACK_BYTES = 1 << 20  # write-back starts in steps of this size, long before the fsync waits for it


def check_digest(digest: str, whose: str) -> str:
    """Return `digest` if it is 64 hex digits, and thus safe as a file name. Raises InvalidRequest otherwise."""
    if not DIGEST.fullmatch(digest):
        raise InvalidRequest(f"{whose}: digest {digest[:80]!r} is not a SHA-256 of 64 hexadecimal digits")
    return digest


def chunks_of(path: Path, offset: int = 0) -> Generator[bytes]:
    """Yield a file's bytes from `offset`. Chunks end at multiples of CHUNK_BYTES, so that no value is split.

    Raises WrongOffset if the offset is past the end, or UnknownBlob if the file does not exist.
    """
    return pieces_of(path, offset, FileIO.read, CHUNK_BYTES)


def pieces_of[Piece: Sized](
    path: Path, offset: int, read: Callable[[FileIO, int], Piece], piece_bytes: int
) -> Generator[Piece]:
    """Yield pieces like `chunks_of`, but read them with `read` and end them at multiples of `piece_bytes`."""
    try:
        file = path.open("rb", buffering=0)
    except FileNotFoundError:
        raise UnknownBlob(f"blob {path.name[:12]} has been deleted; request the newest one") from None
    with file:
        size = os.fstat(file.fileno()).st_size
        if not 0 <= offset <= size:
            raise WrongOffset(f"offset {offset}: the blob has {size} bytes", committed_bytes=size)
        file.seek(offset)
        yield from pieces_from(partial(read, file), offset, piece_bytes)


def pieces_from[Piece: Sized](
    read: Callable[[int], Piece], offset: int, piece_bytes: int, most_bytes: int | None = None
) -> Generator[Piece]:
    """Yield aligned pieces from an open file that is positioned at `offset`, up to `most_bytes` in total."""
    ends_at = None if most_bytes is None else offset + most_bytes
    while ends_at is None or offset < ends_at:
        wanted = piece_bytes - offset % piece_bytes
        piece = read(wanted if ends_at is None else min(wanted, ends_at - offset))
        if not len(piece):
            return
        offset += len(piece)
        yield piece
        del piece  # let the piece be freed before the next one is read


@dataclass(frozen=True)
class ExpectedBlob:
    """The digest and size that the sender announced before the transfer."""

    digest: str
    size_bytes: int
    whose: str  # for messages: "client ada", "slice for ada"


class PartFile:
    """An incomplete transfer on disk.

    `committed_bytes` is the number of bytes that survive a crash of the process or the machine. Call `close` in a
    `finally` block; an unfinished part file is kept for the next attempt. Passing the `digest` of this process's
    previous attempt avoids rereading the file. It is used only if it covers exactly the bytes found on disk.

    Data that can be fetched again need not be durable. With `is_durable=False` nothing waits for the disk, and data
    left after a machine crash must be verified against its digest before use.
    """

    def __init__(
        self, path: Path, expected: ExpectedBlob, digest: Hasher | None = None, *, is_durable: bool = True
    ) -> None:
        self._path = path
        self._expected = expected
        self._is_durable = is_durable
        self._digest = digest or Hasher()
        path.parent.mkdir(parents=True, exist_ok=True)
        # Unbuffered, so that a later flush cannot write bytes that a full disk has rejected.
        self._file = open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0)  # noqa: SIM115
        reach("part.opened")
        self._written = self._file.seek(0, os.SEEK_END)
        self._synced = 0
        self._begun = 0  # the offset up to which write-back has been started
        if self._digest.size_bytes != self._written:
            self._digest = Hasher()
        if self._written > expected.size_bytes:
            self._truncate(0)
        elif self._written:
            self._sync_existing()

    @property
    def committed_bytes(self) -> int:
        """The offset at which the sender resumes."""
        return self._synced

    @property
    def digest(self) -> Hasher:
        """The running digest of what this process has written, to pass to the next attempt."""
        return self._digest

    def append(self, offset: int, data: bytes | memoryview) -> None:
        """Write the next chunk. Raises WrongOffset, WrongSize or TooBusy, in which case none of it is kept."""
        if offset != self._written:
            self.sync()  # so that the error reports the offset that will be accepted next
            raise WrongOffset(
                f"{self._expected.whose}: chunk at byte {offset}, expected {self._written}",
                committed_bytes=self._synced,
            )
        if offset + len(data) > self._expected.size_bytes:
            raise WrongSize(
                f"{self._expected.whose}: more bytes than the {self._expected.size_bytes} that were announced"
            )
        with self._truncating_on_failure(self._written):
            reach("part.writing")
            left = memoryview(data)
            while left:
                left = left[self._file.write(left) :]
        reach("part.written")
        if self._digest.size_bytes == self._written:
            self._digest.update(data)
        self._written += len(data)
        if self._written - self._synced >= SYNC_BYTES:
            self.sync()
        elif self._written - self._begun >= WRITE_BACK_BYTES and self._written < self._expected.size_bytes:
            self._begin_writing()

    def sync(self) -> None:
        """Make everything written so far durable. A failed fsync is never retried; its error propagates."""
        if self._synced == self._written:
            return
        if self._is_durable:
            # The kernel may mark pages as clean that it failed to write, so unsynced bytes are discarded on failure.
            with self._truncating_on_failure(self._synced):
                sync(self._file.fileno(), self._path)
        self._synced = self._begun = self._written

    @property
    def is_complete(self) -> bool:
        """Whether all announced bytes are durable. The digest has not been verified yet."""
        return self._synced == self._expected.size_bytes

    def finish(self, target: Path) -> None:
        """Verify the digest and rename the file to `target`.

        Raises CorruptTransfer and discards the bytes if they differ from the announced ones.
        """
        self.sync()
        found = self._digest_found()
        if found != self._expected.digest or not self.is_complete:
            size = self._written
            self._truncate(0)
            raise CorruptTransfer(
                f"{self._expected.whose}: {size} bytes with the digest {found[:12]}, "
                f"expected {self._expected.size_bytes} with {self._expected.digest[:12]}; send them again"
            )
        with named_failures(target):  # a network file system may report a full disk only on close
            self._file.close()
            reach("part.checked")
            if self._is_durable:
                rename_durably(self._path, target)
            else:
                os.replace(self._path, target)

    def close(self) -> None:
        """Close the file, keeping the synced bytes for the next attempt."""
        self._file.close()

    def _digest_found(self) -> str:
        if self._digest.size_bytes == self._written:
            return self._digest.hexdigest()
        self._file.seek(0)  # an earlier process wrote part of the file
        return hashlib.file_digest(self._file, "sha256").hexdigest()

    def _begin_writing(self) -> None:
        if self._is_durable:
            with self._truncating_on_failure(self._synced):  # handle a failure like a failed fsync
                begin_sync(self._file.fileno(), self._path, self._begun, self._written - self._begun)
        self._begun = self._written

    def _sync_existing(self) -> None:
        # The previous attempt may have stopped between a write and its fsync.
        try:
            self.sync()
        except BaseException:
            self._file.close()
            raise

    @contextmanager
    def _truncating_on_failure(self, size_bytes: int) -> Iterator[None]:
        """Truncate the file to `size_bytes` if the disk is full. What remains is durable or can still be synced."""
        try:
            with named_failures(self._path):
                yield
        except TooBusy:
            self._truncate(size_bytes)
            raise

    def _truncate(self, size_bytes: int) -> None:
        reach("part.truncating")
        self._file.truncate(size_bytes)
        reach("part.truncated")
        self._file.seek(size_bytes)
        self._written = size_bytes
        self._synced = min(self._synced, size_bytes)
        self._begun = self._synced
        if not size_bytes or self._digest.size_bytes > size_bytes:
            # The digest covers discarded bytes. Unless the file is now empty, it is reread in full at the end.
            self._digest = Hasher()
