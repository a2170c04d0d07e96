"""Records whose cells wait in a temporary file, so that a large table need not fit in memory.

The file has no name, so it disappears with the records, and also if the process is killed.
"""

import json
import os
import weakref
from collections.abc import ItemsView, Iterable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from raflora.worker.readers.rows import Row

_JSON_TYPES = frozenset({str, int, float, bool, type(None), list, dict})
_SIZE_BITS = 40  # a record's offset and size share one integer, which saves an object per record


def spooled(rows: Iterable[Row], folder: Path | None) -> list[Row]:
    """Return equal records, with their cells in `folder`.

    Cells stay in memory without a folder, if the disk is full, or if JSON would change them, as it would a ClassName.
    """
    try:
        spool = _Spool(folder) if folder else None
    except OSError:
        spool = None
    return [Row(row.where, row.folder, spool.add(row.values), row.withheld) for row in rows] if spool else list(rows)


class _Spool:
    def __init__(self, folder: Path) -> None:
        self._file = TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 # closed when the last record is gone
        weakref.finalize(self, self._file.close)
        self._size_bytes = 0
        self._names: dict[tuple[str, ...], tuple[str, ...]] = {}
        self._last: tuple[int, dict[str, Any]] = -1, {}

    def add(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        cells = list(values.values())
        inner = (each for cell in cells if isinstance(cell, list) for each in cell)
        if not _JSON_TYPES.issuperset(map(type, (*cells, *inner))):
            return values
        try:
            content = json.dumps(values).encode()
            if os.pwrite(self._file.fileno(), content, self._size_bytes) < len(content):
                return values
        except TypeError, ValueError, RecursionError, OSError:
            return values
        place = self._size_bytes << _SIZE_BITS | len(content)
        self._size_bytes += len(content)
        return _SpooledCells(self, self._names.setdefault(tuple(values), tuple(values)), place)

    def read(self, place: int) -> dict[str, Any]:
        if (last := self._last)[0] != place:
            offset, size_bytes = divmod(place, 1 << _SIZE_BITS)
            last = self._last = place, json.loads(os.pread(self._file.fileno(), size_bytes, offset).decode())
        return last[1]


class _SpooledCells(Mapping[str, Any]):
    __slots__ = ("_names", "_place", "_spool")

    def __init__(self, spool: _Spool, names: tuple[str, ...], place: int) -> None:
        self._spool = spool
        self._names = names
        self._place = place

    def __getitem__(self, name: str) -> Any:
        return self._spool.read(self._place)[name]

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self._names else default

    def items(self) -> ItemsView[str, Any]:
        return self._spool.read(self._place).items()
