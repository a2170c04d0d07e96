"""Sequences in memory-mapped Arrow files. They are written in batches, and opening one reads only its index."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any, overload

import pyarrow

from raflora.common.system.durable import durable_file

_BATCH_ROWS = 256


class ArrowSequence[Item](Sequence[Item]):
    """The rows of a file from `write_arrow`, each converted on access. It outlives the file's deletion."""

    def __init__(self, path: Path, convert: Callable[[dict[str, Any]], Item]) -> None:
        """Raises OSError or ValueError if the file is missing or truncated."""
        self._mapped = pyarrow.ipc.open_file(pyarrow.memory_map(str(path)))
        self._streamed = pyarrow.ipc.open_file(pyarrow.OSFile(str(path)))  # a pass over the map would make all resident
        self._convert = convert
        last = self._mapped.num_record_batches - 1
        self._length: int = 0 if last < 0 else last * _BATCH_ROWS + self._mapped.get_batch(last).num_rows

    def __len__(self) -> int:
        """Return the number of rows."""
        return self._length

    @overload
    def __getitem__(self, index: int) -> Item: ...
    @overload
    def __getitem__(self, index: slice) -> list[Item]: ...
    def __getitem__(self, index: int | slice) -> Item | list[Item]:
        """Return one row or a slice."""
        if isinstance(index, slice):
            return [self[number] for number in range(len(self))[index]]
        batch, place = divmod(range(len(self))[index], _BATCH_ROWS)
        return self._convert(self._mapped.get_batch(batch).slice(place, 1).to_pylist()[0])

    def __iter__(self) -> Iterator[Item]:
        """Yield the rows in order."""
        for number in range(self._streamed.num_record_batches):
            yield from map(self._convert, self._streamed.get_batch(number).to_pylist())


def write_arrow(path: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Durably write rows of equal keys and types to a file that only its owner can read."""
    batches = batched(rows, _BATCH_ROWS)
    first = next(batches, [])
    wide, narrow = map(pyarrow.list_, (pyarrow.int64(), pyarrow.int32()))  # of token IDs
    fields = pyarrow.RecordBatch.from_pylist(first).schema
    schema = pyarrow.schema(field.with_type(narrow) if field.type == wide else field for field in fields)
    with durable_file(path, 0o600) as file, pyarrow.ipc.new_file(file, schema) as writer:
        for batch in filter(None, chain([first], batches)):
            writer.write_batch(pyarrow.RecordBatch.from_pylist(batch, schema))


def batched[Item](items: Iterable[Item], size: int) -> Iterator[list[Item]]:
    """Yield lists of `size` items, and then the rest."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch
