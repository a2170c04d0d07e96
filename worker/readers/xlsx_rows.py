"""Reader for Excel workbooks. Cells become the texts that a CSV export would hold, without its regional formats."""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import closing
from datetime import date, datetime, time
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Any, BinaryIO
from zipfile import ZipFile

import structlog

from raflora.worker.readers.csv_rows import HEADER_SEARCH_RECORDS, header_in, repeats_header
from raflora.worker.readers.names import Columns, normalize_name, split_sheet
from raflora.worker.readers.rows import DataError, NumberText, Row

MAX_UNPACKED_BYTES = 1 << 30  # a workbook's texts are all held in memory
_MAX_ROWS = 1 << 20  # Excel's own limit
_TOTALS = ("total", "totals", "grand total", "sum")  # how a last row of sums is labeled
_OLD_OR_ENCRYPTED = b"\xd0\xcf\x11\xe0"

log = structlog.get_logger()


def xlsx_rows(source: Path, columns: Columns) -> Iterator[Row]:
    """Yield the rows of the first visible sheet, or of the one named in `book.xlsx#sheet`. Raises DataError."""
    path, sheet = split_sheet(source)
    with path.open("rb") as file:
        rows = _cells(file, path, sheet)
        beginning = list(islice(rows, HEADER_SEARCH_RECORDS))
        if not beginning:
            return
        place = _header_place([cells for _, cells in beginning], columns)
        width = max(len(cells) for _, cells in beginning[place:])
        header = _fitted(beginning[place][1], width)
        names = columns.named(tuple(map(str.strip, header)))
        for (number, found), following in pairwise(chain(beginning[place + 1 :], rows, [(0, [])])):
            if not following[0] and _is_total(found):
                log.info("skipped a last row of totals", file=str(source), row=number)
                return
            where, cells = f"{source}, row {number}", _fitted(found, width)
            if any(map(str.strip, cells)) and not (cells[0] in header and repeats_header(cells, header, where)):
                yield Row(where, path.parent, dict(zip(names, cells, strict=True)))


def _header_place(records: Sequence[Sequence[str]], columns: Columns) -> int:
    """Return the index of the header. Without a requested name, it is the first row with several filled cells."""
    place = header_in(records, columns)
    if columns.among(records[place]):
        return place
    return next((place for place, cells in enumerate(records) if sum(map(bool, cells)) > 1), place)


def _is_total(cells: Sequence[str]) -> bool:
    first, *others = filter(None, cells)
    return normalize_name(first).rstrip(":") in _TOTALS and all(isinstance(cell, NumberText) for cell in others)


def _fitted(cells: Sequence[str], width: int) -> list[str]:
    return [*cells[:width], *[""] * (width - len(cells))]


def _cells(file: BinaryIO, path: Path, name: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the texts of every row that is not empty."""
    try:
        with closing(_workbook(file, path)) as book:
            sheet = _sheet(book.worksheets, path, name)
            sheet.reset_dimensions()  # some programs record too small a range, which would drop rows
            for number, row in enumerate(sheet.iter_rows(), start=1):
                if number > _MAX_ROWS:
                    raise ValueError(f"more than {_MAX_ROWS} rows")
                cells = ["" if cell.value is None or cell.data_type == "e" else _text(cell.value) for cell in row]
                while cells and not cells[-1].strip():
                    cells.pop()
                if cells:
                    yield number, cells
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


def _text(value: object) -> str:
    from openpyxl.utils.escape import unescape  # noqa: PLC0415

    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        return NumberText(f"{value:.15g}")  # Excel's precision, so that 0.1 + 0.2 is 0.3
    if isinstance(value, datetime):
        return value.isoformat(" ").removesuffix(" 00:00:00")
    if isinstance(value, date | time):
        return value.isoformat()
    return str(unescape(str(value)))  # Excel writes a carriage return as _x000D_
