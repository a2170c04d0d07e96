"""Where one client's upload arrives: its folder, and the only stream into it."""

import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from raflora.common.errors import TooBusy
from raflora.common.system.durable import named_failures, sync_folder
from raflora.common.system.failpoints import reach
from raflora.common.transport.transfer import Expected, PartFile, RunningDigest
from raflora.coordinator.stores.blobs import Trace, trace_of
from raflora.coordinator.stores.disk import Disk


class UploadSlot:
    """One client's folder and its only stream. The caller of every method holds the lock."""

    def __init__(self, folder: Path, streams: threading.BoundedSemaphore, disk: Disk) -> None:
        self.lock = threading.Lock()
        self.folder, self.client_id = folder, ""  # whose it is, once that client is heard of
        self.part: PartFile | None = None
        self.announcements = 0
        self._digest = ""  # of the stream
        # Of which upload this process has written how much, since calls are short; and the file as it was left.
        self._hashed: tuple[str, RunningDigest, Trace] = ("", RunningDigest(), ())
        self._completed: tuple[Path, Trace] | None = None  # the file that was checked last, as it was then
        self._streams = streams
        self._disk = disk

    def reserve(self, expected: Expected) -> None:
        """Keeps room on the disk for what is still to arrive. Raises TooBusy, and changes no file then."""
        part = self.part_of(expected.digest)
        here = part.stat().st_size if part is not None else 0
        self._disk.reserve(self.folder.name, max(0, expected.size_bytes - here), expected.whose)

    def note_arrival(self, size_bytes: int) -> None:
        """So much of what was reserved is written."""
        self._disk.arrived(self.folder.name, size_bytes)

    def start_stream(self, path: Path, expected: Expected) -> PartFile:
        """Opens the part file. Raises TooBusy if no stream is free."""
        if not self._streams.acquire(blocking=False):
            raise TooBusy(f"{expected.whose}: as many uploads are under way as are allowed; try again in a moment")
        digest, hashed, trace = self._hashed
        try:
            goes_on = digest == expected.digest and trace_of(path) == trace
            self.part = PartFile(path, expected, hashed if goes_on else None)
        except BaseException:
            self._streams.release()
            raise
        self._digest = expected.digest
        return self.part

    def end_stream(self) -> None:
        """Closes it, if one is open; what arrived stays."""
        part, self.part = self.part, None
        if part is not None:
            self._streams.release()
            part.close()
            self._hashed = (self._digest, part.digest, trace_of(self.part_of(self._digest)))

    def part_of(self, digest: str) -> Path | None:
        """The part file of this upload, if there is one."""
        return next(iter(self.folder.glob(f"{digest}.*.part")), None)

    def announce(self, expected: Expected) -> Path:
        """The part file of this upload, its size in the name so that a restart knows it; drops all others."""
        path = self.folder / f"{expected.digest}.{expected.size_bytes}.part"
        remove(older for older in self.folder.glob("*.part") if older != path)
        with named_failures(self.folder):
            self.folder.mkdir(exist_ok=True)
        with named_failures(path):
            reach("upload.announcing")
            path.open("ab").close()  # leaves a file that is there as it is, times included
        reach("upload.announced")
        sync_folder(self.folder)
        sync_folder(self.folder.parent)
        return path

    def complete(self, part: PartFile, digest: str) -> None:
        """Checks the digest and gives the file its name; drops all others. Raises CorruptTransfer."""
        part.finish(self.folder / digest)
        self._completed = (self.folder / digest, trace_of(self.folder / digest))
        self._disk.release(self.folder.name)
        reach("upload.completed")
        remove(older for older in self.folder.iterdir() if older.name != digest)

    def is_untouched(self, path: Path) -> bool:
        """Whether nobody has written to this file since this process checked it."""
        return self._completed == (path, trace_of(path))

    def forget(self, digest: str) -> None:
        """Deletes one upload."""
        if self._digest == digest:
            self.end_stream()
            self._disk.release(self.folder.name)
        remove(self.folder.glob(f"{digest}*"))
        remove_if_empty(self.folder)

    def forget_all(self) -> None:
        """Deletes all of them."""
        self.end_stream()
        self._disk.release(self.folder.name)
        remove(self.folder.glob("*"))
        remove_if_empty(self.folder)


def remove(paths: Iterable[Path]) -> None:
    """Deletes those that are there."""
    for path in list(paths):
        reach("upload.unlinking")
        path.unlink(missing_ok=True)
        reach("upload.unlinked")


def remove_if_empty(folder: Path) -> None:
    """Whatever else keeps it is left."""
    with suppress(OSError):
        folder.rmdir()
