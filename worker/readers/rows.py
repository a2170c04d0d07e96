"""The record type of all readers, and functions that interpret a cell as a value, a text, a file path or null."""

import json
import re
from ast import literal_eval
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from math import isnan
from os import listdir
from os.path import exists  # Path.exists raises if the name is too long for a file
from pathlib import Path, PureWindowsPath
from typing import Any

from raflora.common.errors import RafloraError
from raflora.worker.readers.names import normalize_name, numbered

_SHOWN = 60  # characters of a cell shown in a message
_PLACE = re.compile(r"(.*), (?:line|row|record) [0-9]+", re.DOTALL)
_NULLS = frozenset({"", "NULL", r"\N"})  # how people and databases write a missing value
# Optional columns accept more spellings. In a required text column, these could be the text itself.
_OPTIONAL_NULLS = _NULLS | {"null", "[NULL]", "(null)", "nan", "NaN", "None", "NA", "N/A", "#N/A", "n/a", "<NA>"}

UNSAVED_FORMULA = "a formula without a saved result"
_RECALCULATE = "open the workbook in Excel or LibreOffice, recalculate it and save it"
_MEDIA_FOLDERS = ("images", "clips", "wavs", "audio")  # where published datasets keep the files that a table names
_WRAPPERS = frozenset({"choices", "choice", "labels", "label", "text", "value", "rating"})  # keys that wrap one value


class ClassName(str):
    """A class name from the dataset's metadata, for files that store only the index. It is never read as an index."""

    __slots__ = ()


class NumberText(str):
    """A number from a spreadsheet's numeric cell. Its point is a decimal point, whatever the user's region."""

    unrounded: float | None = None  # set if the text follows a number format

    def __float__(self) -> float:
        """Return the number, without the rounding and the unit of its format."""
        return float(str(self)) if self.unrounded is None else self.unrounded


class NoValue(str):
    """The empty text of a spreadsheet cell whose value is unknown, as opposed to a cell that was left empty."""

    cause = UNSAVED_FORMULA  # or the cell's error, such as #N/A


class DataError(RafloraError):
    """An error in this site's data. The message gives the location and the reason."""

    code = "FAILED_PRECONDITION"
    reason = "data_error"


@dataclass(frozen=True, slots=True)
class Row:
    """One record and its location."""

    where: str  # "train.csv, line 7"
    folder: Path  # the base of relative paths in the record
    values: Mapping[str, Any]
    withheld: tuple[tuple[str, str], ...] = ()  # values with their kinds, which a model may only learn to copy

    def __getitem__(self, column: str) -> Any:
        """Return the value in a column. Raises DataError if the cell is empty or the column does not exist."""
        value = self.values.get(column)
        if is_null(value):
            raise DataError(f"{self.where}: column {column!r} {self.why_missing(column)}")
        return value

    @property
    def origin(self) -> str:
        """The file of which this is one record, or "" for a document or a caller's record."""
        return found[1] if (found := _PLACE.match(self.where)) else ""

    def text(self, column: str) -> str:
        """Return the text in a column. Raises DataError if the value is missing or is not a text."""
        value = unwrapped(self[column])
        if not isinstance(value, str):
            raise DataError(f"{self.where}: column {column!r} holds {value!r:.{_SHOWN}}; a text is expected")
        return replace_surrogates(value)

    def file(self, name: str) -> Path:
        """Resolve a file path from a cell, relative to the data file unless absolute. Windows paths work too."""
        name = PureWindowsPath(name).as_posix() if "\\" in name and not exists(self.folder / name) else name
        if exists(path := _match_path(self.folder / name)):
            return path
        others = [self.folder / inner / name for inner in _MEDIA_FOLDERS]
        if name.startswith(f"{self.folder.absolute().name}/"):  # CheXpert's paths begin with the table's own folder
            others.append(self.folder.absolute().parent / name)
        return next(filter(exists, others), path)

    def is_named_here(self, column: str) -> bool:
        """Return whether one of the cells is the column's name, which suggests that this row is the header."""
        return any(isinstance(cell, str) and cell.strip() == column for cell in self.values.values())

    def why_missing(self, column: str) -> str:
        """Return why the record has no value in a column, with advice, as the end of a sentence."""
        if column in self.values:
            if (mark := spelling_of(self.values[column])) == UNSAVED_FORMULA:
                return f"holds {mark}; {_RECALCULATE}"
            return f"is empty{f' ({mark})' if mark else ''}; fill it or remove the record"
        if numbered(column, 1) in self.values:
            return (
                f"appears more than once; rename or remove one, or set {numbered(column, 1)!r} or "
                f"{numbered(column, 2)!r} in [data]"
            )
        if self.is_named_here(column):
            return "is named in this row, so the header above it is not the real one; remove the rows above this one"
        return f"does not exist; the columns are {', '.join(map(str, self.values))} (set yours in [data])"


