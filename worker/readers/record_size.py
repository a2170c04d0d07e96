"""The limit on one record's text. A tokenizer needs hundreds of bytes per token, and aborts without them."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from raflora.worker.readers.rows import DataError, Row

MAX_RECORD_BYTES = 2_000_000  # in UTF-8: a book of a thousand pages
_ENCODED_FILE = re.compile(r"data:[\w/+.-]+;base64,|[\w+/=\\\r\n-]{1024}", re.ASCII)


def within_limit(rows: Iterable[Row], *, ignored: Collection[str], may_hold_files: bool) -> Iterator[Row]:
    """Yield the records. Raises DataError for one with too much text. Embedded images and recordings do not count."""
    for row in rows:
        cells = [cell for name, cell in row.values.items() if name not in ignored]
        if (size := _text_bytes_in(cells, may_hold_files=may_hold_files)) > MAX_RECORD_BYTES:
            raise DataError(
                f"{row.where}: this record has {size:,} bytes of text, and the limit is {MAX_RECORD_BYTES:,}; divide "
                "it into several, or list a column that is not needed in data.ignore_columns"
            )
        yield row


def _text_bytes_in(cells: list[Any], *, may_hold_files: bool) -> int:
    size = 0
    while cells:
        cell = cells.pop()
        if isinstance(cell, str):
            if not (may_hold_files and _ENCODED_FILE.match(cell)):
                size += len(cell if cell.isascii() else cell.encode(errors="replace"))
        elif isinstance(cell, Mapping):
            cells += cell.values()
        elif isinstance(cell, list | tuple) and cell and not isinstance(cell[0], int | float):
            cells += cell
    return size
