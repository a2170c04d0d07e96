"""The entry point for reading a data file as rows. All code that reads data uses it, including the preflight checks."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from os.path import splitext
from pathlib import Path

from raflora.common.text.text_files import NoText
from raflora.worker.readers.conll_rows import conll_rows
from raflora.worker.readers.csv_rows import csv_lines, csv_rows
from raflora.worker.readers.json_rows import json_lines, json_rows
from raflora.worker.readers.names import Columns, split_sheet
from raflora.worker.readers.parquet_rows import arrow_rows, parquet_rows
from raflora.worker.readers.rows import DataError, Line, Row
from raflora.worker.readers.xlsx_rows import xlsx_lines, xlsx_rows

_READERS = {
    ".jsonl": json_rows,
    ".json": json_rows,
    ".csv": csv_rows,
    ".parquet": parquet_rows,
    ".xlsx": xlsx_rows,
    ".ndjson": json_rows,
    ".tsv": csv_rows,
    ".conll": conll_rows,
    ".iob": conll_rows,
    ".bio": conll_rows,
    ".iob2": conll_rows,
    ".conllu": conll_rows,
    ".xlsm": xlsx_rows,
    ".arrow": arrow_rows,
}
FILE_KINDS = tuple(_READERS)  # the supported results of kind_of
COMPRESSIONS = (".gz", ".zst", ".zstd")


def kind_of(source: str | Path) -> str:
    """Return the lower-case extension of a path, ignoring COMPRESSIONS. A supported table's is in FILE_KINDS."""
    stem, suffix = splitext(file_of(Path(source)).name.lower())
    return splitext(stem)[1] if suffix in COMPRESSIONS else suffix


def file_of(source: Path) -> Path:
    """Return the file that holds a source, which may also name a sheet."""
    return split_sheet(source)[0]


def read_rows(path: Path, asked: Collection[str] = ()) -> Iterator[Row]:
    """Yield the records of a file of one of FILE_KINDS, in order. `asked` lists the requested columns.

    A column gets the requested spelling if both names are equal once normalized ("Text " matches "text").
    """
    with named_errors(path):
        yield from _READERS[kind_of(path)](path, Columns(asked))


def read_lines(path: Path, asked: Collection[str] = ()) -> list[Line]:
    """Return all lines of a table that may have no header. A file of an unknown kind is read as CSV."""
    reader = _READERS.get(kind_of(path))
    with named_errors(path):
        if reader is parquet_rows:
            rows = list(parquet_rows(path, Columns(asked)))
            header = [Line(str(path), list(row.values)) for row in rows[:1]]
            return [*header, *(Line(row.where, list(row.values.values())) for row in rows)]
        lines = xlsx_lines if reader is xlsx_rows else json_lines if reader is json_rows else csv_lines
        return list(lines(path, Columns(asked)))


@contextmanager
def named_errors(path: Path) -> Iterator[None]:
    """Turn the errors of reading a file into a DataError that names it."""
    try:
        yield
    except OSError as error:
        raise DataError(f"{path.absolute()}: cannot be read: {error.strerror or error}") from None
    except NoText as error:
        raise DataError(f"{path}: {error}") from None
