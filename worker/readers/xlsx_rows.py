"""Reader for Excel workbooks. Cells become the texts that Excel shows, without its regional formats."""

import re
import warnings
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import date, time, timedelta
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Any, BinaryIO
from zipfile import ZipFile

import structlog

from raflora.worker.readers.csv_rows import HEADER_SEARCH_RECORDS, header_in, repeats_header
from raflora.worker.readers.names import Columns, normalize_name, split_sheet
from raflora.worker.readers.number_formats import shown_number, shown_time
from raflora.worker.readers.rows import UNSAVED_FORMULA, DataError, Line, NoValue, NumberText, Row, is_null

MAX_UNPACKED_BYTES = 1 << 30  # a workbook's texts are all held in memory
_MAX_ROWS = 1 << 20  # Excel's own limit
_TOTALS = ("total", "totals", "grand total", "sum")  # how a last row of sums is labeled
_FEWEST_RECORDS = 3  # that must follow a row of units, to tell it from them
_BRACKETED = re.compile(r"[(\[].{1,30}[)\]]")
_WORDS = re.compile(r".*([^\W\d]|%)")
_OLD_OR_ENCRYPTED = b"\xd0\xcf\x11\xe0"
# openpyxl's streaming reader reports neither merged ranges nor which of the saved values belong to formulas.
_MERGED = re.compile(rb"""[<:]mergeCell\s+ref=["']([A-Z]+[0-9]+:[A-Z]+[0-9]+)""")
_ROW = re.compile(rb"<(?:\w+:)?row(\s[^<>]*)?/?>")
_ROW_NUMBER = re.compile(rb"""\sr=["']([0-9]+)""")
_HIDDEN = re.compile(rb"""\s(?:hidden=["'](?:1|true)|ht=["']0(?:\.0*)?["'])""")
_FORMULA = re.compile(rb"<(?:\w+:)?c\s([^<>]*)>\s*<(?:\w+:)?f\b[^<]*(?:</[^<]*)?(?:<(?:\w+:)?v>([^<]*))?")
_REFERENCE = re.compile(rb"""\br=["']([A-Z]+[0-9]+)""")

log = structlog.get_logger()


@dataclass(frozen=True)
class _Line:
    """A row of a sheet. A merged range has its value in the first of its columns, in each of its rows."""

    number: int
    cells: Sequence[str]
    spans: Sequence[range] = ()  # the columns of each merged range
    merged_until: int = 0  # the last row of any of these ranges
    is_hidden: bool = False  # by a filter or by hand


def xlsx_rows(source: Path, columns: Columns) -> Iterator[Row]:
    """Yield the rows of the first visible sheet, or of the one named in `book.xlsx#sheet`. Raises DataError."""
    path, sheet = split_sheet(source)
    with path.open("rb") as file:
        rows = _cells(file, path, sheet)
        beginning = list(islice(rows, HEADER_SEARCH_RECORDS))
        if not beginning:
            return
        top = bottom = _header_place([line.cells for line in beginning], columns)
        while _is_upper_header(beginning[bottom:], columns):
            bottom += 1
        while top and _is_upper_header(beginning[top - 1 :], columns):
            top -= 1
        width = max(len(line.cells) for line in beginning[top:])
        header = _fitted(beginning[bottom].cells, width)
        titles = _titles(beginning[top : bottom + 1], width)
        names = columns.named(titles)
        upper = [line.cells for line in beginning[top:bottom]]
        if _describes_columns(beginning[bottom + 1 :], width):
            bottom += 1
            log.warning("skipped a row of units or descriptions", file=str(source), row=beginning[bottom].number)
        for line, following in pairwise(chain(beginning[bottom + 1 :], rows, [_Line(0, [])])):
            if not following.number and _is_total(line.cells):
                log.warning("skipped a last row of totals", file=str(source), row=line.number)
                return
            where = f"{source}, row {line.number}"
            cells = _fitted(line.cells, width)
            is_header = line.cells in upper or (cells[0] in header and repeats_header(cells, header, where))
            if any(map(_is_filled, cells)) and not is_header:
                if line.is_hidden:
                    raise DataError(
                        f"{where}: is hidden or filtered out, so it is unclear whether it may be used; clear the "
                        "filter and unhide all rows, or copy the visible rows to a new workbook"
                    )
                spread = _spread(line, width)
                cells = [spread[n] if title else cells[n] for n, title in enumerate(titles)]
                yield Row(where, path.parent, dict(zip(names, cells, strict=True)))


def xlsx_lines(source: Path, columns: Columns) -> Iterator[Line]:  # noqa: ARG001
    """Yield every row of the only sheet with content, or of the one that is named. Raises DataError."""
    path, sheet = split_sheet(source)
    with path.open("rb") as file:
        for line in _cells(file, path, sheet, is_only=True):
            where = f"{source}, row {line.number}"
            if any(isinstance(cell, NoValue) and cell.cause == UNSAVED_FORMULA for cell in line.cells):
                raise DataError(f"{where}: holds {UNSAVED_FORMULA}; recalculate the workbook and save it")
            yield Line(where, line.cells)


