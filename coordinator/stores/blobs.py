"""Blobs: immutable bytes under the name of their SHA-256, durable before the name is given out.

Nothing here knows what the bytes mean. Four verbs, so that an object store can take the place of the folder.
"""

import hashlib
import os
import threading
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import Protocol, TypeAlias

from raflora.common.errors import CorruptStore, TooBusy, UnknownBlob
from raflora.common.lora.codec import digest_of
from raflora.common.system.durable import (
    begin_writing,
    named_failures,
    rename_durably,
    sync,
    sync_folder,
    write_durably,
)
from raflora.common.system.failpoints import reach
from raflora.common.transport.transfer import WRITE_BACK_BYTES, check_digest
from raflora.coordinator.stores.delivery import Delivery

Trace: TypeAlias = tuple[int, ...]  # see trace_of
_SHARD_CHARS = 2  # of a digest name the folder that it is in


class BlobStore(Protocol):
    """Bytes by content. Safe to call from several threads."""

    def put(self, content: bytes) -> str:
        """Stores the bytes and returns their digest; durable when it returns."""

    def put_pieces(self, pieces: Sequence[bytes | memoryview]) -> str:
        """Like put, of bytes that lie in pieces."""

    def open(self, digest: str) -> Path:
        """A local file with the bytes, to be read only. Raises UnknownBlob."""

    def verify(self, digest: str) -> Path:
        """Like open, after reading every byte. Raises CorruptStore if they are not those that were stored."""

    def delete(self, digest: str) -> None:
        """Forgets the bytes; does nothing if they are not here."""


