"""Selection of a split's records by a column such as `split`. A record's own cells decide, and no other record."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from raflora.worker.config import DataConfig
from raflora.worker.data.columns.checks import setting
from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, Row, is_null
from raflora.worker.readers.split_marks import (
    TRAIN,
    is_split_key,
    is_unclear_flag,
    mark_of,
    split_in_cell,
    split_in_path,
    words_of,
)

_MAX_VALUES = 12  # that are remembered of a column
_MAX_COLUMNS = 1000  # an object's keys may be data
_MAX_PATH = 400  # characters; a longer cell holds the image itself
_MAX_CHARACTERS = 40  # of a split's name


class SplitColumn:
    """One pass over records, which counts those of other splits and notes what is doubtful."""

    def __init__(self, config: DataConfig, splits: Sequence[str]) -> None:
        self.left_out = Counter[str]()  # records by the column and the split that it marks
        self._num_records = 0
        self._has_column = False
        self._config = config
        self._wanted = {_split_named(name) for name in splits}
        if config.split_column is None:
            self._wanted = {mark_of(name).split or TRAIN for name in splits}
        content = (name for key, name in config if key.endswith("_column") and name)
        self._taken = set(map(normalize_name, (*content, *config.ignore_columns, *config.option_columns)))
        self._folders = defaultdict[str, set[str]](set)  # the splits in the paths of images and recordings
        self._values = defaultdict[str, set[str]](set)

    def keeps(self, row: Row) -> bool:
        """Return whether the record belongs to the splits, or has no mark. A blank one means training."""
        self._num_records += 1
        if column := self._config.split_column:
            cell = row.values.get(column)
            self._has_column |= cell is not None
            marks = [(column, TRAIN if is_null(cell) else _split_named(str(cell)))]
        else:
            cells = list(self._short_cells(row.values))
            self._remember(cells)
            self._remember_folders(row)
            marks = [(name, split_in_cell(name.rpartition(".")[2], value)) for name, value in cells]
        if not (marks := [mark for mark in marks if mark[1]]):
            return TRAIN in self._wanted or not any(
                is_split_key(name) and is_null(cell) for name, cell in row.values.items()
            )
        column, split = min(marks, key=lambda mark: mark[1] == TRAIN)
        if split in self._wanted:
            return True
        self.left_out[f"marked as {split!r:.{_MAX_CHARACTERS}} in column {column!r}"] += 1
        return False

    def check(self, source: str) -> None:
        """Raise DataError if a column of the records so far may or may not mark their split."""
        if self._config.split_column and not self._has_column:
            raise DataError(f"{source}: data.split_column: no record has the column {self._config.split_column!r}")
        for name, splits in self._folders.items():
            if TRAIN in splits and len(splits) > 1:
                raise DataError(
                    f"{source}: column {name!r} names files in the folders of several splits; to train only on those "
                    f"of the training split: {setting('split_column', name)}; on all: {setting('train_split', 'all')}"
                )
        for name, values in self._values.items():
            if _is_doubtful(name.rpartition(".")[2], values):
                ignore = setting("ignore_columns", [*self._config.ignore_columns, name])
                raise DataError(
                    f"{source}: column {name!r} may mark test records ({', '.join(sorted(values))}); to train only on "
                    f"those whose value is in data.train_split, such as train or 0+1: {setting('split_column', name)}; "
                    f"to train on all: {ignore}"
                )

    def check_some_kept(self, source: str, key: str) -> None:
        """Raise DataError if all records belong to other splits than the one in this key of [data]."""
        if self._num_records == self.left_out.total() > 0:
            found = "; ".join(f"{count:,} are {why}" for why, count in self.left_out.most_common(_MAX_VALUES))
            raise DataError(f"{source}: no record is in the selected split: {found}; select one with data.{key}")

    def _short_cells(self, values: Mapping[str, Any], outer: str = "") -> Iterator[tuple[str, str]]:
        for key, cell in values.items():
            if normalize_name(name := f"{outer}{key}") in self._taken:
                continue
            if not outer and isinstance(inner := _object_in(cell), dict):
                yield from self._short_cells(inner, f"{name}.")
            elif isinstance(cell, str | int | float) and not is_null(cell, may_lack=True):
                text = str(cell).strip()
                yield name, text if len(text) <= _MAX_CHARACTERS else "..."

    def _remember_folders(self, row: Row) -> None:
        for name in (self._config.image_column, self._config.audio_column):
            cell = row.values.get(name)
            if isinstance(cell, str) and len(cell) <= _MAX_PATH and (split := split_in_path(cell)):
                self._folders[name].add(split)

    def _remember(self, cells: Iterable[tuple[str, str]]) -> None:
        for name, value in cells:
            if name not in self._values and len(self._values) >= _MAX_COLUMNS:
                continue
            has_mark = is_split_key(name.rpartition(".")[2]) and mark_of(value).split not in ("", TRAIN)
            if len(self._values[name]) < _MAX_VALUES + has_mark:
                self._values[name].add(value)


def _object_in(cell: Any) -> Any:
    return decoded(cell) if isinstance(cell, str) and cell.startswith("{") else cell


def _split_named(value: str) -> str:
    mark = mark_of(value)
    return split_in_path(value) or (mark.split if mark.is_certain else normalize_name(value).removesuffix(".0"))


def _is_doubtful(key: str, values: set[str]) -> bool:
    splits = {mark_of(value).split for value in values}
    if is_split_key(key):
        has_unknown = not all(split_in_cell(key, value) for value in values)
        return has_unknown and (bool(splits - {"", TRAIN}) or ("split" in words_of(key) and len(values) > 1))
    if is_unclear_flag(key, values):
        return True
    certain = {mark_of(value).split for value in values if mark_of(value).is_certain}
    return TRAIN in certain and len(certain) > 1 and len(values) <= len(certain) + 1
