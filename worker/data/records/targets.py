"""Reading of what a model with a head learns from a record: a class, a set of labels, or a number. No torch."""

import math
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any, Protocol

import structlog

from raflora.common.lora.target_range import target_range
from raflora.common.reports.counting import UNKNOWN
from raflora.common.tasks import Target, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.data.data_warnings import warn_missing_classes
from raflora.worker.data.records.labels import LabelColumn, Labels
from raflora.worker.data.records.one_hot import class_columns, is_masked, is_unknown, is_unmarked, marks_of
from raflora.worker.readers.rows import DataError, NumberText, Row, is_null, parse_literal, spelling_of, unwrapped

_DELIMITERS = (r"[;|\n]", r"[;|\n,]", r"[;|,\s]")  # tried in this order, because a name may contain a comma or a space
_MAX_FRACTION = 2  # a target whose range ends here or below is a fraction or a ratio, so 60% is 0.6
_SPACED_GROUP = re.compile(r"(?<=[0-9])[ '\u2019\u00a0\u202f\u2009](?=[0-9]{3}(?![0-9]))")
_ASK_SEPARATOR = (
    """say which character starts the decimals: --set 'data.decimal_separator=","' or """
    """--set 'data.decimal_separator="."'"""
)
_MAX_STANDARD_UNITS = 42.0  # ten times the range's width beyond either end; a larger value is in another unit

log = structlog.get_logger()


class TargetReader(Protocol):
    """The reader of one kind of target."""

    def value(self, row: Row) -> Any:
        """Return the record's target as the `labels` of an example. Raises DataError."""

    def is_given(self, row: Row) -> bool:
        """Return whether a record to predict comes with a target."""

    def shown(self, row: Row) -> str:
        """Return the record's target as it is understood, for people. Raises DataError."""

    def look_at(self, rows: Sequence[Row]) -> None:  # noqa: ARG002
        """Learn the conventions of a column from all of its cells, before any is read."""
        return

    def count(self, rows: Sequence[Row], *, is_training: bool) -> tuple[int, ...]:
        """Return the number of records of each label, if there are labels, and warn about what is unusual."""


def target_reader(task: str, labels: Sequence[str], config: DataConfig) -> TargetReader:
    """Return the reader for a task with a head."""
    readers: Mapping[Target, Any] = {Target.LABEL_SET: LabelSetReader, Target.NUMBER: NumberReader}
    reader: TargetReader = readers.get(task_spec(task).target, ClassReader)(labels, config)
    return reader


class ClassReader(TargetReader):
    """One class per record, as its index."""

    def __init__(self, labels: Sequence[str], config: DataConfig) -> None:
        self._labels = Labels(labels)
        self._config = config
        self._column = LabelColumn(config.label_column, labels, one_hot=config.one_hot)

    def value(self, row: Row) -> int:
        """See TargetReader."""
        return self._column.number(row)

    def is_given(self, row: Row) -> bool:
        """See TargetReader."""
        if self._config.one_hot:
            return not is_unmarked(row, self._labels.names)
        cell = row.values.get(self._config.label_column)
        is_class = isinstance(cell, str) and self._labels.named_by(cell) is not None  # a class may be called "NA"
        return is_class or not is_null(cell, may_lack=True)

    def shown(self, row: Row) -> str:
        """See TargetReader."""
        return self._labels.names[self.value(row)]

    def count(self, rows: Sequence[Row], *, is_training: bool) -> tuple[int, ...]:
        """See TargetReader."""
        return _counted(Counter(map(self.value, rows)), self._labels.names, is_training=is_training)


