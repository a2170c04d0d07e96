"""The typed form of a record, which is the same from a table of texts as from JSON or Parquet. All of it is pure."""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from raflora.worker.readers.rows import Row, parse_literal

_MAX_DEPTH = 4


class Verbatim(str):
    """A text that is never read as a list or an object."""

    __slots__ = ()


def decoded_rows(rows: Iterable[Row], asked: Collection[str], json_columns: Collection[str]) -> Iterator[Row]:
    """Yield the records with their `json_columns` parsed, and with a column for each nested key in `asked`."""
    nested = sorted(name for name in asked if "." in name)
    for row in rows:
        cells = {name: cell for name in nested if (cell := value_at(row.values, name)) is not None}
        cells |= {name: decoded(row.values[name]) for name in json_columns if name in row.values}
        yield Row(row.where, row.folder, {**row.values, **cells}) if cells else row


def decoded(cell: Any) -> Any:
    """Return the list or the object that a text spells out, and any other cell as it is."""
    if not isinstance(cell, str) or isinstance(cell, Verbatim) or not cell.lstrip().startswith(("[", "{")):
        return cell
    found = parse_literal(cell.strip())
    return found if isinstance(found, list | dict) else cell


def is_serialized(cell: Any) -> bool:
    """Return whether a text is exactly what Python's json module or pandas writes for a list or an object."""
    value = decoded(cell)
    return value is not cell and cell in (repr(value), as_json(value), as_json(value, is_ascii=True))


def as_json(value: Any, *, is_ascii: bool = False) -> str:
    """Return the one spelling in which a model learns a list or an object."""
    return json.dumps(value, ensure_ascii=is_ascii, default=str, skipkeys=True)


def value_at(values: Mapping[str, Any], name: str) -> Any:
    """Return the cell of a column or of a nested key such as `metadata.patient_id`, or None if there is none."""
    if name in values:
        return values[name]
    outer, _, rest = name.partition(".")
    inner = decoded(values.get(outer))
    return value_at(inner, rest) if isinstance(inner, Mapping) else None


def leaves_of(name: str, cell: Any, depth: int = _MAX_DEPTH) -> Iterator[tuple[str, Any]]:
    """Yield the nested keys of an object with their values, as `value_at` names them, or else the cell itself."""
    value = decoded(cell)
    if depth and isinstance(value, Mapping):
        for key, inner in value.items():
            yield from leaves_of(f"{name}.{key}", inner, depth - 1)
    else:
        yield name, value


def without_nulls(value: Any) -> Any:
    """Drop null fields recursively. Parquet gives every object the keys of all the others."""
    if isinstance(value, Mapping):
        return {key: without_nulls(each) for key, each in value.items() if each is not None}
    return [without_nulls(each) for each in value] if isinstance(value, list | tuple) else value