def _header_place(records: Sequence[Sequence[str]], columns: Columns) -> int:
    """Return the index of the header. Without a requested name, it is the first row with several filled cells."""
    place = header_in(records, columns)
    if columns.among(records[place]):
        return place
    return next((place for place, cells in enumerate(records) if sum(map(bool, cells)) > 1), place)


def _is_upper_header(lines: Sequence[_Line], columns: Columns) -> bool:
    """Return whether the first row names groups of columns, and the second names the columns in these groups."""
    if len(lines) < 2:
        return False
    upper, lower, *records = lines
    if upper.merged_until >= lower.number:
        return True
    filled = [place for place, cell in enumerate(upper.cells) if cell]
    recurs = any(cell and cell in line.cells[n : n + 1] for line in records for n, cell in enumerate(lower.cells))
    if not filled or filled == [0] or (recurs and upper.cells not in [line.cells for line in records]):
        return False
    if upper.spans:
        return any(sum(map(bool, lower.cells[span.start : span.stop])) > 1 for span in upper.spans)
    is_named = all(cell and not isinstance(cell, NumberText) for cell in lower.cells)
    has_gaps = len(filled) < min(len(upper.cells), len(lower.cells) - filled[0])
    return is_named and has_gaps and not columns.among(upper.cells)


def _describes_columns(lines: Sequence[_Line], width: int) -> bool:
    """Return whether the first row below the header is no record, but gives the columns' units or explains them."""
    if len(lines) <= _FEWEST_RECORDS:
        return False
    first, *records = (_fitted(line.cells, width) for line in lines)
    filled = {n: cell for n, cell in enumerate(first) if not is_null(cell, may_lack=True)}
    below = [[each[n] for each in records if each[n]] for n in filled]
    if not filled or any(isinstance(cell, NumberText) or cell in below[n] for n, cell in enumerate(filled.values())):
        return False
    if all(map(_BRACKETED.fullmatch, filled.values())) and not any(map(_BRACKETED.fullmatch, chain(*below))):
        return True
    numeric = [bool(cells) and all(isinstance(cell, NumberText) for cell in cells) for cells in below]
    num_words = sum(
        is_numeric and bool(_WORDS.match(cell)) for is_numeric, cell in zip(numeric, filled.values(), strict=True)
    )
    # One word in a column of numbers may be a record's mistake, unless the row has nothing else.
    return num_words == len(filled) or (num_words > 1 and len(set(filled.values())) > 2)


def _titles(header: Sequence[_Line], width: int) -> tuple[str, ...]:
    """Name each column by its lowest header cell, or by all of them if that alone is ambiguous."""
    levels = [*(_spread(line, width) for line in header[:-1]), _fitted(header[-1].cells, width)]
    stacks = [list(dict.fromkeys(filter(None, map(str.strip, cells)))) or [""] for cells in zip(*levels, strict=True)]
    count = Counter(stack[-1] for stack in stacks)
    return tuple(" ".join(stack) if count[stack[-1]] > 1 else stack[-1] for stack in stacks)


def _spread(line: _Line, width: int) -> list[str]:
    """Return the cells with each merged value in all of its columns, unless the row is only a heading or a footnote."""
    cells = _fitted(line.cells, width)
    for span in line.spans if len(line.cells) > 1 else ():
        cells[span.start : span.stop] = cells[span.start : span.start + 1] * len(cells[span.start : span.stop])
    return cells


def _is_filled(cell: str) -> bool:
    return bool(cell.strip()) or isinstance(cell, NoValue)


def _is_total(cells: Sequence[str]) -> bool:
    first, *others = [*filter(None, cells)] or [""]
    return normalize_name(first).rstrip(":") in _TOTALS and all(isinstance(cell, NumberText) for cell in others)


def _fitted(cells: Sequence[str], width: int) -> list[str]:
    return [*cells[:width], *[""] * (width - len(cells))]


def _cells(file: BinaryIO, path: Path, name: str, *, is_only: bool = False) -> Iterator[_Line]:
    """Yield every row that has a value of its own. With `is_only`, no sheet may be passed over unless one is named."""
    try:
        with closing(_workbook(file, path)) as book:
            sheet = (_only_sheet if is_only and not name else _sheet)(book.worksheets, path, name)
            sheet.reset_dimensions()  # some programs record too small a range, which would drop rows
            with sheet._get_source() as source:
                content = source.read()
            merged, unsaved = _merged_and_unsaved(book, content)
            hidden = set(_hidden_rows(content))
            del content
            active = list[tuple[range, int, str]]()  # the columns, the last row and the value of a merged range
            for number, row in enumerate(sheet.iter_rows(), start=1):
                if number > _MAX_ROWS:
                    raise ValueError(f"more than {_MAX_ROWS} rows")
                cells = [_text(cell, unsaved) for cell in row]
                has_values = any(map(_is_filled, cells))
                active = [each for each in active if each[1] >= number]
                active += [(span, last, _fitted(cells[span.start :], 1)[0]) for span, last in merged.get(number, ())]
                for span, _, value in active:
                    cells = _fitted(cells, max(len(cells), span.stop))
                    cells[span.start : span.stop] = _fitted([value], len(span))
                while cells and not _is_filled(cells[-1]):
                    cells.pop()
                if has_values and cells:
                    last = max((each[1] for each in active), default=0)
                    yield _Line(number, cells, [each[0] for each in active], last, number in hidden)
    except DataError:
        raise
    except Exception as error:  # openpyxl passes on whatever zipfile, the XML parser or its own checks raise
        raise DataError(
            f"{path}: not an Excel workbook that can be read ({error!s:.100}); copy it again, or save it as .xlsx"
        ) from None


