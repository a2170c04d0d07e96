"""Bytes that arrive in chunks and survive an interruption: a part file with an offset and a digest.

Both directions use it: the coordinator for uploads, the worker for downloads. Nothing here knows gRPC.
The order is the promise: write, fsync, check the digest, rename, fsync the folder; only then is it complete.
"""

import hashlib
import os
from collections.abc import Callable, Generator, Iterator, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from io import FileIO
from pathlib import Path
from typing import TypeVar

from raflora.common.errors import (
    CorruptTransfer,
    InvalidRequest,
    TooBusy,
    UnknownBlob,
    WrongOffset,
    WrongSize,
)
from raflora.common.system.durable import DIGEST, begin_sync, named_failures, rename_durably, sync
from raflora.common.system.failpoints import reach

CHUNK_BYTES = 1 << 20  # well under gRPC's 4 MiB default, so no side must raise it
SYNC_BYTES = 16 << 20  # at most this much is sent again after a crash
WRITE_BACK_BYTES = 1 << 20  # the disk begins with so much at once, long before the fsync waits for it
Piece = TypeVar("Piece", bound=Sized)


def check_digest(digest: str, whose: str) -> str:
    """The digest itself; InvalidRequest unless it is 64 hexadecimal digits (so it is safe as a file name)."""
    if not DIGEST.fullmatch(digest):
        raise InvalidRequest(f"{whose}: digest {digest[:80]!r} is not a SHA-256 of 64 hexadecimal digits")
    return digest


def chunks_of(path: Path, offset: int = 0) -> Generator[bytes]:
    """The file's bytes from an offset, in chunks that end at multiples of CHUNK_BYTES, so that no number is cut in two.

    Raises WrongOffset beyond its end, UnknownBlob if it is gone.
    """
    return pieces_of(path, offset, FileIO.read, CHUNK_BYTES)


def pieces_of(path: Path, offset: int, read: Callable[[FileIO, int], Piece], piece_bytes: int) -> Generator[Piece]:
    """The same as what `read` makes of so many of its bytes, in pieces that end at multiples of `piece_bytes`."""
    try:
        file = path.open("rb", buffering=0)
    except FileNotFoundError:
        raise UnknownBlob(f"blob {path.name[:12]} was deleted meanwhile; ask for the newest one") from None
    with file:
        size = os.fstat(file.fileno()).st_size
        if not 0 <= offset <= size:
            raise WrongOffset(f"offset {offset}: the blob has {size} bytes", committed_bytes=size)
        file.seek(offset)
        yield from pieces_from(partial(read, file), offset, piece_bytes)


def pieces_from(
    read: Callable[[int], Piece], offset: int, piece_bytes: int, most_bytes: int | None = None
) -> Generator[Piece]:
    """The same of an open file that stands at this offset, and at most so many bytes."""
    ends_at = None if most_bytes is None else offset + most_bytes
    while ends_at is None or offset < ends_at:
        wanted = piece_bytes - offset % piece_bytes
        piece = read(wanted if ends_at is None else min(wanted, ends_at - offset))
        if not len(piece):
            return
        offset += len(piece)
        yield piece
        del piece  # whoever took it may be done with it before the next one is read


@dataclass(frozen=True)
class Expected:
    """What was announced before the first byte."""

    digest: str
    size_bytes: int
    whose: str  # for messages: "client ada", "slice for ada"


