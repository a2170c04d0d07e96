"""Tables with one column of 0 and 1 for each class, as pandas' get_dummies writes them (`data.one_hot`)."""

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, NoValue, NumberText, Row, is_null

_MARKS = {
    **dict.fromkeys(("true", "t", "yes", "y", "x", "wahr", "vrai"), True),
    **dict.fromkeys(("false", "f", "no", "n", "falsch", "faux"), False),
}
_UNKNOWN = frozenset({"na", "n/a", "n.a.", "nan", "?", ".", "unknown", "uncertain", "not assessed", "missing"})
_EXCEL_ERROR = re.compile(r"#(NULL|DIV/0|VALUE|REF|NUM|SPILL|CALC)!|#NAME\?")
_NEGATIONS = frozenset({"no", "not", "non", "without"})


def is_unknown(cell: Any) -> bool:
    """Return whether a cell says that its value is unknown, as NA and #REF! do. An empty cell does not."""
    if not isinstance(cell, str) or not cell.strip():
        return isinstance(cell, NoValue)
    return is_null(cell, may_lack=True) or cell.strip().lower() in _UNKNOWN or bool(_EXCEL_ERROR.fullmatch(cell))


def number_in(cell: Any) -> float | None:
    """Return the number in a cell, or None if it holds something else."""
    try:
        return float(cell if isinstance(cell, NumberText) else normalize_name(str(cell)).replace(",", "."))
    except ValueError:
        return None


def mark_in(cell: Any) -> bool | None:
    """Return whether a cell marks its class, or None if it holds something else. An empty cell marks nothing."""
    if is_null(cell, may_lack=True):
        return False
    number = number_in(cell)
    return _MARKS.get(normalize_name(str(cell))) if number is None else {0.0: False, 1.0: True}.get(number)


def is_masked(cell: Any) -> bool:
    """Return whether a label's own column leaves open if the label applies. CheXpert writes -1 for "uncertain"."""
    return is_unknown(cell) or number_in(cell) == -1


@lru_cache
def class_columns(names: tuple[str, ...], labels: tuple[str, ...]) -> Mapping[str, int]:
    """Return the class index of each column that is named after a class, with or without a prefix ("label_lung")."""
    classes = sorted(((_words(label), number) for number, label in enumerate(labels)), key=lambda each: -len(each[0]))
    by_prefix: dict[tuple[str, ...], dict[str, int]] = {}
    for name in names:
        words = _words(name)
        for label, number in classes:
            if label and words[-len(label) :] == label:
                if _NEGATIONS.isdisjoint(prefix := words[: -len(label)]):
                    by_prefix.setdefault(prefix, {})[name] = number
                break
    # Columns with another prefix, such as predicted_lung beside lung, are not part of the same label.
    return max(sorted(by_prefix.items()), key=lambda group: len(group[1]), default=((), {}))[1]


def indicator_columns(rows: Sequence[Row], names: Iterable[str], labels: Sequence[str]) -> Mapping[str, int]:
    """Return the class columns among `names` if most of their cells are marks, and otherwise none."""
    columns = class_columns(tuple(names), tuple(labels))
    marks = [mark_in(cell) for row in rows for name in columns if not is_masked(cell := row.values.get(name))]
    return columns if any(marks) and 2 * marks.count(None) < len(marks) else {}


def are_exclusive(rows: Sequence[Row], names: Sequence[str]) -> bool:
    """Return whether these columns hold only marks, and most records mark exactly one of them."""
    marks = [[mark_in(row.values.get(name)) for name in names] for row in rows]
    return all(None not in each for each in marks) and 2 * sum(each.count(True) == 1 for each in marks) > len(marks)


def marks_of(row: Row, labels: Sequence[str], *, may_mask: bool = False) -> Mapping[int, bool | None]:
    """Return whether the record marks each class that has a column, by class index. Raises DataError.

    With `may_mask`, the mark of a class is None if it is unknown.
    """
    columns = class_columns(tuple(row.values), tuple(labels))
    if not columns:
        raise DataError(
            f"{row.where}: data.one_hot is set, but no column is named after a class ({', '.join(labels)}); the "
            f"columns are {', '.join(row.values)}"
        )
    marks = {name: mark_in(row.values[name]) for name in columns if not (may_mask and is_masked(row.values[name]))}
    for name, mark in marks.items():
        if mark is None:
            raise DataError(
                f"{row.where}: column {name!r} holds {row.values[name]!r:.60}; 0 or 1 is expected, or "
                "map it with data.label_map"
            )
    marked = {columns[name] for name, mark in marks.items() if mark}
    known = {columns[name] for name in marks}
    return {index: index in marked if index in known else None for index in columns.values()}


def marked_class(row: Row, labels: Sequence[str]) -> int:
    """Return the index of the class that the record marks. Raises DataError unless it marks exactly one."""
    marks_of(row, labels)
    columns = class_columns(tuple(row.values), tuple(labels))
    marked = [name for name in columns if mark_in(row.values[name])]
    if len(marked) == 1:
        return columns[marked[0]]
    if marked:
        raise DataError(
            f"{row.where}: columns {' and '.join(marked)} are marked, but a record has exactly one class; for "
            'multi-label data, the operator must choose the task "multi-label-classification"'
        )
    first = next(iter(columns))
    if len(labels) == 2 and len(columns) == 1 and not is_null(row.values[first], may_lack=True):
        return 1 - columns[first]
    raise DataError(
        f"{row.where}: none of the columns {', '.join(columns)} is marked; mark one or remove the record, or set "
        "data.skip_empty = true to skip and count such records"
    )


def is_unmarked(row: Row, labels: Sequence[str]) -> bool:
    """Return whether the record has no class. With two classes, 0 in the only class column means the other class."""
    cells = [row.values[name] for name in class_columns(tuple(row.values), tuple(labels))]
    if len(labels) == 2 and len(cells) == 1:
        return is_null(cells[0], may_lack=True)
    return all(mark_in(cell) is False for cell in cells)


def _words(name: str) -> tuple[str, ...]:
    return tuple(word for word in re.split(r"[\s_:./=-]+", normalize_name(name)) if word)
