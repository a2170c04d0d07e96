"""This site's data: finds its records, splits them, and has every one prepared as an example.

Nothing here sends anything. How files become rows stands in worker/tables. Every complaint names file, row and column.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, TypeAlias, overload, runtime_checkable

import numpy as np

from raflora.worker.config import DataConfig, nothing_at
from raflora.worker.readers.names import Columns
from raflora.worker.readers.parquet_rows import class_named
from raflora.worker.readers.reading import FILE_KINDS, kind_of, read_rows
from raflora.worker.readers.rows import ClassName, DataError, Row
from raflora.worker.readers.verdicts import standing
from raflora.worker.trainer.tasks.hold_out import Given, Mark, divide, tell_shared
from raflora.worker.trainer.tasks.images.class_folders import holds_classes, passed_over, pictures_of
from raflora.worker.trainer.tasks.remarks import tell_passed_over

Example: TypeAlias = Mapping[str, Any]  # what the task's collator takes
KEEP_BYTES = 1 << 30  # of prepared examples, where they are prepared on access
_HUB_BATCH_ROWS = 1024
_READ_BESIDE = {
    "answer_column": ("choices_column",),
    "label_column": ("text_column", "image_column", "feature_column"),
}


@dataclass(frozen=True)
class Prepared:
    """What a task made of records."""

    examples: Sequence[Example]
    num_records: int  # that are in them: a task may leave some out, or make one example of several


class Prepares(Protocol):
    """What makes examples of records: the preparation of a task."""

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> Prepared:
        """The records as examples, at least one. Raises DataError for the first that cannot be used."""
        ...


@runtime_checkable
class FindsCopies(Protocol):
    """What a preparation can do besides: tell which records are copies of each other, whatever their labels say."""

    def given(self, rows: Sequence[Row]) -> Sequence[Mark]:
        """What the model is given of each, the same for copies; None for a record of which it cannot be told."""
        ...


@dataclass(frozen=True)
class LocalData:
    """The examples of this site, ready for the model."""

    train: Sequence[Example]  # none at an evaluator
    test: Sequence[Example]
    test_rows: Sequence[Row] = ()  # what the test examples were made of, for answers that are generated or chosen
    num_packed: int = 0  # records in `train`, if an example holds several

    @property
    def num_examples(self) -> int:
        """Records that are trained on: this site's weight."""
        return self.num_packed or len(self.train)


class ExamplesOnAccess(Sequence[Example]):
    """Examples that are prepared when they are needed, and kept while there is room for them.

    `check` sees every record at once and cheaply; what only `prepare` can find is found when the example is needed.
    """

    def __init__(
        self,
        rows: Sequence[Row],
        *,
        check: Callable[[Row], None],
        prepare: Callable[[Row], Example],
        keep_bytes: int = KEEP_BYTES,
    ) -> None:
        for row in rows:
            check(row)
        self._rows = rows
        self._prepare = prepare
        self._room = keep_bytes
        self._kept: dict[int, Example] = {}

    def __len__(self) -> int:
        """How many records there are."""
        return len(self._rows)

    @overload
    def __getitem__(self, index: int) -> Example: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Example]: ...
    def __getitem__(self, index: int | slice) -> Example | Sequence[Example]:
        """One example, or some. Raises DataError if a record turns out to be unusable."""
        if isinstance(index, slice):
            return [self[number] for number in range(*index.indices(len(self)))]
        number = range(len(self))[index]  # also what counts from the end, and IndexError
        if number in self._kept:
            return self._kept[number]
        example = self._prepare(self._rows[number])
        size = sum(getattr(value, "nbytes", 0) for value in example.values())
        if size <= self._room:
            self._room -= size
            self._kept[number] = example
        return example


def load_data(config: DataConfig, preparation: Prepares, *, seed: int, offline: bool) -> LocalData:
    """Reads everything and has it prepared. Without `config.test` a part is held out, chosen by `seed` alone.

    Without `config.train` there is nothing to train on. Raises DataError for the first row that cannot be used.
    """
    if not config.train and config.test is None:
        raise DataError("data.train and data.test: neither is set, so there is nothing to train or evaluate on")
    rows = _records(config, config.train, config.train_split, offline=offline) if config.train else []
    rows = _sample(rows, config.max_examples, seed)
    given: Given = preparation.given if isinstance(preparation, FindsCopies) else lambda rows: [None] * len(rows)
    if config.test is not None:
        test = _sample(_records(config, config.test, config.test_split, offline=offline), config.max_examples, seed)
    else:
        rows, test = divide(rows, config, given, _permutation(len(rows), seed).tolist())
    train = preparation.examples(rows, is_training=True) if rows else Prepared((), 0)
    if rows and config.test is not None:
        tell_shared(rows, test, config, given)
    packed = train.num_records if train.num_records != len(train.examples) else 0
    return LocalData(train.examples, preparation.examples(test, is_training=False).examples, test, packed)


def read_first(config: DataConfig, *, offline: bool) -> Row:
    """The first record of the training data, or of an evaluator's. Raises DataError."""
    source, split = (config.train, config.train_split) if config.train else (config.test or "", config.test_split)
    path = Path(source).expanduser()
    if kind_of(path) in FILE_KINDS:
        for row in read_rows(path, columns_of(config)):
            return row
    first = split if "[" in split else f"{split}[:1]"  # a part of a part cannot be named
    return read_source(source, config.subset, first, offline=offline, asked=columns_of(config))[0]