class LabelSetReader(TargetReader):
    """Any number of labels per record, as 0, 1 or UNKNOWN for each label. An empty list means that none applies."""

    def __init__(self, labels: Sequence[str], config: DataConfig) -> None:
        self._labels = Labels(labels)
        self._config = config

    def value(self, row: Row) -> list[float]:
        """See TargetReader."""
        found = self.indices(row)
        unknown = self.unknown(row)
        return [UNKNOWN if index in unknown else float(index in found) for index in range(len(self._labels.names))]

    def is_given(self, row: Row) -> bool:
        """See TargetReader."""
        if self._config.one_hot:
            return bool(class_columns(tuple(row.values), self._labels.names)) and not self.is_missing(row)
        return self._config.label_column in row.values and not self.is_missing(row)

    def is_missing(self, row: Row) -> bool:
        """Return whether all of the record's labels are unknown."""
        return len(self.unknown(row)) == len(self._labels.names)

    def unknown(self, row: Row) -> Mapping[int, str]:
        """Return the indices of the labels that may or may not apply, each with what its cell holds, such as NA."""
        if self._config.one_hot:
            cells = {n: row.values[name] for name, n in class_columns(tuple(row.values), self._labels.names).items()}
            return {index: spelling_of(cell) for index, cell in cells.items() if is_masked(cell)}
        cell = unwrapped(row.values.get(self._config.label_column))
        is_missing = is_unknown(cell) and not self._is_label(cell)
        return dict.fromkeys(range(len(self._labels.names)) if is_missing else (), spelling_of(cell))

    def shown(self, row: Row) -> str:
        """See TargetReader."""
        names = self._labels.names
        unknown = [f"({names[index]} unknown)" for index in self.unknown(row)]
        return "; ".join([*(names[index] for index in sorted(self.indices(row))), *unknown]) or "(no label)"

    def count(self, rows: Sequence[Row], *, is_training: bool) -> tuple[int, ...]:
        """See TargetReader."""
        counts = Counter(index for row in rows for index in self.indices(row))
        return _counted(counts, self._labels.names, is_training=is_training)

    def indices(self, row: Row) -> set[int]:
        """Return the indices of the record's labels. Raises DataError."""
        column = self._config.label_column
        names = self._labels.names
        if self._config.one_hot:
            marks = marks_of(row, names, may_mask=True)
            if missing := [name for index, name in enumerate(names) if index not in marks]:
                raise DataError(f"{row.where}: there is no column for the label {missing[0]!r}; add one with 0 and 1")
            return {index for index, is_marked in marks.items() if is_marked}
        if column not in row.values:
            raise DataError(f"{row.where}: column {column!r} {row.why_missing(column)}")
        if self.is_missing(row):
            return set()
        parts = self._parts(row.values[column])
        # Only names count: as indices, [0, 1] could be two labels or a mark for each label.
        found = [self._labels.named_by(part, may_be_place=False) for part in parts]
        if None in found:
            raise DataError(
                f"{row.where}: column {column!r} holds {parts[found.index(None)]!r:.60}, which is none of the "
                f"federation's labels ({', '.join(names):.200}); list label names, separated by ; or |, or map "
                "other values with data.label_map"
            )
        if len(set(found)) < len(found):
            raise DataError(
                f"{row.where}: column {column!r} holds {row.values[column]!r:.60}, which names a label twice; list "
                "each label that applies once, or give each label its own column of 0 and 1"
            )
        return {index for index in found if index is not None}

    def _parts(self, cell: Any) -> Sequence[Any]:
        if isinstance(cell, str) and cell.lstrip()[:1] in ("[", "{", "(") and not self._is_label(cell):
            # numpy writes ['a' 'b'], which Python would read as one string, and PostgreSQL writes {a,b}.
            parsed = parse_literal(re.sub(r"'\s+'", "', '", cell.strip()))
            cell = cell.strip()[1:-1].replace('"', "") if isinstance(parsed, str) else parsed
        cell = unwrapped(cell)
        if isinstance(cell, list | tuple | set):
            return [part for part in cell if not is_null(part)]
        if self._is_label(cell):
            return [cell]
        if is_null(cell, may_lack=True) or cell == {}:
            return []
        splits = [[part.strip() for part in re.split(each, str(cell)) if part.strip()] for each in _DELIMITERS]
        return next((parts for parts in splits if all(map(self._is_label, parts))), splits[1])

    def _is_label(self, cell: Any) -> bool:
        if isinstance(cell, str) and "," in cell and readings_of(cell):  # 2,0 lists two codes; it is not the code 2
            return cell.strip() in self._labels.names
        if is_null(cell):
            return cell in self._labels.names  # a label may be called "NULL"
        return self._labels.named_by(cell, may_be_place=False) is not None


