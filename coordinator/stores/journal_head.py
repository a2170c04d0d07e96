"""The head file, which records the journal's last acknowledged entry so that a truncated journal is detected.

SQLite treats a damaged frame in its write-ahead log as the end of the log, so one flipped byte would silently drop all
later commits. Its rollback journal is slower, and can be corrupted too. The head file is stored next to the database.
Its two slots are written alternately, so a torn write leaves the other slot intact. It is never ahead of the journal
and holds no entry content.
"""

import os
from dataclasses import dataclass
from pathlib import Path

import structlog

from raflora.common.errors import CorruptStore
from raflora.common.system.durable import named_failures, write_durably
from raflora.common.system.failpoints import reach
from raflora.coordinator.stores.entry import digest_of_text

_SLOT_BYTES = 512  # one sector, which is written atomically
_SLOTS = 2

log = structlog.get_logger()


@dataclass(frozen=True)
class Head:
    """The latest committed entry of a federation."""

    sequence: int
    checksum: str  # the entry's checksum, which covers all earlier entries


class HeadFile:
    """The head file of one federation's journal."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def read(self) -> Head | None:
        """Return the latest intact head, or None if there is no file. Raises CorruptStore if both slots are corrupt."""
        slots = self._slots()
        whole = [head for head in slots if head is not None]
        if slots and not whole:
            raise CorruptStore(
                f"{self._file}: both slots are corrupt; if you know that the journal next to it is intact, "
                "remove this file and start again"
            )
        if len(whole) < len(slots):
            log.warning("one of two slots is not what was written; the other one is used", file=str(self._file))
        return max(whole, key=lambda head: head.sequence, default=None)

    def prepare(self, head: Head) -> None:
        """Create the file if it is missing, so that `advance` needs no new space. Raises TooBusy or StorageFailed."""
        if not self._file.is_file():
            write_durably(self._file, _slot(head) * _SLOTS, mode=0o600)  # same mode as the database

    def advance(self, head: Head) -> None:
        """Record a successful commit. There is no fsync: after a power failure the file may be stale, but not wrong.

        Raises TooBusy or StorageFailed.
        """
        found = [-1 if slot is None else slot.sequence for slot in self._slots()]
        older = found.index(min(found))
        with named_failures(self._file):
            reach("head.writing")
            descriptor = os.open(self._file, os.O_WRONLY | os.O_CLOEXEC)
            try:
                os.pwrite(descriptor, _slot(head), older * _SLOT_BYTES)
            finally:
                os.close(descriptor)
        reach("head.written")

    def _slots(self) -> list[Head | None]:
        try:
            with named_failures(self._file):
                content = self._file.read_bytes()
        except FileNotFoundError:
            return []
        return [_head_in(content[i * _SLOT_BYTES : (i + 1) * _SLOT_BYTES]) for i in range(_SLOTS)]


def _slot(head: Head) -> bytes:
    text = f"{head.sequence} {head.checksum}"
    return f"{text} {digest_of_text(text)}\n".encode().ljust(_SLOT_BYTES - 1) + b"\n"


def _head_in(slot: bytes) -> Head | None:
    fields = slot.decode(errors="replace").split()
    if len(fields) != 3 or not fields[0].isdecimal() or digest_of_text(f"{fields[0]} {fields[1]}") != fields[2]:
        return None
    return Head(int(fields[0]), fields[1])
