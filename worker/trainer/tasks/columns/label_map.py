"""Replacement of label values before they are read: `data.label_map`, and the conventions of well-known datasets."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from raflora.common.tasks import Target, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import Row, is_null, parse_literal, spelling_of
from raflora.worker.trainer.tasks.columns.one_hot import class_columns, is_unknown, mark_in, number_in

_NO_FINDING = "no finding"  # how NIH ChestX-ray14 writes an empty list


def label_map_for(task: str, labels: Sequence[str], rows: Sequence[Row], config: DataConfig) -> tuple[str, ...]:
    """Return `data.label_map`, after the entries that follow from the conventions of a multi-label table."""
    if task_spec(task).target is not Target.LABEL_SET:
        return config.label_map
    if not config.one_hot:
        return (*([] if _NO_FINDING in map(normalize_name, labels) else [f"{_NO_FINDING}="]), *config.label_map)
    cells = [row.values[name] for row in rows for name in class_columns(tuple(row.values), tuple(labels))]
    has_empty = any(is_null(cell) and not is_unknown(cell) for cell in cells)
    has_zero = any(mark_in(cell) is False and not is_null(cell, may_lack=True) for cell in cells)
    has_minus = any(number_in(cell) == -1 for cell in cells)
    if has_minus and not (has_zero or has_empty):  # 1 and -1, as in CelebA
        return ("-1=0", *config.label_map)
    # pandas writes a missing value as an empty cell. CheXpert has -1 for it, and leaves unmentioned findings empty.
    return ("=NA", *config.label_map) if has_empty and has_zero and not has_minus else config.label_map


def with_mapped_labels(row: Row, labels: Sequence[str], config: DataConfig, columns: Collection[str] = ()) -> Row:
    """Return the record with `data.label_map` applied to its label columns, or to `columns` if they are given."""
    if not config.label_map:
        return row
    columns = columns or (class_columns(tuple(row.values), tuple(labels)) if config.one_hot else [config.label_column])
    mapped = {name: _mapped(row.values[name], _entries(config.label_map)) for name in columns if name in row.values}
    return replace(row, values={**row.values, **mapped})


@lru_cache
def _entries(label_map: tuple[str, ...]) -> Mapping[str | float, str]:
    return {_key(old): new.strip() for old, _, new in (entry.rpartition("=") for entry in label_map)}


def _key(cell: Any) -> str | float:
    if is_null(cell):
        return normalize_name(spelling_of(cell)) if isinstance(cell, str) else ""
    number = number_in(cell)
    is_code = "," in str(cell) or re.match("0[0-9]", str(cell))
    return number if number is not None and number.is_integer() and not is_code else normalize_name(str(cell))


def _mapped(cell: Any, entries: Mapping[str | float, str]) -> Any:
    """Map a whole cell, or else each label that it lists."""
    if isinstance(cell, list | tuple):
        parts = [entries.get(_key(part), part) for part in cell]
        return cell if parts == list(cell) else parts
    if (key := _key(cell)) in entries or not isinstance(cell, str):
        return entries.get(key, cell)
    if cell.lstrip().startswith("[") and isinstance(listed := parse_literal(cell), list):
        return cell if (found := _mapped(listed, entries)) is listed else found
    parts = re.split(r"([;|,\n])", cell)
    text = "".join(entries.get(_key(part), part) if part.strip() else part for part in parts)
    return cell if text == cell else text
