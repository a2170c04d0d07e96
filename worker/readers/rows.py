"""A record of a table, and what its cells say: a value, a text, a file beside it, or nothing."""

import json
from ast import literal_eval
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from math import isnan
from os import listdir
from os.path import exists  # Path's own raises where a name is too long for a file
from pathlib import Path, PureWindowsPath
from typing import Any

from raflora.common.errors import RafloraError
from raflora.worker.readers.names import as_read, numbered

_SHOWN = 60  # characters of a cell, in a message
_NOTHING = frozenset({"", "NULL", r"\N"})  # as people and databases write a cell without a value
# The same in columns that may lack one. Where a text must stand, these may be its words.
_NOTHING_OPTIONAL = _NOTHING | {"null", "[NULL]", "(null)", "nan", "NaN", "None", "NA", "N/A", "#N/A", "n/a", "<NA>"}

_WRAPPERS = frozenset({"choices", "choice", "labels", "label", "text", "value", "rating"})  # keys around a single value


class ClassName(str):
    """A class as the data set itself names it, where its files hold only the number; never read as a number."""

    __slots__ = ()


class DataError(RafloraError):
    """This site's data cannot be used as it is; the message says where and why."""

    code = "FAILED_PRECONDITION"
    reason = "data_error"


@dataclass(frozen=True, slots=True)
class Row:
    """One record, and where it stands."""

    where: str  # "train.csv, line 7"
    folder: Path  # what a relative path in the record is relative to
    values: Mapping[str, Any]

    def __getitem__(self, column: str) -> Any:
        """The value in a column. Raises DataError that lists the columns there are."""
        value = self.values.get(column)
        if is_nothing(value):
            raise DataError(f"{self.where}: column {column!r} {self._why_nothing(column)}")
        return value

    def text(self, column: str) -> str:
        """The text in a column. Raises DataError likewise."""
        value = unwrapped(self[column])
        if not isinstance(value, str):
            raise DataError(f"{self.where}: column {column!r} holds {value!r:.{_SHOWN}}; a text is expected")
        return whole(value)

    def file(self, name: str) -> Path:
        """The file that a cell names, beside the table unless its path is absolute; also a path of Windows'."""
        path = self.folder / name
        return _alike(self.folder / PureWindowsPath(name).as_posix() if "\\" in name and not exists(path) else path)

    def is_named_here(self, column: str) -> bool:
        """Whether this row is rather the table's header: one of its cells is the column's name."""
        return any(isinstance(cell, str) and cell.strip() == column for cell in self.values.values())

    def _why_nothing(self, column: str) -> str:
        if column in self.values:
            mark = str(self.values[column] or "").strip()
            return f"is empty{f' ({mark})' if mark else ''}; fill it or remove the record"
        if numbered(column, 1) in self.values:
            return (
                f"is there more than once; rename or remove one, or name {numbered(column, 1)!r} or "
                f"{numbered(column, 2)!r} in [data]"
            )
        if self.is_named_here(column):
            return "is named in this row, so what is above it is no header; remove the rows above this one"
        return f"does not exist; there are {', '.join(map(str, self.values))} (name yours in [data])"


def is_nothing(value: object, *, may_lack: bool = False) -> bool:
    """Whether a cell has no value, however the file says that; `may_lack`: in a column that need not have one."""
    if isinstance(value, str):
        return value.strip() in (_NOTHING_OPTIONAL if may_lack else _NOTHING)
    return value is None or (isinstance(value, float) and isnan(value))


def whole(text: str) -> str:
    """With a sign for half a sign, which no model reads: some programs cut a text off within an emoji."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return text


def listed(value: Any) -> Any:
    """The list or object that a cell holds: a csv has texts only, their JSON or what Python shows of them."""
    if not isinstance(value, str):
        return value
    for read in (json.loads, literal_eval):  # pandas writes the second
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            return read(value)
    return value


def unwrapped(value: Any) -> Any:
    """What a cell holds in a wrapper of its own: annotation tools write ["praise"] and {"choices": ["praise"]}."""
    while (isinstance(value, list | tuple) and len(value) == 1) or (
        isinstance(value, Mapping) and len(value) == 1 and not value.keys().isdisjoint(_WRAPPERS)
    ):
        (value,) = value.values() if isinstance(value, Mapping) else value
    return value


def _alike(path: Path) -> Path:
    """The path, or what a person takes for it: elsewhere a.JPG may be a.jpg, and an accent a sign of its own."""
    if exists(path) or path == path.parent:
        return path
    folder = _alike(path.parent)
    return folder / _names_in(folder).get(as_read(path.name), path.name)


@lru_cache
def _names_in(folder: Path) -> Mapping[str, str]:
    """The names of a folder's files by how they are read; without those that could be two."""
    names: list[str] = []
    with suppress(OSError, ValueError):
        names = listdir(folder)
    count = Counter(map(as_read, names))
    return {as_read(name): name for name in names if count[as_read(name)] == 1}
