"""A client's upload slot: its folder and the single stream that writes to it."""

import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from raflora.common.errors import TooBusy
from raflora.common.system.digests import Hasher
from raflora.common.system.durable import named_failures, sync_folder
from raflora.common.system.failpoints import reach
from raflora.common.transport.transfer import ExpectedBlob, PartFile
from raflora.coordinator.stores.blobs import Fingerprint, fingerprint_of
from raflora.coordinator.stores.disk import Disk


class UploadSlot:
    """One client's upload folder and its single stream. Callers must hold `lock` for every method."""

    def __init__(self, folder: Path, streams: threading.BoundedSemaphore, disk: Disk) -> None:
        self.lock = threading.Lock()
        self.folder = folder
        self.client_id = ""  # client_id is set once the client makes a call
        self.part: PartFile | None = None
        self.announcements = 0
        self._digest = ""  # digest of the upload being streamed
        # An upload spans several calls, so keep its digest, the running hash, and the file's last fingerprint.
        self._hashed: tuple[str, Hasher, Fingerprint] = ("", Hasher(), ())
        # The last verified file and its fingerprint at that time.
        self._completed: tuple[Path, Fingerprint] | None = None
        self._streams = streams
        self._disk = disk

    def reserve(self, expected: ExpectedBlob) -> None:
        """Reserve disk space for the rest of the upload. Raises TooBusy, without changing any file, if it is full."""
        part = self.part_of(expected.digest)
        here = part.stat().st_size if part is not None else 0
        self._disk.reserve(self.folder.name, max(0, expected.size_bytes - here), expected.whose)

    def note_arrival(self, size_bytes: int) -> None:
        """Record that reserved bytes have been written."""
        self._disk.arrived(self.folder.name, size_bytes)

    def start_stream(self, path: Path, expected: ExpectedBlob) -> PartFile:
        """Open the part file. Raises TooBusy if the limit on concurrent streams is reached."""
        if not self._streams.acquire(blocking=False):
            raise TooBusy(f"{expected.whose}: the limit on concurrent uploads is reached; try again in a moment")
        digest, hashed, trace = self._hashed
        try:
            resumes = digest == expected.digest and fingerprint_of(path) == trace
            self.part = PartFile(path, expected, hashed if resumes else None)
        except BaseException:
            self._streams.release()
            raise
        self._digest = expected.digest
        return self.part

    def end_stream(self) -> None:
        """Close the stream if it is open. The bytes received so far are kept."""
        part = self.part
        self.part = None
        if part is not None:
            self._streams.release()
            part.close()
            self._hashed = (self._digest, part.digest, fingerprint_of(self.part_of(self._digest)))

    def part_of(self, digest: str) -> Path | None:
        """Return the part file of this upload, or None."""
        return next(iter(self.folder.glob(f"{digest}.*.part")), None)

    def announce(self, expected: ExpectedBlob) -> Path:
        """Create the upload's part file and delete all others. The name includes the size, for use after a restart."""
        path = self.folder / f"{expected.digest}.{expected.size_bytes}.part"
        remove(older for older in self.folder.glob("*.part") if older != path)
        with named_failures(self.folder):
            self.folder.mkdir(exist_ok=True)
        with named_failures(path):
            reach("upload.announcing")
            path.open("ab").close()  # leaves an existing file unchanged, including its timestamps
        reach("upload.announced")
        sync_folder(self.folder)
        sync_folder(self.folder.parent)
        return path

    def complete(self, part: PartFile, digest: str) -> None:
        """Verify the digest, give the file its final name and delete all others. Raises CorruptTransfer."""
        part.finish(self.folder / digest)
        self._completed = (self.folder / digest, fingerprint_of(self.folder / digest))
        self._disk.release(self.folder.name)
        reach("upload.completed")
        remove(older for older in self.folder.iterdir() if older.name != digest)

    def is_untouched(self, path: Path) -> bool:
        """Return whether the file is unchanged since this process verified it."""
        return self._completed == (path, fingerprint_of(path))

    def forget(self, digest: str) -> None:
        """Delete one upload."""
        if self._digest == digest:
            self.end_stream()
            self._disk.release(self.folder.name)
        remove(self.folder.glob(f"{digest}*"))
        remove_if_empty(self.folder)

    def forget_all(self) -> None:
        """Delete all of the client's uploads."""
        self.end_stream()
        self._disk.release(self.folder.name)
        remove(self.folder.glob("*"))
        remove_if_empty(self.folder)


def remove(paths: Iterable[Path]) -> None:
    """Delete files, ignoring those that do not exist."""
    for path in list(paths):
        reach("upload.unlinking")
        path.unlink(missing_ok=True)
        reach("upload.unlinked")


def remove_if_empty(folder: Path) -> None:
    """Remove the folder if it is empty, ignoring errors."""
    with suppress(OSError):
        folder.rmdir()
