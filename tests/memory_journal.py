"""A journal in memory, for tests that need no database."""

import threading
from collections.abc import Iterator, Sequence

from raflora.coordinator.stores.entry import Entry
from raflora.coordinator.stores.journal import _check_continues


class MemoryJournal:
    """An in-memory journal with the same guarantees for the lifetime of the process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: dict[str, list[Entry]] = {}
        self._snapshots: dict[str, tuple[int, str]] = {}

    def append(self, federation: str, entries: Sequence[Entry]) -> None:
        """See Journal."""
        with self._lock:
            stored = self._entries.setdefault(federation, [])
            _check_continues(federation, len(stored), entries)
            stored.extend(entries)

    def read(self, federation: str, after: int = 0) -> Iterator[Entry]:
        """See Journal."""
        with self._lock:
            entries = self._entries.get(federation, [])[after:]
        yield from entries

    def save_snapshot(self, federation: str, sequence: int, body: str) -> None:
        """See Journal."""
        with self._lock:
            if sequence >= self._snapshots.get(federation, (0, ""))[0]:
                self._snapshots[federation] = (sequence, body)

    def latest_snapshot(self, federation: str) -> tuple[int, str] | None:
        """See Journal."""
        with self._lock:
            return self._snapshots.get(federation)

    def close(self) -> None:
        """See Journal."""
