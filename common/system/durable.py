"""Crash-safe file writes and renames, early write-back, and typed errors for disk failures.

A full disk or too many open files raises TooBusy, and the operation may be retried. Any other disk failure raises
StorageFailed, which is fatal.

Early write-back (`begin_sync`) lets the kernel start writing, so that the later fsync has little left to do. It
guarantees nothing: data is durable only after an fsync. On platforms without `sync_file_range` it has no effect.
"""

import ctypes
import errno
import os
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from glob import escape
from pathlib import Path
from typing import BinaryIO

from raflora.common.errors import StorageFailed, TooBusy
from raflora.common.system.failpoints import reach

DIGEST = re.compile(r"[0-9a-f]{64}")  # hex SHA-256, the name of a content-addressed file
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
_TOO_MANY_FILES = frozenset({errno.EMFILE, errno.ENFILE})
_BROKEN = frozenset({errno.EIO, errno.EROFS, errno.ENODEV, errno.ENXIO, errno.ESTALE})
_lost: set[Path] = set()  # paths for which an fsync has failed in this process

_WRITE = 2  # SYNC_FILE_RANGE_WRITE in Linux's <fcntl.h>: start writing dirty pages without waiting for them
# The errors of a kernel, sandbox or file system that does not support sync_file_range.
_UNKNOWN = frozenset({errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP, errno.ESPIPE, errno.EPERM})
_library = ctypes.CDLL(None, use_errno=True) if sys.platform.startswith("linux") else None
_sync_file_range = getattr(_library, "sync_file_range", None)
if _sync_file_range is not None:
    _sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


def write_durably(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Write a file atomically: after a crash it is either complete or absent. By default, it is its owner's alone."""
    with durable_file(path, mode) as file:
        file.write(content)


@contextmanager
def durable_file(path: Path, mode: int = 0o600) -> Iterator[BinaryIO]:
    """Like `write_durably`, for content that is written in pieces."""
    path.parent.mkdir(parents=True, exist_ok=True)
    # Two threads or processes may write the same content-addressed file at once.
    part = path.with_name(f"{path.name}.{os.getpid()}-{threading.get_ident()}.part")
    try:
        with named_failures(path), open(part, "wb", opener=partial(os.open, mode=mode)) as file:
            reach("file.writing")
            yield file
            file.flush()
            reach("file.written")
            sync(file.fileno(), path)
        rename_durably(part, path)
    except TooBusy:
        with suppress(OSError):
            part.unlink(missing_ok=True)
        raise


def sweep_parts(folder: Path, of: str = "*") -> None:
    """Remove the partial files that crashed `write_durably` calls left in a folder, for all files or just `of`.

    Call this only while no process writes to the folder.
    """
    for part in folder.glob("*.part" if of == "*" else f"{escape(of)}.*-*.part"):
        part.unlink(missing_ok=True)
        reach("part.swept")


def rename_durably(source: Path, target: Path) -> None:
    """Rename an already synced file and make the rename durable. Raises StorageFailed or TooBusy."""
    with named_failures(target):
        reach("file.renaming")
        os.replace(source, target)
    reach("file.renamed")
    sync_folder(target.parent)


class _FolderSyncs:
    """Serializes and batches the fsyncs of the folders that share one lock.

    One fsync serves all callers that asked before it started. Fsyncs run one at a time because the kernel reports a
    failure only once, so a concurrent second fsync would appear to succeed.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._begun = 0
        self._done: dict[Path, int] = {}  # by folder, the sequence number of the last successful fsync

    def sync(self, descriptor: int, folder: Path) -> None:
        """Sync an open folder, unless an fsync that started after this call has already succeeded."""
        asked_after = self._begun  # this fsync may have started before the caller's change
        with self._lock:
            if self._done.get(folder, 0) > asked_after:
                return
            self._begun += 1
            sync(descriptor, folder)
            self._done = {folder: self._begun}  # callers waiting for another folder sync it themselves


_FOLDERS = tuple(_FolderSyncs() for _ in range(64))


def sync_folder(folder: Path) -> None:
    """Make renames and deletions inside a folder durable. Raises StorageFailed or TooBusy."""
    with named_failures(folder):
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with named_failures(folder):
            reach("folder.syncing")
        _FOLDERS[hash(folder) % len(_FOLDERS)].sync(descriptor, folder)
    finally:
        os.close(descriptor)
    reach("folder.synced")


def sync(descriptor: int, path: Path) -> None:
    """Make an open file's content or an open folder's entries durable. Raises StorageFailed or TooBusy.

    After a StorageFailed, no thread of this process syncs the path again, because a success would be meaningless.
    """
    with _recording_failures(path):
        reach("bytes.syncing")
        os.fsync(descriptor)
    reach("bytes.synced")


def begin_sync(descriptor: int, path: Path, offset: int, size_bytes: int) -> None:
    """Start write-back of a byte range so that the following `sync` waits less. Raises the same errors as `sync`."""
    with _recording_failures(path):
        reach("bytes.leaving")
        begin_writing(descriptor, offset, size_bytes)


def begin_writing(descriptor: int, offset: int, size_bytes: int) -> None:
    """Start writing a byte range of an open file to disk. Raises OSError if the disk rejects the write."""
    if _sync_file_range is None or not size_bytes:  # a length of 0 would mean "to the end of the file"
        return
    if _sync_file_range(descriptor, offset, size_bytes, _WRITE) != 0:
        number = ctypes.get_errno()
        if number not in _UNKNOWN:
            raise OSError(number, os.strerror(number))


@contextmanager
def _recording_failures(path: Path) -> Iterator[None]:
    if path in _lost:
        raise StorageFailed(f"{path}: the disk failed to persist an earlier write")
    try:
        yield
    except OSError as error:
        named = _named(error, path)
        if isinstance(named, StorageFailed):
            _lost.add(path)
        raise named from error


@contextmanager
def named_failures(path: Path) -> Iterator[None]:
    """Translate a full, broken or missing disk, or too many open files, into TooBusy or StorageFailed.

    Other errors propagate unchanged.
    """
    try:
        yield
    except OSError as error:
        if error.errno in _FULL | _TOO_MANY_FILES | _BROKEN:
            raise _named(error, path) from error
        raise


def is_disk_full(error: BaseException) -> bool:
    """Return whether the error means that the disk is full or the user's disk quota is exceeded."""
    return isinstance(error, OSError) and error.errno in _FULL


def shortage_of(error: BaseException) -> str:
    """Describe the temporary resource shortage behind an error, or return "" if it has another cause."""
    if is_disk_full(error):
        return "the disk is full"
    return "too many files are open" if isinstance(error, OSError) and error.errno in _TOO_MANY_FILES else ""


def _named(error: OSError, path: Path) -> TooBusy | StorageFailed:
    if shortage := shortage_of(error):
        name = path.name[:12] if DIGEST.match(path.name) else path.name
        return TooBusy(f"{name}: {shortage}; try again later")
    return StorageFailed(f"{path}: the disk failed to persist a write: {error.strerror or error}")
