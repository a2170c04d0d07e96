"""Content-addressed storage: immutable blobs named by their SHA-256, durable before the digest is returned.

Blobs are opaque bytes here. The interface is small so that an object store can replace the local folder.
"""

import os
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol
from uuid import uuid4

from raflora.common.errors import CorruptStore, UnknownBlob
from raflora.common.lora.codec import digest_of
from raflora.common.system.digests import Hasher, digest_of_file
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
from raflora.coordinator.stores.object_store.delivery import Delivery

type Fingerprint = tuple[int, ...]  # see fingerprint_of
_SHARD_CHARS = 2  # leading characters of a digest that name its subfolder


class BlobStore(Protocol):
    """A thread-safe, content-addressed store."""

    def put(self, content: bytes) -> str:
        """Store the bytes durably and return their digest."""

    def put_pieces(self, pieces: Iterable[bytes | memoryview]) -> str:
        """Like `put`, for content that is split into pieces."""

    def open(self, digest: str) -> Path:
        """Return a local file with the blob, for reading only. Raises UnknownBlob if there is no such blob."""

    def verify(self, digest: str) -> Path:
        """Like `open`, but verify the digest first. Raises CorruptStore if it does not match."""

    def delete(self, digest: str) -> None:
        """Delete the blob if it exists."""


class FileBlobs:
    """Blobs stored as files `ROOT/ab/abcd...` on one file system.

    The methods that concern an object store do nothing in this class. `CachedBlobs` overrides them.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._shards: set[Path] = set()  # subfolders whose directory entries are durable
        root.mkdir(parents=True, exist_ok=True)
        sync_folder(root.parent)

    @property
    def last_error(self) -> str:
        """The object store's current problem and how to fix it, or an empty string."""
        return ""

    @property
    def is_behind(self) -> bool:
        """Whether deletions from the object store are pending and due."""
        return False

    def settle(self, required: Iterable[str]) -> None:
        """Synchronize the object store at startup with the blobs that the journal needs."""

    def send_ahead(self, path: Path, digest: str) -> None:
        """Upload a verified file to the object store ahead of a likely `adopt`."""

    def expect_delivery(self, digest: str, size_bytes: int) -> Delivery | None:  # noqa: ARG002
        """Prepare a site's direct upload to the object store. Return None if there is no object store."""
        return None

    def keep_delivery(self, delivery: Delivery) -> None:
        """Record a direct upload as stored. Call this only after all of it was read and verified."""

    def drop_delivery(self, delivery: Delivery) -> None:
        """Discard a direct upload, including pieces that may still arrive."""

    def addresses(self, digest: str, offset: int) -> tuple[list[str], int]:  # noqa: ARG002
        """Return presigned URLs for the blob's pieces, starting at an offset, and the size of a piece."""
        return [], 0

    def put(self, content: bytes) -> str:
        """See BlobStore. A damaged existing copy is rewritten."""
        digest = digest_of(content)
        path = self._path(digest)
        if path.is_file() and digest_of_file(path) == digest:
            sync_folder(path.parent)  # the process that wrote the file may have crashed before this step
        else:
            self._make_shard(path.parent)
            write_durably(path, content)
        reach("blob.stored")
        return digest

    def put_pieces(self, pieces: Iterable[bytes | memoryview]) -> str:
        """See BlobStore. Each piece is hashed and written while the next one is produced."""
        # The digest is not known yet. A thread stores one blob at a time, and startup removes leftover part files.
        part = self._root / f"{os.getpid()}-{threading.get_ident()}.part"
        try:
            digest = _write(part, pieces)
            path = self._path(digest)
            self._make_shard(path.parent)
            rename_durably(part, path)  # an existing file is identical or damaged, so it is safe to replace
        except Exception:
            with suppress(OSError):
                part.unlink(missing_ok=True)
            raise
        reach("blob.stored")
        return digest

    @contextmanager
    def temporary_file(self) -> Iterator[Path]:
        """Yield an unused path on the store's disk. Its file is deleted afterwards, or by `sweep` after a crash."""
        path = self._root / f"{uuid4().hex}.part"
        try:
            yield path
        finally:
            path.unlink(missing_ok=True)

    def is_here(self, digest: str) -> bool:
        """Return whether the blob is on the local disk, so that `open` does not have to fetch it."""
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
        """Remove blobs from the store immediately and return their files for `remove`, since freeing space is slow.

        This is not durable: the next sweep finds any blob that a crash brings back.
        """
        aside = []
        for path in filter(Path.is_file, map(self._path, digests)):
            with named_failures(path):
                reach("blob.unlinking")
                aside.append(path.replace(path.with_name(f"{path.name}.aside.part")))
            reach("blob.unlinked")
        return aside

    def remove(self, aside: Iterable[Path]) -> None:
        """Delete the files returned by `set_aside`."""
        for path in aside:
            path.unlink(missing_ok=True)
            reach("stray.unlinked")

    def adopt(self, path: Path, digest: str) -> None:
        """Add a durable, verified file on the same file system as a blob, using a hard link instead of a copy.

        The source stays in place and shares its content with the blob, so it must never be written again.
        """
        target = self._path(digest)
        self._make_shard(target.parent)
        with named_failures(target):
            reach("blob.linking")
            try:
                os.link(path, target)
            except FileExistsError:
                if digest_of_file(target) != digest:  # the existing copy is damaged and was uploaded again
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
        """Return the digests of all blobs. This runs on the event loop, so it avoids glob, which is much slower."""
        shards = [entry.path for entry in os.scandir(self._root) if len(entry.name) == _SHARD_CHARS]
        return {name for shard in shards for name in os.listdir(shard) if not name.endswith(".part")}

    def sweep(self) -> None:
        """Remove partial files left by a crash. Call this only at startup, while nothing is being written."""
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
        sync_folder(self._root)  # the process that created the folder may have crashed before this step
        self._shards.add(folder)


def fingerprint_of(path: Path | None) -> Fingerprint:
    """Return a stat fingerprint that identifies the file and changes with every write. Empty if there is no file."""
    try:
        found = os.stat(path) if path is not None else None
    except FileNotFoundError:
        found = None
    return (found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns) if found else ()


def _write(path: Path, pieces: Iterable[bytes | memoryview]) -> str:
    """Write a file durably and return its digest. An error in producing a piece is not a failure of this file."""
    hasher = Hasher()
    hashed = []
    begun = 0  # offset up to which write-back has started, so that the disk does not wait for the last piece
    with named_failures(path):
        reach("file.writing")
        file = path.open("wb", buffering=0)
    with file, ThreadPoolExecutor(1) as hashing:
        for piece in pieces:
            hashed.append(hashing.submit(hasher.update, piece))
            with named_failures(path):
                left = memoryview(piece)
                while left:
                    left = left[file.write(left) :]
                if (written := file.tell()) - begun >= WRITE_BACK_BYTES:
                    begin_writing(file.fileno(), begun, written - begun)
                    begun = written
        with named_failures(path):
            reach("file.written")
            sync(file.fileno(), path)
    for each in hashed:
        each.result()
    return hasher.hexdigest()