def columns_of(config: DataConfig) -> frozenset[str]:
    """The columns that some kind of task looks for by these settings."""
    return frozenset(str(value) for key, value in config if key.endswith("_column") and value)


def read_source(
    source: str, subset: str | None, split: str, *, offline: bool, asked: Collection[str] = ()
) -> list[Row]:
    """The records of a file or of a hub data set's split, at least one. Raises DataError.

    `asked` are the columns that somebody looks for, as read_rows takes them.
    """
    path = Path(source).expanduser()
    if kind_of(path) in FILE_KINDS:
        rows = list(read_rows(path, asked))
    elif path.is_file():
        raise DataError(
            f"{path}: a file that ends in {', '.join(FILE_KINDS)} is expected; a spreadsheet can be saved as CSV UTF-8"
        )
    elif path.is_dir() and holds_classes(path, tables=FILE_KINDS):
        rows = _pictures(path, split)
    else:
        rows = _hub_rows(source, subset, split, offline, asked)
    if not rows:
        raise DataError(
            f"{source}: holds no records, so there is nothing to train or evaluate on; put records into it, or name "
            "another file or data set with data.train and data.test"
        )
    return rows


def _records(config: DataConfig, source: str, split: str, *, offline: bool) -> list[Row]:
    """Those that stand."""
    rows = read_source(source, config.subset, split, offline=offline, asked=columns_of(config))
    return standing(rows, _columns_with_content(config, rows[0].values))


def _columns_with_content(config: DataConfig, there: Collection[str]) -> frozenset[str]:
    """Those that [data] names. Two are read only beside others, and else may say whether a record stands.

    Prodigy calls its verdict "answer", and trl what people thought of a response "label".
    """
    named = {str(value) for key, value in config if key.endswith("_column") and key not in _READ_BESIDE}
    return frozenset(named).union(
        str(getattr(config, key))
        for key, others in _READ_BESIDE.items()
        if any(getattr(config, other) in there for other in others)
    )


def _pictures(folder: Path, split: str) -> list[Row]:
    """Those of a folder with a folder for each class, with the columns `image` and `label`."""
    part, is_slice, _ = split.partition("[")
    try:
        found = pictures_of(folder, part)
        if is_slice:
            found = _sliced(found, part, split)
    except (LookupError, ValueError, AssertionError) as error:
        raise DataError(str(error) or f"{folder}: there is no {split!r}") from None
    tell_passed_over(passed_over(folder))
    return [Row(str(path), path.parent, {"image": path.name, "label": ClassName(name)}) for path, name in found]


def _sliced(found: list[tuple[Path, str]], part: str, split: str) -> list[tuple[Path, str]]:
    """The slice that `train[:80%]` names, as for data sets of the hub."""
    from datasets import ReadInstruction  # noqa: PLC0415 # seconds that whole folders do not need

    return [
        picture
        for piece in ReadInstruction.from_spec(split).to_absolute({part: len(found)})
        for picture in found[piece.from_ : piece.to]
    ]


def _sample(rows: list[Row], most: int | None, seed: int) -> list[Row]:
    if most is None or len(rows) <= most:
        return rows
    # A sample, not the first ones: files are often sorted by label.
    return [rows[i] for i in np.sort(_permutation(len(rows), seed)[:most])]


def _permutation(count: int, seed: int) -> np.ndarray[Any, np.dtype[np.int64]]:
    return np.random.Generator(np.random.PCG64(seed)).permutation(count)


def _hub_rows(source: str, subset: str | None, split: str, offline: bool, asked: Collection[str]) -> list[Row]:
    import datasets  # noqa: PLC0415 # seconds that local files do not need

    if offline:
        datasets.config.HF_HUB_OFFLINE = True
    try:
        found = datasets.load_dataset(source, name=subset, split=split)
    except Exception as error:
        # The library raises its own, the network's and plain errors; to the site all mean the same.
        nowhere = "" if Path(source).expanduser().exists() else f"{nothing_at(source)}; "
        raise DataError(
            f"{source}: neither a file that ends in {', '.join(FILE_KINDS)} nor a data set that can be loaded: "
            f"{nowhere}{error}"
        ) from error
    for name, feature in found.features.items():
        if isinstance(feature, datasets.Image):  # bytes, so that there is one way to decode an image
            found = found.cast_column(name, datasets.Image(decode=False))
    inner = {
        name: getattr(feature, "feature", feature) for name, feature in found.features.items()
    }  # of a list's cells
    class_names = {n: f.names for n, f in inner.items() if isinstance(f, datasets.ClassLabel) and f.names}
    names, rows = Columns(asked).named(tuple(found.column_names)), list[Row]()
    for batch in found.iter(batch_size=_HUB_BATCH_ROWS):
        cells = (class_named(batch[name], class_names.get(name, ())) for name in found.column_names)
        for values in zip(*cells, strict=True):
            where = f"{source} ({split}), row {len(rows) + 1}"
            rows.append(Row(where, Path(), dict(zip(names, values, strict=True))))
    return rows
