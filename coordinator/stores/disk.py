"""Disk space accounting for the state folder: how much is used, and whether another upload may start.

Bytes that were announced but have not arrived count as used, so concurrent uploads cannot overfill the disk. This
module never writes or deletes files. One thread scans the folder at most every MEASURE_SECONDS, not on every call.
"""

import os
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

import structlog

from raflora.common.errors import TooBusy
from raflora.common.text.formatting import human_bytes

MEASURE_SECONDS = 30.0
KEPT_SECONDS = 300.0  # a silent sender's reservation lapses after this time, since others may need the space

log = structlog.get_logger()


@dataclass(frozen=True)
class DiskUsage:
    """Disk usage, in bytes."""

    used_bytes: int  # used by the state folder
    free_bytes: int  # available to this user on the folder's disk
    awaited_bytes: int = 0  # announced by open uploads but not yet received
    expanded_bytes: int = 0  # that the open round's compressed updates may take while their norms are checked


@dataclass(frozen=True)
class DiskLimits:
    """The disk limits from the [limits] section of the settings."""

    disk_bytes: int | None = None
    min_free_bytes: int = 0


def refusal_of(limits: DiskLimits, room: DiskUsage, size_bytes: int) -> str:
    """Return why an upload of this size would exceed a limit, or an empty string if it fits."""
    wanted = room.awaited_bytes + size_bytes + room.expanded_bytes
    needs = human_bytes(size_bytes)
    awaited = human_bytes(room.awaited_bytes)
    if room.expanded_bytes:
        needs += f", plus {human_bytes(room.expanded_bytes)} to expand the round's updates"
    if limits.disk_bytes is not None and room.used_bytes + wanted > limits.disk_bytes:
        return (
            f"the state folder holds {human_bytes(room.used_bytes)}, open uploads will add {awaited} "
            f"and this one {needs}, but limits.disk_bytes is {human_bytes(limits.disk_bytes)}"
        )
    if room.free_bytes - wanted < limits.min_free_bytes:
        return (
            f"the disk has {human_bytes(room.free_bytes)} left, open uploads will take {awaited} and "
            f"this one {needs}, but limits.min_free_bytes keeps {human_bytes(limits.min_free_bytes)} free"
        )
    return ""


class Disk:
    """Thread-safe space accounting for one state folder."""

    def __init__(
        self,
        folder: Path,
        limits: DiskLimits = DiskLimits(),
        *,
        clock: Callable[[], float] = time.monotonic,
        free_bytes: Callable[[Path], int] | None = None,
        bytes_below: Callable[[Path], int] | None = None,
        expanded_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._folder = folder
        self._limits = limits
        self._clock = clock
        self._free_bytes = free_bytes or (lambda path: shutil.disk_usage(path).free)
        self._bytes_below = bytes_below or _bytes_below
        self._expanded_bytes = expanded_bytes
        self._lock = threading.Lock()
        self._walking = threading.Lock()
        self._awaited: dict[str, tuple[int, float]] = {}  # upload owner -> (reserved bytes, time of last activity)
        self._measured_at = -inf
        self._used_bytes = 0
        self._arrived_bytes = 0  # received since the last scan
        self.refusal = ""  # reason for the latest rejection; cleared when an upload is admitted

    def reserve(self, owner: str, size_bytes: int, whose: str) -> None:
        """Reserve space for the rest of an upload, replacing the owner's previous reservation.

        Raises TooBusy, and reserves nothing, if the upload does not fit.
        """
        self._measure_if_old()
        expanded_bytes = self._expanded_bytes()
        with self._lock:
            self._awaited.pop(owner, None)
            if not size_bytes:
                return
            self.refusal = refusal_of(self._limits, replace(self._room(), expanded_bytes=expanded_bytes), size_bytes)
            if not self.refusal:
                self._awaited[owner] = size_bytes, self._clock()
                return
            refusal = self.refusal
        log.warning("upload refused for lack of room", whose=whose, why=refusal)
        raise TooBusy(f"{whose}: no space for this upload: {refusal}; try again later")

    def arrived(self, owner: str, size_bytes: int) -> None:
        """Record that reserved bytes have arrived."""
        with self._lock:
            left = self._awaited.get(owner, (0, 0.0))[0] - size_bytes
            self._arrived_bytes += size_bytes
            if left > 0:
                self._awaited[owner] = left, self._clock()
            else:
                self._awaited.pop(owner, None)

    def release(self, owner: str) -> None:
        """Release the reservation of an upload that was completed, replaced or abandoned."""
        with self._lock:
            self._awaited.pop(owner, None)

    def room(self) -> DiskUsage:
        """Return the current usage without scanning: the last scan plus the bytes received since."""
        with self._lock:
            return self._room()

    def measure(self) -> None:
        """Scan the folder. This blocks; call it after a sweep."""
        with self._walking:
            self._walk()

    def _room(self) -> DiskUsage:
        since = self._clock() - KEPT_SECONDS
        awaited_bytes = sum(size_bytes for size_bytes, heard_at in self._awaited.values() if heard_at > since)
        return DiskUsage(self._used_bytes + self._arrived_bytes, self._free_bytes(self._folder), awaited_bytes)

    def _measure_if_old(self) -> None:
        # Concurrent scans contend for the GIL at every file: 32 threads take 100 times as long as one, and uploads
        # stall meanwhile. So one thread scans, and the others use the last measurement if there is one.
        if not self._walking.acquire(blocking=self._measured_at == -inf):
            return
        try:
            if self._clock() - self._measured_at >= MEASURE_SECONDS:
                self._walk()
        finally:
            self._walking.release()

    def _walk(self) -> None:
        arrived_before = self._arrived_bytes
        used_bytes = self._bytes_below(self._folder)
        with self._lock:
            self._used_bytes = used_bytes
            self._measured_at = self._clock()
            # The scan may have missed bytes that arrived during it. Counting them twice is safer than missing them.
            self._arrived_bytes -= arrived_before


def _bytes_below(folder: Path) -> int:
    """Return the total size of all files. Hard links (a completed upload that is also a blob) count once."""
    seen: dict[tuple[int, int], int] = {}
    for path, _, names in os.walk(folder):
        for name in names:
            try:
                found = os.stat(os.path.join(path, name), follow_symlinks=False)
            except FileNotFoundError:
                continue  # deleted during the scan
            seen[(found.st_dev, found.st_ino)] = found.st_size
    return sum(seen.values())