class FileBlobs:
    """Blobs as files `ROOT/ab/abcd...`, all in one file system.

    `CachedBlobs` keeps them in an object store besides; what is said of that here has no meaning for files alone.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._shards: set[Path] = set()  # whose names are durable
        root.mkdir(parents=True, exist_ok=True)
        sync_folder(root.parent)

    @property
    def trouble(self) -> str:
        """Why the object store does not do what it should, and what to do about it."""
        return ""

    @property
    def is_behind(self) -> bool:
        """Whether the object store has something to delete, and it is time to ask it."""
        return False

    def settle(self, required: Iterable[str]) -> None:
        """Brings the object store in line at a start, with what the journal needs."""

    def send_ahead(self, path: Path, digest: str) -> None:
        """Lets the object store have a checked file that may soon be adopted."""

    def expect_delivery(self, digest: str, size_bytes: int) -> Delivery | None:  # noqa: ARG002
        """Where a site may put an upload into the object store."""
        return None

    def keep_delivery(self, delivery: Delivery) -> None:
        """Counts as stored what a site has put there, once all of it has been read and is what was announced."""

    def drop_delivery(self, delivery: Delivery) -> None:
        """Forgets what a site has put there, and what may still come."""

    def addresses(self, digest: str, offset: int) -> tuple[list[str], int]:  # noqa: ARG002
        """Where the object store gives these bytes to anybody for a while, from an offset, and the size of a piece."""
        return [], 0

    def put(self, content: bytes) -> str:
        """See BlobStore. Bytes that are here but damaged are written anew."""
        digest = digest_of(content)
        path = self._path(digest)
        if path.is_file() and digest_of_file(path) == digest:
            sync_folder(path.parent)  # whoever wrote it may have died before this step
        else:
            self._make_shard(path.parent)
            write_durably(path, content)
        reach("blob.stored")
        return digest

    def put_pieces(self, pieces: Sequence[bytes | memoryview]) -> str:
        """Like put, of bytes that lie in pieces: hashed while they are written, and never copied into one."""
        # Its name is not known yet: a thread stores one blob at a time, and a start sweeps what a dead one left.
        part = self._root / f"{os.getpid()}-{threading.get_ident()}.part"
        try:
            with ThreadPoolExecutor(1) as hashing:
                hashed = hashing.submit(_digest_of_pieces, pieces)
                with named_failures(part), part.open("wb", buffering=0) as file:
                    reach("file.writing")
                    _write(file, pieces)
                    reach("file.written")
                    sync(file.fileno(), part)
                digest = hashed.result()
            path = self._path(digest)
            self._make_shard(path.parent)
            rename_durably(part, path)  # over bytes that are here already: they are the same, or damaged
        except (TooBusy, MemoryError):
            with suppress(OSError):
                part.unlink(missing_ok=True)
            raise
        reach("blob.stored")
        return digest

    def is_here(self, digest: str) -> bool:
        """Whether `open` waits for nobody."""
        return self._path(digest).is_file()

    def open(self, digest: str) -> Path:
        """See BlobStore."""
        path = self._path(digest)
        if not path.is_file():
            raise UnknownBlob(f"blob {digest[:12]}: never stored here, or deleted")
        return path

    def delete(self, digest: str) -> None:
        """See BlobStore."""
        path = self._path(digest)
        if path.is_file():
            with named_failures(path):
                reach("blob.unlinking")
                path.unlink(missing_ok=True)
            reach("blob.unlinked")
            sync_folder(path.parent)

    def set_aside(self, digests: Iterable[str]) -> list[Path]:
        """Forgets these bytes at once; the files that are left are for `remove`, since freeing much room takes long.

        Not durable: what a crash brings back is found by the next sweep.
        """
        aside = []
        for path in filter(Path.is_file, map(self._path, digests)):
            with named_failures(path):
                reach("blob.unlinking")
                aside.append(path.replace(path.with_name(f"{path.name}.aside.part")))
            reach("blob.unlinked")
        return aside

    def remove(self, aside: Iterable[Path]) -> None:
        """Frees the room of what was set aside."""
        for path in aside:
            path.unlink(missing_ok=True)
            reach("stray.unlinked")

    def adopt(self, path: Path, digest: str) -> None:
        """Takes in a durable, checked file of the same file system, without a copy; the source keeps its name.

        Both names mean the same bytes from now on, so nobody may write to the source.
        """
        target = self._path(digest)
        self._make_shard(target.parent)
        with named_failures(target):
            reach("blob.linking")
            try:
                os.link(path, target)
            except FileExistsError:
                if digest_of_file(target) != digest:  # sent again because what was here is damaged
                    part = target.with_name(f"{digest}.{os.getpid()}-{threading.get_ident()}.part")
                    part.unlink(missing_ok=True)
                    os.link(path, part)
                    os.replace(part, target)
        reach("blob.linked")
        sync_folder(target.parent)

    def verify(self, digest: str) -> Path:
        """See BlobStore."""
        path = self.open(digest)
        found = digest_of_file(path)
        if found != digest:
            raise CorruptStore(f"blob {path}: its bytes changed on disk (their digest is {found[:12]})")
        return path

    def digests(self) -> set[str]:
        """The names of all blobs. Quick, for the event loop asks: a glob would take several times as long."""
        shards = [entry.path for entry in os.scandir(self._root) if len(entry.name) == _SHARD_CHARS]
        return {name for shard in shards for name in os.listdir(shard) if not name.endswith(".part")}

    def sweep(self) -> None:
        """Removes what a crash left half written. Only at start: nobody may be writing."""
        for part in (*self._root.glob("*.part"), *self._root.glob("??/*.part")):
            part.unlink(missing_ok=True)
            reach("stray.unlinked")

    def _path(self, digest: str) -> Path:
        check_digest(digest, "blob store")
        return self._root / digest[:_SHARD_CHARS] / digest

    def _make_shard(self, folder: Path) -> None:
        if folder in self._shards:
            return
        if not folder.is_dir():
            with named_failures(folder):
                reach("shard.making")
                folder.mkdir(exist_ok=True)
            reach("shard.made")
        sync_folder(self._root)  # whoever made it may have died before this step
        self._shards.add(folder)


def trace_of(path: Path | None) -> Trace:
    """What the kernel changes with every write to a file, and what no other file has; empty if there is none."""
    try:
        found = os.stat(path) if path is not None else None
    except FileNotFoundError:
        found = None
    return (found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns) if found else ()


def _write(file: FileIO, pieces: Iterable[bytes | memoryview]) -> None:
    begun = 0  # up to where the disk has begun: it is not to wait for the last piece
    for piece in pieces:
        left = memoryview(piece)
        while left:
            left = left[file.write(left) :]
        if (written := file.tell()) - begun >= WRITE_BACK_BYTES:
            begin_writing(file.fileno(), begun, written - begun)
            begun = written


def _digest_of_pieces(pieces: Iterable[bytes | memoryview]) -> str:
    found = hashlib.sha256()
    for piece in pieces:
        found.update(piece)
    return found.hexdigest()


def digest_of_file(path: Path) -> str:
    """SHA-256 of all its bytes, in hexadecimal digits."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