def _workbook(file: BinaryIO, path: Path) -> Any:
    from openpyxl import load_workbook  # noqa: PLC0415 # slow to import, and only workers have it

    if file.read(len(_OLD_OR_ENCRYPTED)) == _OLD_OR_ENCRYPTED:
        raise DataError(f"{path}: the workbook has a password or the old .xls format; save it as .xlsx without one")
    if (size := sum(each.file_size for each in ZipFile(file).infolist())) > MAX_UNPACKED_BYTES:
        raise DataError(
            f"{path}: the workbook unpacks to {size >> 20} MiB, and the limit is {MAX_UNPACKED_BYTES >> 20} MiB; save "
            "its table as CSV UTF-8"
        )
    warnings.filterwarnings("ignore", module="openpyxl")  # about styles and extensions that it does not support
    return load_workbook(file, read_only=True, data_only=True, keep_links=False)


def _sheet(sheets: Sequence[Any], path: Path, name: str) -> Any:
    for sheet in sheets:
        if normalize_name(sheet.title) == normalize_name(name) if name else sheet.sheet_state == "visible":
            return sheet
    titles = ", ".join(repr(sheet.title) for sheet in sheets)
    raise DataError(
        f"{path}: there is no {f'sheet {name!r}' if name else 'visible sheet'}; the sheets are {titles} (name one as "
        f"in {path.name}#SHEET)"
    )


def _only_sheet(sheets: Sequence[Any], path: Path, name: str) -> Any:
    for sheet in sheets:
        sheet.reset_dimensions()
    filled = [sheet for sheet in sheets if any(any(row) for row in sheet.iter_rows(values_only=True))]
    if len(filled) > 1:
        titles = ", ".join(repr(sheet.title) for sheet in filled)
        raise DataError(f"{path}: the sheets {titles} have content; merge them, or name one as in {path.name}#SHEET")
    return filled[0] if filled else _sheet(sheets, path, name)


def _hidden_rows(content: bytes) -> Iterator[int]:
    number = 0
    for attributes in _ROW.findall(content) if _HIDDEN.search(content) else ():
        number = int(found[1]) if (found := _ROW_NUMBER.search(attributes)) else number + 1
        if _HIDDEN.search(attributes):
            yield number


def _merged_and_unsaved(book: Any, content: bytes) -> tuple[dict[int, list[tuple[range, int]]], set[str]]:
    """Return the columns and the last row of the merged ranges by first row, and the formulas without a result."""
    from openpyxl.utils.cell import range_boundaries  # noqa: PLC0415

    merged: dict[int, list[tuple[range, int]]] = {}
    for reference in _MERGED.findall(content):
        left, top, right, bottom = range_boundaries(reference.decode())
        merged.setdefault(top, []).append((range(left - 1, right), bottom))
    formulas = [(cell, result) for cell, result in _FORMULA.findall(content) if b'"str"' not in cell or result]
    # XlsxWriter, which pandas uses, saves 0 for every formula and asks Excel to recalculate.
    are_zeros = {result for _, result in formulas} == {b"0"} and "xl/workbook.xml" in book._archive.namelist()
    is_stale = are_zeros and b'fullCalcOnLoad="1"' in book._archive.read("xl/workbook.xml")
    cells = b" ".join(cell for cell, result in formulas if is_stale or not result)
    return merged, {reference.decode() for reference in _REFERENCE.findall(cells)}


def _text(cell: Any, unsaved: set[str]) -> str:
    value = cell.value
    if cell.data_type == "e" or (unsaved and getattr(cell, "coordinate", "") in unsaved):
        found = NoValue()
        found.cause = str(value) if cell.data_type == "e" else UNSAVED_FORMULA
        return found
    if value is None or isinstance(value, bool):
        return "" if value is None else str(value).upper()
    if isinstance(value, int | float):
        is_plain = cell.number_format == "General"
        return NumberText(f"{value:.15g}") if is_plain else shown_number(value, cell.number_format)
    if isinstance(value, date | time | timedelta):
        return shown_time(value, cell.number_format)
    from openpyxl.utils.escape import unescape  # noqa: PLC0415

    return str(unescape(str(value)))  # Excel writes a carriage return as _x000D_
