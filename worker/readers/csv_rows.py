"""Reader for CSV and TSV files that detects the separator and skips any lines above the header."""

import csv
import re
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, TextIO

from raflora.common.text.text_files import NoText, open_text
from raflora.worker.readers.names import Columns, normalize_name
from raflora.worker.readers.rows import DataError, Line, Row

_MAX_CELL_CHARACTERS = 16 << 20  # the csv module's own limit of 128 KiB is too small for long texts
_SEPARATORS = ",;\t|"  # spreadsheets use the semicolon in locales with a decimal comma
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)  # Excel's separator hint, which is not a header
_JSON = ('{"', "[{")
_FOOTER = re.compile(r"\([0-9]+ (rows?|row\(s\))( affected)?\)|`{3,}")
HEADER_SEARCH_RECORDS = 30  # records searched for the header; bank exports can have a page of text above it


@dataclass(frozen=True)
class _Dialect:
    """The detected layout of a CSV file."""

    separator: str
    lines_before: int  # 1 if the file starts with Excel's separator hint, which is not a record
    records_before: int  # records above the data: empty ones, a title, the header and its underline
    header: tuple[str, ...]  # as written in the file
    columns: tuple[str, ...]
    has_spaces: bool  # whether each separator is followed by spaces that are not part of the cell


def csv_rows(path: Path, columns: Columns) -> Iterator[Row]:
    """Yield the rows of a CSV or TSV file. Raises DataError, or the errors of raflora.common.text.text_files."""
    csv.field_size_limit(_MAX_CELL_CHARACTERS)
    with open_text(path, newline="") as file:
        dialect = _detect_dialect(file, columns, path)
        is_unquoted = dialect.separator == "\t" and _is_unquoted(file)
        reader = csv.reader(
            _from_start(file, dialect.lines_before),
            quoting=csv.QUOTE_NONE if is_unquoted else csv.QUOTE_MINIMAL,
            delimiter=dialect.separator,
            skipinitialspace=dialect.has_spaces,
            strict=True,
        )
        before = f"{path}, line "
        folder = path.parent
        names = dialect.columns
        width = len(dialect.columns)
        titles = tuple(filter(None, dialect.header))
        line = dialect.lines_before
        try:
            for _ in islice(reader, dialect.records_before):
                line = reader.line_num + dialect.lines_before
            for cells in reader:
                where = f"{before}{line + 1}"
                line = reader.line_num + dialect.lines_before
                if cells and cells[0].startswith(("(", "`")) and _is_footer(cells):
                    continue
                if any(map(str.strip, cells)) and not (
                    cells[-1].endswith(titles) and repeats_header(cells, dialect.header, where)
                ):
                    padded = cells if len(cells) == width else _fitted(cells, dialect, where)
                    yield Row(where, folder, dict(zip(names, padded, strict=True)))
        except csv.Error as error:
            raise DataError(
                f'{before}{line + 1}: not CSV: {error}; write a double quote inside a text twice (""), and enclose the '
                "text in double quotes"
            ) from None


def csv_lines(path: Path, columns: Columns) -> Iterator[Line]:
    """Yield every line of a CSV, TSV or text file, including any title and header. Raises like `csv_rows`."""
    with open_text(path, newline="") as file:
        dialect = _detect_dialect(file, columns, path)
        reader = csv.reader(_from_start(file, dialect.lines_before), delimiter=dialect.separator, skipinitialspace=True)
        try:
            for cells in reader:
                where = f"{path}, line {reader.line_num + dialect.lines_before}"
                if not (cells and _is_footer(cells)):
                    yield Line(where, cells)
        except csv.Error as error:
            raise DataError(f"{path}, line {reader.line_num}: not CSV: {error}") from None


def _is_unquoted(file: TextIO) -> bool:
    """Return whether a TSV file has one record per line and quotation marks as plain text, as Common Voice has."""
    try:
        deque(csv.reader(_from_start(file, 0), delimiter="\t", strict=True), maxlen=0)
    except csv.Error:
        return len({line.count("\t") for line in _from_start(file, 0) if line.strip()}) == 1
    return False


