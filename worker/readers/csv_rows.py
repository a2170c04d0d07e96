"""Rows of csv and tsv files, whatever separates their cells and stands above their header."""

import csv
import io
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, TextIO

from raflora.common.text.text_files import NoText, open_text
from raflora.worker.readers.names import Columns, as_read
from raflora.worker.readers.rows import DataError, Row

_MAX_CELL_CHARACTERS = 16 << 20  # the csv module's own limit of 128 KiB is too small for long texts
_SEPARATORS = ",;\t|"  # spreadsheets write the second where commas are in numbers
_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)  # Excel's own first line, which is no header
_JSON = ('{"', "[{")
_COUNT = re.compile(r"\([0-9]+ (rows?|row\(s\))( affected)?\)")
_LOOKED_AT = 30  # records in which the header is looked for: banks write a page above it


@dataclass(frozen=True)
class _Form:
    """How a file is written."""

    separator: str
    lines_before: int  # Excel's line, which no record holds
    records_before: int  # empty ones, a title, the header itself and a line under it
    header: tuple[str, ...]  # as written
    columns: tuple[str, ...]
    has_spaces: bool  # after each separator, which belong to no cell


def csv_rows(path: Path, columns: Columns) -> Iterator[Row]:
    """Raises DataError; and what raflora.common.text.text_files raises."""
    csv.field_size_limit(_MAX_CELL_CHARACTERS)
    with open_text(path, newline="") as file:
        form = _form_of(file, columns, "\t" if ".tsv" in path.name.lower() else "")
        reader = csv.reader(
            _from_start(file, form.lines_before),
            delimiter=form.separator,
            skipinitialspace=form.has_spaces,
            strict=True,
        )
        before, folder, names, width = f"{path}, line ", path.parent, form.columns, len(form.columns)
        titles = tuple(filter(None, form.header))
        line = form.lines_before
        try:
            for _ in islice(reader, form.records_before):
                line = reader.line_num + form.lines_before
            for cells in reader:
                where, line = f"{before}{line + 1}", reader.line_num + form.lines_before
                if cells and cells[0].startswith("(") and _is_count(cells):
                    continue
                if any(map(str.strip, cells)) and not (cells[-1].endswith(titles) and _is_header(cells, form, where)):
                    whole = cells if len(cells) == width else _fitted(cells, form, where)
                    yield Row(where, folder, dict(zip(names, whole, strict=True)))
        except csv.Error as error:
            raise DataError(
                f'{before}{line + 1}: not CSV: {error}; a double quote inside a text is written twice (""), and the '
                "text then stands in double quotes"
            ) from None


def csv_form(header: str) -> dict[str, Any]:
    """How a csv file's cells are separated, by its first line, as the csv module takes it."""
    form = _form_of(io.StringIO(header, newline=""), Columns(()), "")
    return {"delimiter": form.separator, "skipinitialspace": form.has_spaces}


def _is_count(cells: Sequence[str]) -> bool:
    """Whether it is what a SQL tool writes below the last record."""
    return _COUNT.fullmatch(cells[0].strip()) is not None and not any(cells[1:])


def _is_header(cells: Sequence[str], form: _Form, where: str) -> bool:
    """Whether it is the header once more: tables were put together. Raises DataError if its columns changed places."""
    found, header = tuple(map(as_read, cells)), tuple(map(as_read, form.header))
    if found != header and sorted(found) == sorted(header):
        raise DataError(
            f"{where}: here another table begins, whose columns have another order; give it a file of its own"
        )
    return found == header


def _fitted(cells: Sequence[str], form: _Form, where: str) -> Sequence[str]:
    """As many cells as there are columns: Excel leaves out the last ones of a row if they are empty."""
    width = len(form.columns)
    if any(map(str.strip, cells[width:])):
        raise DataError(
            f"{where}: {len(cells)} cell(s), but the header has {width} column(s), with {form.separator!r} between "
            "them; a text that holds it must stand in double quotes, and a title above the header has to go"
        )
    return [*cells[:width], *[""] * (width - len(cells))]


def _form_of(file: TextIO, columns: Columns, likeliest: str) -> _Form:
    """The separator is what finds the most columns that are looked for, or else divides header and next row alike."""
    first = file.readline(len('"sep=;"\r\n'))
    if first.startswith(_JSON):
        raise NoText("not CSV, but JSON; give it the ending .json")
    named = _SEPARATOR_LINE.fullmatch(first)
    separators = named[1] if named else likeliest + _SEPARATORS
    begins = {each: _beginning(file, each, int(named is not None)) for each in separators}
    headers = {each: _header_in(records, columns) for each, records in begins.items()}

    def fit(separator: str) -> tuple[int, int, int]:
        header, *more = begins[separator][headers[separator] :] or [[]]
        after = next(filter(any, more), header)
        return columns.among(header), min(len(header), len(after)), len(header)

    best = max(separators, key=fit)
    header, *records = begins[best][headers[best] :] or [[]]
    return _Form(
        separator=best,
        lines_before=int(named is not None),
        records_before=headers[best] + 1 + _is_underlined(header, records),
        header=tuple(header),
        columns=columns.named(tuple(map(str.strip, header))),
        has_spaces=(len(header) > 1 and all(name.startswith(" ") for name in header[1:]))
        or any(cell.startswith(' "') for cells in records for cell in cells),
    )


def _is_underlined(header: Sequence[str], records: Sequence[Sequence[str]]) -> bool:
    """Whether dashes stand under every column's name, as SQL Server's sqlcmd writes them."""
    under = records[0] if records else ()
    return len(under) == len(header) and all(
        len(line) >= max(1, len(name)) and not line.strip("-") for line, name in zip(under, header, strict=True)
    )


def _beginning(file: TextIO, separator: str, lines_before: int) -> list[list[str]]:
    """The first records as this separator divides them; none if it does not."""
    try:
        return list(islice(csv.reader(_from_start(file, lines_before), delimiter=separator), _LOOKED_AT))
    except csv.Error:
        return []


def _header_in(records: Sequence[Sequence[str]], columns: Columns) -> int:
    """Which record names the columns: the first that is not empty, unless it is a title above one that does.

    A title names nothing that is looked for. One of several cells may be a header all the same: it is, unless two such
    names stand below it.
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