class RunningDigest:
    """SHA-256 of what was written so far, so that nothing need be read again in the end."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self.size_bytes = 0

    def update(self, data: bytes | memoryview) -> None:
        """Takes the next bytes in."""
        self._sha256.update(data)
        self.size_bytes += len(data)

    def hexdigest(self) -> str:
        """Of all of them."""
        return self._sha256.hexdigest()


class PartFile:
    """One transfer that is not complete yet, on disk.

    `committed_bytes` is what survives a crash of this process or machine.
    Call `close` in a finally; a part file that is not finished stays for the next attempt. `digest`, of the attempt
    before in this process, spares it from being read again; it counts only if it is of as many bytes as are found.
    Bytes that can be had again need not be durable: nothing waits for the disk then, and what a crash of the machine
    leaves of them must be checked by their digest before it is used.
    """

    def __init__(
        self, path: Path, expected: Expected, digest: RunningDigest | None = None, *, is_durable: bool = True
    ) -> None:
        self._path = path
        self._expected = expected
        self._is_durable = is_durable
        self._digest = digest or RunningDigest()
        path.parent.mkdir(parents=True, exist_ok=True)
        # Unbuffered: bytes that a full disk refused must not be written again by a later flush.
        self._file = path.open("r+b" if path.exists() else "w+b", buffering=0)
        reach("part.opened")
        self._written, self._synced = self._file.seek(0, os.SEEK_END), 0
        self._begun = 0  # the disk was told to begin with what is before it
        if self._digest.size_bytes != self._written:
            self._digest = RunningDigest()
        if self._written > expected.size_bytes:
            self._restart()
        elif self._written:
            self._sync_what_was_found()

    @property
    def committed_bytes(self) -> int:
        """The offset at which the sender goes on."""
        return self._synced

    @property
    def digest(self) -> RunningDigest:
        """Of what this process has written; for the next attempt."""
        return self._digest

    def append(self, offset: int, data: bytes | memoryview) -> None:
        """Writes the next chunk. Raises WrongOffset, WrongSize or TooBusy, and keeps nothing of it then."""
        if offset != self._written:
            self.sync()  # so that the offset in the answer is the one that is taken next
            raise WrongOffset(
                f"{self._expected.whose}: chunk at byte {offset}, expected {self._written}",
                committed_bytes=self._synced,
            )
        if offset + len(data) > self._expected.size_bytes:
            raise WrongSize(
                f"{self._expected.whose}: more bytes than the {self._expected.size_bytes} that were announced"
            )
        with self._undone(self._written):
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
        """Makes everything written so far durable. A failed fsync is never retried: the error goes up."""
        if self._synced == self._written:
            return
        if self._is_durable:
            # The kernel may count pages as clean that it could not write: what the fsync was for is thrown away.
            with self._undone(self._synced):
                sync(self._file.fileno(), self._path)
        self._synced = self._begun = self._written

    @property
    def is_complete(self) -> bool:
        """Every announced byte is durable; the digest is not yet checked."""
        return self._synced == self._expected.size_bytes

    def finish(self, target: Path) -> None:
        """Checks the digest and gives the file its name.

        Raises CorruptTransfer, and forgets the bytes, if they are not the announced ones.
        """
        self.sync()
        found = self._digest_found()
        if found != self._expected.digest or not self.is_complete:
            size = self._written
            self._restart()
            raise CorruptTransfer(
                f"{self._expected.whose}: {size} bytes with the digest {found[:12]}, "
                f"expected {self._expected.size_bytes} with {self._expected.digest[:12]}; send them again"
            )
        with named_failures(target):  # a disk over a network may tell only at the close that it is full
            self._file.close()
            reach("part.checked")
            if self._is_durable:
                rename_durably(self._path, target)
            else:
                os.replace(self._path, target)

    def close(self) -> None:
        """Ends this attempt; what was synced stays."""
        self._file.close()

    def _digest_found(self) -> str:
        if self._digest.size_bytes == self._written:
            return self._digest.hexdigest()
        self._file.seek(0)  # an earlier process has written some of it
        return hashlib.file_digest(self._file, "sha256").hexdigest()

    def _begin_writing(self) -> None:
        if self._is_durable:
            with self._undone(self._synced):  # as for an fsync
                begin_sync(self._file.fileno(), self._path, self._begun, self._written - self._begun)
        self._begun = self._written

    def _sync_what_was_found(self) -> None:
        # The attempt before may have ended between a write and its fsync.
        try:
            self.sync()
        except BaseException:
            self._file.close()
            raise

    @contextmanager
    def _undone(self, size_bytes: int) -> Iterator[None]:
        """If the disk is full the file has this size again, and everything in it was durable or may still be."""
        try:
            with named_failures(self._path):
                yield
        except TooBusy:
            self._cut(size_bytes)
            raise

    def _cut(self, size_bytes: int) -> None:
        reach("part.truncating")
        self._file.truncate(size_bytes)
        reach("part.truncated")
        self._file.seek(size_bytes)
        self._written, self._synced = size_bytes, min(self._synced, size_bytes)
        self._begun = self._synced
        if not size_bytes or self._digest.size_bytes > size_bytes:
            # Of bytes that are no longer there; unless it begins anew with the file, all of it is read in the end.
            self._digest = RunningDigest()

    def _restart(self) -> None:
        self._cut(0)