def _is_footer(cells: Sequence[str]) -> bool:
    """Return whether the cells are the row count that a SQL tool writes, or the end of a Markdown code block."""
    return _FOOTER.fullmatch(cells[0].strip()) is not None and not any(cells[1:])


def repeats_header(cells: Sequence[str], written: Sequence[str], where: str) -> bool:
    """Return whether the cells repeat the header, as in concatenated tables.

    Raises DataError if the repeated header has a different column order.
    """
    found = tuple(map(normalize_name, cells))
    header = tuple(map(normalize_name, written))
    if found != header and sorted(found) == sorted(header):
        raise DataError(f"{where}: another table with a different column order starts here; move it to a separate file")
    return found == header


def _fitted(cells: Sequence[str], dialect: _Dialect, where: str) -> Sequence[str]:
    """Return exactly one cell per column. Excel omits empty cells at the end of a row."""
    width = len(dialect.columns)
    if any(map(str.strip, cells[width:])):
        raise DataError(
            f"{where}: {len(cells)} cell(s), but the header has {width} column(s), separated by {dialect.separator!r}; "
            "enclose text that contains the separator in double quotes, and remove any title above the header"
        )
    return [*cells[:width], *[""] * (width - len(cells))]


def _detect_dialect(file: TextIO, columns: Columns, path: Path) -> _Dialect:
    """Detect the layout of a file.

    The separator that yields the most requested columns wins. On a tie, the separator that splits the header and the
    next row most consistently wins.
    """
    first = file.readline(len('"sep=;"\r\n'))
    if first.startswith(_JSON):
        raise NoText("not CSV, but JSON; give it the extension .json")
    named = _SEPARATOR_LINE.fullmatch(first)
    preferred = "\t" if ".tsv" in path.name.lower() else ""
    separators = named[1] if named else preferred + _SEPARATORS
    samples = {each: _beginning(file, each, int(named is not None)) for each in separators}
    headers = {each: header_in(records, columns) for each, records in samples.items()}

    def fit(separator: str) -> tuple[int, int, int]:
        header, *more = samples[separator][headers[separator] :] or [[]]
        after = next(filter(any, more), header)
        return columns.among(header), min(len(header), len(after)), len(header)

    best = max(separators, key=fit)
    header, *records = samples[best][headers[best] :] or [[]]
    return _Dialect(
        separator=best,
        lines_before=int(named is not None),
        records_before=headers[best] + 1 + _is_underlined(header, records),
        header=tuple(header),
        columns=columns.named(tuple(map(str.strip, header))),
        has_spaces=(len(header) > 1 and all(name.startswith(" ") for name in header[1:]))
        or any(cell.startswith(' "') for cells in records for cell in cells),
    )


def _is_underlined(header: Sequence[str], records: Sequence[Sequence[str]]) -> bool:
    """Return whether every column name is underlined with dashes, as in the output of SQL Server's sqlcmd."""
    under = records[0] if records else ()
    return len(under) == len(header) and all(
        len(line) >= max(1, len(name)) and not line.strip("-") for line, name in zip(under, header, strict=True)
    )


def _beginning(file: TextIO, separator: str, lines_before: int) -> list[list[str]]:
    """Return the first records as split by `separator`, or an empty list if they cannot be parsed with it."""
    try:
        return list(islice(csv.reader(_from_start(file, lines_before), delimiter=separator), HEADER_SEARCH_RECORDS))
    except csv.Error:
        return []


def header_in(records: Sequence[Sequence[str]], columns: Columns) -> int:
    """Return the index of the header: the first non-empty record, unless that record is a title above the header.

    A title contains none of the requested column names. A record with several cells may be a header even so, and is
    treated as the header unless a later record contains two requested names.
    """
    filled = [sum(map(bool, map(str.strip, cells))) for cells in records]
    first = next((place for place, number in enumerate(filled) if number), 0)
    if not records or columns.among(records[first]):
        return first
    fewest = 1 if filled[first] == 1 else 2
    named = (place for place, cells in enumerate(records) if filled[place] > 1 and columns.among(cells) >= fewest)
    return next(named, first)


def _from_start(file: TextIO, lines_before: int) -> Any:
    file.seek(0)
    return islice(file, lines_before, None)