class NumberReader(TargetReader):
    """A number per record, in standard units."""

    def __init__(self, labels: Sequence[str], config: DataConfig) -> None:
        self._range = target_range(labels)
        self._column = config.label_column
        self._separator: str | None = config.decimal_separator
        self._seen = set[str]()  # the cells of earlier splits, as long as they do not settle the separator

    def value(self, row: Row) -> list[float]:
        """See TargetReader."""
        scale = self._range
        number = self.number(row)
        if abs(standard := (number - scale.center) / scale.unit) > _MAX_STANDARD_UNITS:
            raise DataError(
                f"{row.where}: column {self._column!r} holds {number:g}, far outside the federation's range of "
                f"{scale.low:g} to {scale.high:g}; check the unit, and remove codes for missing values"
            )
        return [standard]

    def is_given(self, row: Row) -> bool:
        """See TargetReader."""
        return not is_null(row.values.get(self._column), may_lack=True)

    def shown(self, row: Row) -> str:
        """See TargetReader."""
        return f"{self.number(row):.10g}"

    def look_at(self, rows: Sequence[Row]) -> None:
        """See TargetReader. Raises DataError if a cell's value is unclear, or differs from that in an earlier split."""
        if self._separator is not None:
            return
        cells = self._seen | number_texts(rows, self._column)
        separator = separator_in(cells, self._column)
        if separator == "," and (read := _first_ambiguous(self._seen)):
            raise DataError(
                f"column {self._column!r}: {read!r} was read with a decimal point, but later records have decimal "
                f"commas; {_ASK_SEPARATOR}"
            )
        self._separator = separator
        self._seen = set() if separator else cells

    def count(self, rows: Sequence[Row], *, is_training: bool) -> tuple[int, ...]:
        """See TargetReader."""
        scale = self._range
        if percents := [row for row in rows if _is_percent(unwrapped(row.values.get(self._column)))]:
            why = f"{percents[0][self._column]} is read as {self.shown(percents[0])}, to suit the federation's range"
            log.warning("targets in percent", records=len(percents), of=len(rows), why=why)
        outside = sum(not scale.low <= self.number(row) <= scale.high for row in rows)
        if outside and is_training:
            why = f"they are trained on as they are; the range is {scale.low:g} to {scale.high:g}"
            log.warning("targets outside the federation's range", records=outside, of=len(rows), why=why)
        return ()

    def number(self, row: Row) -> float:
        """Return the record's target in its own units. Raises DataError."""
        cell = unwrapped(row[self._column])
        found = readings_of(cell)
        where = f"{row.where}: column {self._column!r} holds {cell!r:.60}"
        if _is_percent(cell) and self._range.high <= _MAX_FRACTION:
            found = {separator: number / 100 for separator, number in found.items()}
        if not found:
            raise DataError(f"{where}; a finite number without a unit is expected")
        if self._separator is not None and self._separator not in found:
            raise DataError(f"{where}, but the column's decimal separator is {self._separator!r}")
        if self._separator is None and len(set(found.values())) > 1 and "," in cell:
            raise DataError(f"{where}, which may mean {found[',']:g} or {found['.']:g}; {_ASK_SEPARATOR}")
        return found[self._separator or next(iter(found))]


def _is_percent(cell: Any) -> bool:
    return isinstance(cell, str) and "%" in cell


def number_texts(rows: Sequence[Row], column: str) -> set[str]:
    """Return the column's cells whose value may depend on the decimal separator."""
    cells = (unwrapped(row.values.get(column)) for row in rows)
    return {cell for cell in cells if isinstance(cell, str) and not isinstance(cell, NumberText)}


def separator_in(cells: Collection[str], column: str) -> str | None:
    """Return the decimal separator of the cells that can be read in only one way, if there are any and they agree.

    Raises DataError if they disagree and another cell can be read in two ways.
    """
    clear = {next(iter(found)): cell for cell in sorted(cells) if len(found := readings_of(cell)) == 1}
    if len(clear) > 1 and (unclear := _first_ambiguous(cells)):
        raise DataError(
            f"column {column!r} holds both {clear[',']!r:.60} and {clear['.']!r:.60}, so {unclear!r} has two possible "
            "values; write all of its numbers with the same decimal separator"
        )
    return next(iter(clear)) if len(clear) == 1 else None


def _first_ambiguous(cells: Collection[str]) -> str:
    return min((cell for cell in cells if len(set(readings_of(cell).values())) > 1), default="")


def readings_of(cell: Any) -> Mapping[str, float]:
    """Return a cell's finite value under each decimal separator with which it is a number, the point first."""
    if isinstance(cell, int | float | Decimal | NumberText) and not isinstance(cell, bool):
        with suppress(OverflowError, ValueError):
            return dict.fromkeys(".,", float(cell)) if math.isfinite(float(cell)) else {}
    text = cell.strip().removesuffix("%").strip() if isinstance(cell, str) else ""
    text = _SPACED_GROUP.sub("", text).replace("\u2212", "-")
    found = {}
    for point, group in (".,", ",."):
        whole = f"[0-9]*|[1-9][0-9]{{0,2}}(?:[{group}][0-9]{{3}})+"
        if re.fullmatch(f"[-+]?(?=[{point}]?[0-9])(?:{whole})(?:[{point}][0-9]*)?(?:[eE][-+]?[0-9]+)?", text):
            found[point] = float(text.replace(group, "").replace(point, "."))
    return {point: number for point, number in found.items() if math.isfinite(number)}


def _counted(counts: Counter[int], names: Sequence[str], *, is_training: bool) -> tuple[int, ...]:
    warn_missing_classes({names[index] for index in counts}, names, is_training=is_training)
    return tuple(counts[index] for index in range(len(names)))