@dataclass(frozen=True, slots=True)
class Line:
    """One line of a table that may have no header, and its location."""

    where: str
    cells: Sequence[Any]


def by_file(rows: Iterable[Row]) -> list[list[Row]]:
    """Return the records of each file."""
    parts = defaultdict[str, list[Row]](list)
    for row in rows:
        parts[row.origin].append(row)
    return list(parts.values())


def is_null(value: object, *, may_lack: bool = False) -> bool:
    """Return whether a cell is null in any known spelling. `may_lack` marks an optional column."""
    if isinstance(value, str):
        return value.strip() in (_OPTIONAL_NULLS if may_lack else _NULLS)
    return value is None or (isinstance(value, float) and isnan(value))


def spelling_of(cell: object) -> str:
    """Return how a cell without a value is written, for messages."""
    return cell.cause if isinstance(cell, NoValue) else str(cell or "").strip()


def unsaved_formulas(rows: Iterable[Row]) -> str:
    """Return a message with advice about the formulas without a saved result, or "" if there are none."""
    cells = ((name, cell) for row in rows for name, cell in row.values.items() if isinstance(cell, NoValue))
    counts = Counter(name for name, cell in cells if cell.cause == UNSAVED_FORMULA)
    listed = ", ".join(f"{count} cell(s) of column {name!r}" for name, count in counts.items())
    return listed and f"{listed} hold {UNSAVED_FORMULA}; {_RECALCULATE}"


def replace_surrogates(text: str) -> str:
    """Replace unpaired surrogates, which no model can read. They occur when a program truncates text in an emoji."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return text


def parse_literal(value: Any) -> Any:
    """Parse a list or object from a string cell. CSV files store such values as JSON or as Python literals."""
    if not isinstance(value, str):
        return value
    for read in (json.loads, literal_eval):  # pandas writes Python literals
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            return read(value)
    return value


def unwrapped(value: Any) -> Any:
    """Unwrap a single value. Annotation tools write ["praise"] or {"choices": ["praise"]}."""
    while (isinstance(value, list | tuple) and len(value) == 1) or (
        isinstance(value, Mapping) and len(value) == 1 and not value.keys().isdisjoint(_WRAPPERS)
    ):
        (value,) = value.values() if isinstance(value, Mapping) else value
    return value


def _match_path(path: Path) -> Path:
    """Return the path, or an equivalent existing one. File systems differ in letter case and Unicode normalization."""
    if exists(path) or path == path.parent:
        return path
    folder = _match_path(path.parent)
    return folder / _names_in(folder).get(normalize_name(path.name), path.name)


@lru_cache
def _names_in(folder: Path) -> Mapping[str, str]:
    """Map the normalized names of the files in a folder to their actual names, omitting ambiguous ones."""
    names: list[str] = []
    with suppress(OSError, ValueError):
        names = listdir(folder)
    count = Counter(map(normalize_name, names))
    return {normalize_name(name): name for name in names if count[normalize_name(name)] == 1}
