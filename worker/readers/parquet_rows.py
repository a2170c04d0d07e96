"""Reader for Parquet and Arrow files, which converts the data column by column, as it is stored."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from raflora.common.text.text_files import describe_binary_format
from raflora.worker.readers.names import Columns
from raflora.worker.readers.rows import ClassName, DataError, Row

_BATCH_ROWS = 1024
_BEGINNING_BYTES = 64
_JSON = "extension<arrow.json>"


def parquet_rows(path: Path, columns: Columns) -> Iterator[Row]:
    """Yield the rows of a Parquet file. Raises DataError if the file cannot be read."""
    import pyarrow  # noqa: PLC0415 # takes half a second to import; JSON and CSV do not need it
    from pyarrow import parquet  # noqa: PLC0415

    try:
        with parquet.ParquetFile(path) as file:
            yield from _rows_in(path, file.schema_arrow, file.iter_batches(batch_size=_BATCH_ROWS), columns)
    except (pyarrow.ArrowException, ValueError, OverflowError) as error:
        with path.open("rb") as opened:
            found = describe_binary_format(opened.read(_BEGINNING_BYTES))
        raise DataError(f"{path}: not a parquet file that can be read{found and f', but {found}'}: {error}") from None


def arrow_rows(path: Path, columns: Columns) -> Iterator[Row]:
    """Yield the rows of an Arrow file or stream, such as a part of a saved dataset. Raises DataError or OSError."""
    import pyarrow  # noqa: PLC0415

    try:
        with path.open("rb") as file:
            is_stream = not file.peek().startswith(b"ARROW1")
            reader = pyarrow.ipc.open_stream(file) if is_stream else pyarrow.ipc.open_file(file)
            batches = reader if is_stream else map(reader.get_batch, range(reader.num_record_batches))
            yield from _rows_in(path, reader.schema, batches, columns)
    except pyarrow.ArrowException as error:
        raise DataError(f"{path}: not an Arrow file that can be read: {error}; copy or save it again") from None


def _rows_in(path: Path, schema: Any, batches: Iterable[Any], columns: Columns) -> Iterator[Row]:
    before = f"{path}, row "
    folder = path.parent
    number = 0
    class_names = _class_names_in(schema.metadata or {})
    names = columns.named(tuple(schema.names))
    for batch in batches:
        cells = [
            with_class_names(_listed(each), class_names.get(name, ()))
            for name, each in zip(batch.schema.names, batch.columns, strict=True)
        ]
        for values in zip(*cells, strict=True):
            number += 1
            yield Row(f"{before}{number}", folder, dict(zip(names, values, strict=True)))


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
        cells = column.to_pylist()
        has_objects = _JSON in str(column.type) or "map<" in str(column.type)
        return [_parsed(cell, column.type) for cell in cells] if has_objects else list(cells)
    except (pyarrow.ArrowException, ValueError, OverflowError, LookupError) as error:  # LookupError: a time zone
        return [error] * len(column)


def _parsed(cell: Any, kind: Any) -> Any:
    """Parse the values of Arrow's JSON and map types, which store objects whose keys vary."""
    if isinstance(cell, list) and hasattr(kind, "item_type"):
        return {str(key): _parsed(each, kind.item_type) for key, each in cell}
    if isinstance(cell, list) and hasattr(kind, "value_type"):
        return [_parsed(each, kind.value_type) for each in cell]
    if isinstance(cell, dict):
        return {name: _parsed(each, kind.field(name).type) for name, each in cell.items()}
    return json.loads(cell) if isinstance(cell, str) and str(kind) == _JSON else cell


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
    except KeyError, TypeError, ValueError, AttributeError:
        return {}  # not written by `datasets`, so indices refer to the federation's labels
