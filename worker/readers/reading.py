"""From a file's name and bytes to rows: every reader of the product begins here, the checks before a start too."""

import zlib
from collections.abc import Collection, Iterator
from pathlib import Path

from raflora.common.text.text_files import NoText, undecodable
from raflora.worker.readers.conll_rows import conll_rows
from raflora.worker.readers.csv_rows import csv_rows
from raflora.worker.readers.json_rows import json_rows
from raflora.worker.readers.names import Columns
from raflora.worker.readers.parquet_rows import parquet_rows
from raflora.worker.readers.rows import DataError, Row

_READERS = {
    ".jsonl": json_rows,
    ".json": json_rows,
    ".csv": csv_rows,
    ".parquet": parquet_rows,
    ".ndjson": json_rows,
    ".tsv": csv_rows,
    ".conll": conll_rows,
    ".iob": conll_rows,
    ".bio": conll_rows,
    ".iob2": conll_rows,
    ".conllu": conll_rows,
}
FILE_KINDS = tuple(_READERS)  # by kind_of
_PACKED = ".gz"


def kind_of(source: str | Path) -> str:
    """Which of FILE_KINDS a path's name ends in, in whatever letters; another ending or none if it is no such file."""
    return Path(str(source).lower().removesuffix(_PACKED)).suffix


def read_rows(path: Path, asked: Collection[str] = ()) -> Iterator[Row]:
    """The records of a file of one of FILE_KINDS, in its order; `asked` are the columns that somebody looks for.

    A column is called as it is asked for if a person takes the two names for the same ("Text " is text).
    """
    try:
        yield from _READERS[kind_of(path)](path, Columns(asked))
    except OSError as error:
        raise DataError(f"{path.absolute()}: cannot be read: {error.strerror or error}") from None
    except (EOFError, zlib.error):
        raise DataError(f"{path}: a gzip file that was cut off or is broken; copy it again") from None
    except UnicodeDecodeError:
        raise DataError(f"{path}: {undecodable(path)}") from None
    except NoText as error:
        raise DataError(f"{path}: {error}") from None
