"""Reader for Parquet files, which converts the data column by column, as it is stored."""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from raflora.common.text.text_files import describe_binary_format
from raflora.worker.readers.names import Columns
from raflora.worker.readers.rows import ClassName, DataError, Row

_BATCH_ROWS = 1024
_BEGINNING_BYTES = 64


def parquet_rows(path: Path, columns: Columns) -> Iterator[Row]:
    """Yield the rows of a Parquet file. Raises DataError if the file cannot be read."""
    import pyarrow  # noqa: PLC0415 # takes half a second to import; JSON and CSV do not need it
    from pyarrow import parquet  # noqa: PLC0415

    before = f"{path}, row "
    folder = path.parent
    number = 0
    try:
        with parquet.ParquetFile(path) as file:
            class_names = _class_names_in(file.schema_arrow.metadata or {})
            names = columns.named(tuple(file.schema_arrow.names))
            for batch in file.iter_batches(batch_size=_BATCH_ROWS):
                cells = [
                    with_class_names(_listed(each), class_names.get(name, ()))
                    for name, each in zip(batch.schema.names, batch.columns, strict=True)
                ]
                for values in zip(*cells, strict=True):
                    number += 1
                    yield Row(f"{before}{number}", folder, dict(zip(names, values, strict=True)))
    except (pyarrow.ArrowException, ValueError, OverflowError) as error:
        with path.open("rb") as opened:
            found = describe_binary_format(opened.read(_BEGINNING_BYTES))
        raise DataError(f"{path}: not a parquet file that can be read{found and f', but {found}'}: {error}") from None


def with_class_names(cells: Sequence[Any], known: Sequence[str]) -> Sequence[Any]:
    """Replace class indices with the dataset's class names, if any. Its indices may differ from the federation's."""
    if not known:
        return cells
    return [_named(cell, known) for cell in cells]


def _named(cell: Any, known: Sequence[str]) -> Any:
    if isinstance(cell, list):  # one label per word
        return [_named(one, known) for one in cell]
    return ClassName(known[cell]) if isinstance(cell, int) and 0 <= cell < len(known) else cell


def _listed(column: Any) -> list[Any]:
    """Return the cells of a column. If conversion fails, every cell holds the error, since the column may be unused."""
    import pyarrow  # noqa: PLC0415

    # Times are cast to strings because databases allow dates outside Python's range. Binary columns are cast because
    # Hive and Impala store strings without marking them as such. Image bytes are never valid text, so they stay binary.
    if pyarrow.types.is_temporal(column.type) or pyarrow.types.is_binary(column.type):
        with suppress(pyarrow.ArrowException):
            column = column.cast("string")
    try:
        return list(column.to_pylist())
    except (pyarrow.ArrowException, ValueError, OverflowError, LookupError) as error:  # LookupError: a time zone
        return [error] * len(column)


def _class_names_in(metadata: Mapping[bytes, bytes]) -> dict[str, list[str]]:
    """Return the class names of each column from the metadata that `datasets` writes to a Parquet file."""
    try:
        features = json.loads(metadata[b"huggingface"])["info"]["features"]
        inner = {column: feature.get("feature", feature) for column, feature in features.items()}  # unwraps lists
        return {
            column: [str(name) for name in feature["names"]]
            for column, feature in inner.items()
            if isinstance(feature, dict) and feature.get("_type") == "ClassLabel"
        }
    except (KeyError, TypeError, ValueError, AttributeError):
        return {}  # not written by `datasets`, so indices refer to the federation's labels
