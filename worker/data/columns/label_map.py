"""Replacement of label values before they are read: `data.label_map`, and the conventions of well-known datasets."""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from raflora.common.tasks import Target, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.data.records.one_hot import class_columns, is_unknown, mark_in, number_in
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import Row, is_null, parse_literal, spelling_of

_NO_FINDING = "no finding"  # how NIH ChestX-ray14 writes an empty list
_EMPTY = "empty"
_STRAY = 10  # the zeros of a column are stray if it has this many times more marks, and as many times more empty cells


def label_map_for(task: str, labels: Sequence[str], rows: Sequence[Row], config: DataConfig) -> tuple[str, ...]:
    """Return `data.label_map`, after the entries that follow from the conventions of a multi-label table."""
    if task_spec(task).target is not Target.LABEL_SET:
        return config.label_map
    if not config.one_hot:
        found = [] if _NO_FINDING in map(normalize_name, labels) else [f"{_NO_FINDING}="]
        # If a table spells out that no label applies, a record without a value has not been labeled.
        written = {normalize_name(str(row.values.get(config.label_column))) for row in rows}
        return (*found, *["=NA"] * bool(written & {"[]", *[_NO_FINDING] * len(found)}), *config.label_map)
    names = dict.fromkeys(name for row in rows for name in class_columns(tuple(row.values), tuple(labels)))
    has_minus = any(number_in(row.values.get(name)) == -1 for row in rows for name in names)
    own = [with_mapped_labels(row, labels, config).values for row in rows]
    marks = {name: Counter(_mark(each.get(name)) for each in own) for name in names}
    total = sum(marks.values(), Counter[bool | str | None]())
    if has_minus:  # CelebA has only 1 and -1. CheXpert writes -1 if it is uncertain, and leaves absent findings empty.
        return config.label_map if total[False] or total[_EMPTY] else ("-1=0", *config.label_map)
    # pandas writes a missing value as an empty cell, but people mark only what applies, and at times add a stray 0.
    spelled = [name for name, each in marks.items() if each[False] * _STRAY > min(each[True], each[_EMPTY])]
    unknown = [
        name for name, each in marks.items() if each[_EMPTY] and (name in spelled or (spelled and not each[True]))
    ]
    return (*(f"{name}:=NA" for name in unknown), *config.label_map)


def _mark(cell: Any) -> bool | str | None:
    return None if is_unknown(cell) else _EMPTY if is_null(cell) else mark_in(cell)


def with_mapped_labels(row: Row, labels: Sequence[str], config: DataConfig, columns: Collection[str] = ()) -> Row:
    """Return the record with `data.label_map` applied to its label columns, or to `columns` if they are given."""
    if not config.label_map:
        return row
    columns = columns or (class_columns(tuple(row.values), tuple(labels)) if config.one_hot else [config.label_column])
    mapped = {n: _mapped(row.values[n], _entries(config.label_map, n)) for n in columns if n in row.values}
    return replace(row, values={**row.values, **mapped})


@lru_cache
def _entries(label_map: tuple[str, ...], column: str) -> Mapping[str | float, str]:
    """Return the new value by the key of the old one. An entry that begins with "COLUMN:" applies only there."""
    parts = (entry.removeprefix(f"{column}:").rpartition("=") for entry in label_map)
    return {_key(old): new.strip() for old, _, new in parts}


def _key(cell: Any) -> str | float:
    if is_null(cell):
        return normalize_name(spelling_of(cell)) if isinstance(cell, str) else ""
    number = number_in(cell)
    is_code = "," in str(cell) or re.match("0[0-9]", str(cell))
    return number if number is not None and number.is_integer() and not is_code else normalize_name(str(cell))


def _mapped(cell: Any, entries: Mapping[str | float, str]) -> Any:
    """Map a whole cell, or else each label that it lists."""
    if isinstance(cell, list | tuple):
        parts = [part if is_null(part) else entries.get(_key(part), part) for part in cell]
        return cell if parts == list(cell) else parts
    if (key := _key(cell)) in entries or not isinstance(cell, str):
        return entries.get(key, cell)
    if cell.lstrip().startswith("[") and isinstance(listed := parse_literal(cell), list):
        return cell if (found := _mapped(listed, entries)) is listed else found
    parts = re.split(r"([;|,\n])", cell)
    text = "".join(entries.get(_key(part), part) if part.strip() else part for part in parts)
    return cell if text == cell else text
