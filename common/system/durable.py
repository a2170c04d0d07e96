"""What survives a crash: files and names that are durable, and disks that fail by name.

A full disk or too many open files is TooBusy, and what was asked for may be tried again; any other failure of the disk
is StorageFailed, and the end.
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

from raflora.common.errors import StorageFailed, TooBusy
from raflora.common.system.failpoints import reach

DIGEST = re.compile(r"[0-9a-f]{64}")  # SHA-256; what is stored by content has it for a name
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
_CROWDED = frozenset({errno.EMFILE, errno.ENFILE})
_BROKEN = frozenset({errno.EIO, errno.EROFS, errno.ENODEV, errno.ENXIO, errno.ESTALE})
_lost: set[Path] = set()  # what an fsync of this process failed for
_WRITE = 2  # SYNC_FILE_RANGE_WRITE of Linux's <fcntl.h>: begins with the pages that wait, and waits for none of them
# What a kernel, a sandbox or a file system says that does not have it.
_UNKNOWN = frozenset({errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP, errno.ESPIPE, errno.EPERM})
_library = ctypes.CDLL(None, use_errno=True) if sys.platform.startswith("linux") else None
_sync_file_range = getattr(_library, "sync_file_range", None)
if _sync_file_range is not None:
    _sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


def write_durably(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Writes a whole file so that after a crash it is there whole or not at all; the umask takes from `mode`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    # Two threads or processes may write the same content-addressed file at once.
    part = path.with_name(f"{path.name}.{os.getpid()}-{threading.get_ident()}.part")
    try:
        with named_failures(path), open(part, "wb", opener=partial(os.open, mode=mode)) as file:
            reach("file.writing")
            file.write(content)
            file.flush()
            reach("file.written")
            sync(file.fileno(), path)
        rename_durably(part, path)
    except TooBusy:
        with suppress(OSError):
            part.unlink(missing_ok=True)
        raise


def sweep_parts(folder: Path, of: str = "*") -> None:
    """Removes what writers that died in `write_durably` left in this folder, of all files or of this one.

    Only while nobody writes there.
    """
    for part in folder.glob("*.part" if of == "*" else f"{escape(of)}.*-*.part"):
        part.unlink(missing_ok=True)
        reach("part.swept")


def rename_durably(source: Path, target: Path) -> None:
    """Gives a durable file its name. Raises StorageFailed, TooBusy."""
    with named_failures(target):
        reach("file.renaming")
        os.replace(source, target)
    reach("file.renamed")
    sync_folder(target.parent)


class _FolderSyncs:
    """Syncs of folders that share a lock: one at a time, and one for all who have asked before it began.

    One at a time, because the kernel tells of a failure once, and whoever is second would be told that all is well.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._begun = 0
        self._done: dict[Path, int] = {}  # by folder, the last one that began and succeeded

    def sync(self, descriptor: int, folder: Path) -> None:
        """As sync_folder."""
        asked_after = self._begun  # that one may have begun before the caller's change
        with self._lock:
            if self._done.get(folder, 0) > asked_after:
                return
            self._begun += 1
            sync(descriptor, folder)
            self._done = {folder: self._begun}  # whoever waits for another folder syncs it


_FOLDERS = tuple(_FolderSyncs() for _ in range(64))


def sync_folder(folder: Path) -> None:
    """Makes renames and deletions inside a folder durable. Raises StorageFailed, TooBusy."""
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
    """Makes the bytes of an open file, or the names in an open folder, durable. Raises StorageFailed, TooBusy.

    What failed once is not asked again, by no thread of this process: the answer would mean nothing.
    """
    with _kept(path):
        reach("bytes.syncing")
        os.fsync(descriptor)
    reach("bytes.synced")


def begin_sync(descriptor: int, path: Path, offset: int, size_bytes: int) -> None:
    """Lets the disk begin with these bytes, so that the `sync` after it waits for less; fails as that does."""
    with _kept(path):
        reach("bytes.leaving")
        begin_writing(descriptor, offset, size_bytes)


@contextmanager
def _kept(path: Path) -> Iterator[None]:
    if path in _lost:
        raise StorageFailed(f"{path}: the disk did not keep what it was given before")
    try:
        yield
    except OSError as error:
        named = _named(error, path)
        if isinstance(named, StorageFailed):
            _lost.add(path)
        raise named from error


@contextmanager
def named_failures(path: Path) -> Iterator[None]:
    """Gives a disk that is full, broken or gone, or too many open files, a name: TooBusy or StorageFailed.

    Other errors stay what they are.
    """
    try:
        yield
    except OSError as error:
        if error.errno in _FULL | _CROWDED | _BROKEN:
            raise _named(error, path) from error
        raise


def is_disk_full(error: BaseException) -> bool:
    """Whether the error says that there is no room left on the disk, or none for this user."""
    return isinstance(error, OSError) and error.errno in _FULL


def shortage_of(error: BaseException) -> str:
    """What there is too little of, if that is all that is wrong and it may pass; else empty."""
    if is_disk_full(error):
        return "the disk is full"
    return "too many files are open" if isinstance(error, OSError) and error.errno in _CROWDED else ""


def _named(error: OSError, path: Path) -> TooBusy | StorageFailed:
    if shortage := shortage_of(error):
        name = path.name[:12] if DIGEST.match(path.name) else path.name
        return TooBusy(f"{name}: {shortage}; try again later")
    return StorageFailed(f"{path}: the disk did not keep what it was given: {error.strerror or error}")


def begin_writing(descriptor: int, offset: int, size_bytes: int) -> None:
    """Begins to write these bytes of an open file to its disk. Raises OSError if the disk does not take them."""
    if _sync_file_range is None or not size_bytes:  # a length of nothing would mean all that follows
        return
    if _sync_file_range(descriptor, offset, size_bytes, _WRITE) != 0:
        number = ctypes.get_errno()
        if number not in _UNKNOWN:
            raise OSError(number, os.strerror(number))
