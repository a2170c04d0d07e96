"""Reading of an experiment's examples, with the labels or groups by which they are partitioned.

Data is read as a worker reads it (worker/data/loading.py). Images may also come from a zip file with one folder
per split and one subfolder per class, such as `train/cat/0001.jpg`. Subsamples of large files are the same for every
seed. This module does not tokenize or partition.
"""

import json
import math
from collections.abc import Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from zipfile import BadZipFile, ZipFile

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import ConfigError
from raflora.common.settings import DATA_VARIABLE, data_folder
from raflora.common.tasks import Target, task_spec
from raflora.common.text.text_files import read_text
from raflora.simulation.data import digits
from raflora.simulation.experiment import WITHOUT_CLASSES, ClientsSection, DataSection
from raflora.worker.data.loading import read_source
from raflora.worker.data.records.conversations import response_in
from raflora.worker.data.records.labels import LabelColumn, Labels
from raflora.worker.data.records.spans import spans_in
from raflora.worker.readers.reading import FILE_KINDS, kind_of, read_rows
from raflora.worker.readers.review_status import drop_rejected
from raflora.worker.readers.rows import ClassName, Row

DIGITS = "digits"
_PART_SEED = 77  # for the fixed subsamples of max_train and max_test


@dataclass(frozen=True)
class Corpus:
    """The rows of a dataset, or the subsample that is used."""

    rows: tuple[Row, ...]
    labels: NDArray[np.int64]  # [rows], class indices; group indices for tasks without classes
    groups: tuple[str, ...] | None  # each row's group, for partitioning by group
    class_names: tuple[str, ...]  # the tags, for named-entity recognition

    def __len__(self) -> int:
        return len(self.rows)

    def texts(self, column: str) -> list[str]:
        """Return a text column. Raises DataError for the first value that is not a text."""
        return [row.text(column) for row in self.rows]


@dataclass(frozen=True)
class DataLocator:
    """The search path for an experiment's data files."""

    data: DataSection
    experiment_folder: Path

    def find(self, name: Path, setting: str) -> Path:
        """Return the path of a data file. Raises ConfigError, listing the folders searched, if it does not exist."""
        name = name.expanduser()
        own = self.data.folder
        environment = data_folder()
        if own is not None:
            candidates = [self.experiment_folder / own.expanduser()]
        else:
            candidates = [folder for folder in (environment, self.experiment_folder) if folder is not None]
        for folder in candidates:
            if (folder / name).is_file():
                return folder / name
        raise ConfigError(
            f"{setting} {str(name)!r}: there is no such file. A relative path is resolved against data.folder "
            f"({own or 'not set'}), or else the environment variable {DATA_VARIABLE} "
            f"({environment or 'not set'}), or else the experiment's folder ({self.experiment_folder})"
        )


def read_train(place: DataLocator, clients: ClientsSection, *, offline: bool, task: str = "") -> Corpus:
    """Read the training data. Raises ConfigError or DataError."""
    if task in WITHOUT_CLASSES:
        return _unclassified(place, clients, task, offline=offline)
    rows, names = _rows_and_names(place, "train", offline, clients.group_column)
    corpus = _corpus(_subsample(rows, place.data.max_train), names, place.data.label_column)
    return replace(corpus, groups=_groups(corpus, place, clients))


def read_test(place: DataLocator, *, offline: bool, task: str = "") -> Corpus:
    """Read the test data. Raises ConfigError or DataError."""
    if task in WITHOUT_CLASSES:
        rows = _subsample(_drop_long_responses(_read(place, "test", offline, set()), place.data), place.data.max_test)
        return Corpus(rows, np.zeros(len(rows), dtype=np.int64), None, ())
    found, names = _rows_and_names(place, "test", offline)
    return _corpus(_subsample(found, place.data.max_test), names, place.data.label_column)


def _unclassified(place: DataLocator, clients: ClientsSection, task: str, *, offline: bool) -> Corpus:
    """Read training records that have no class. Their group replaces the label for partitioning."""
    column = clients.group_column
    spans = place.data.spans_column
    rows = _subsample(
        _drop_long_responses(_read(place, "train", offline, {column} - {""}), place.data), place.data.max_train
    )
    groups = tuple(str(row[column]) if column else "" for row in rows)
    tags = _class_names(place)
    if task_spec(task).target is Target.TAGS:
        kinds = {span.kind for row in rows for span in spans_in(row, row.text(place.data.text_column), spans)}
        tags = ("O", *(f"{letter}-{kind}" for kind in sorted(kinds) for letter in "BI"))
    return Corpus(rows, np.unique(groups, return_inverse=True)[1].astype(np.int64), groups if column else None, tags)


def _rows_and_names(
    place: DataLocator, part: str, offline: bool, group_column: str = ""
) -> tuple[Sequence[Row], tuple[str, ...]]:
    """Return all rows of a split ("train" or "test") and the class names."""
    data = place.data
    source = place.data.train if part == "train" else place.data.test
    if (data.train == DIGITS) != (data.test == DIGITS):
        raise ConfigError(f"data.train {data.train!r} and data.test {data.test!r}: both or neither must be {DIGITS!r}")
    if source == DIGITS:
        task = digits.digits_task()
        return _digit_rows(task.sites if part == "train" else task.test, data), digits.LABELS
    names = _class_names(place)
    asked = {data.text_column, data.image_column, data.label_column, group_column} - {""}
    rows = _read(place, part, offline, asked)
    return (_of_chosen_classes(rows, data, part) if data.train_fractions else rows), names


def _of_chosen_classes(rows: Sequence[Row], data: DataSection, part: str) -> list[Row]:
    """Return the rows of the classes in `train_fractions`; of the training data, only those fractions."""
    chosen: list[Row] = []
    for name, fraction in data.train_fractions.items():
        members = [row for row in rows if str(row[data.label_column]) == name]
        if not members:
            raise ConfigError(f"data.train_fractions: no record of data.{part} has the label {name!r}")
        chosen += _subsample(members, math.ceil(fraction * len(members)) if part == "train" else 0)
    return chosen


def _read(place: DataLocator, part: str, offline: bool, asked: Set[str]) -> Sequence[Row]:
    """Return all usable rows of a split."""
    source = place.data.train if part == "train" else place.data.test
    if kind_of(source) in FILE_KINDS:
        path = place.find(Path(source), f"data.{part}")
        rows = list(read_rows(path, asked))
        if not rows:
            raise ConfigError(f"data.{part}: {path} holds no records")
        return drop_rejected(rows, asked)
    if Path(source).suffix == ".zip":
        return read_image_zip(place.find(Path(source), f"data.{part}"), part, place.data)
    return drop_rejected(read_source(source, None, part, offline=offline, asked=asked), asked)


def read_image_zip(path: Path, part: str, data: DataSection) -> list[Row]:
    """Read a split's images from a zip file, sorted by name. Raises ConfigError if there are none.

    A file SPLIT.jsonl next to it may add columns, such as a site, to the images that it names.
    """
    rows = []
    listing = path.with_name(f"{part}.jsonl")
    listed = read_rows(listing, set()) if listing.is_file() else ()
    columns = {row.values.get(data.image_column): row.values for row in listed}
    try:
        with ZipFile(path) as file:
            for name in sorted(file.namelist()):
                folders = name.split("/")
                if len(folders) == 3 and folders[0] == part and folders[2]:
                    values = {data.image_column: file.read(name), data.label_column: ClassName(folders[1])}
                    rows.append(Row(f"{path}, {name}", path.parent, {**columns.get(name, {}), **values}))
    except (BadZipFile, OSError) as error:
        raise ConfigError(f"data.{part}: {path} cannot be read: {error}") from None
    if not rows:
        raise ConfigError(f"data.{part}: {path} has no images named {part}/CLASS/NAME")
    return rows


def _digit_rows(found: digits.Digits, data: DataSection) -> list[Row]:
    pairs = zip(found.images.tolist(), found.labels.tolist(), strict=True)
    return [
        Row(f"{DIGITS}, row {number}", Path(), {data.image_column: image, data.label_column: label})
        for number, (image, label) in enumerate(pairs, start=1)
    ]


def _class_names(place: DataLocator) -> tuple[str, ...]:
    if place.data.labels_file is None:
        return place.data.labels or tuple(place.data.train_fractions)
    path = place.find(place.data.labels_file, "data.labels_file")
    names = _json_in(path, "data.labels_file")
    if not isinstance(names, list) or len(names) < 2 or not all(isinstance(name, str) for name in names):
        raise ConfigError(f"data.labels_file: {path} holds no JSON list of at least two names")
    return tuple(names)


def _json_in(path: Path, setting: str) -> Any:
    try:
        return json.loads(read_text(path))
    except OSError as error:
        raise ConfigError(f"{setting}: {path} cannot be read: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{setting}: {path} is not JSON: {error}") from None


def _drop_long_responses(rows: Sequence[Row], data: DataSection) -> Sequence[Row]:
    if not data.max_response_chars:
        return rows
    lengths = [len(response_in(row, data.response_column)) for row in rows]
    if lengths and min(lengths) > data.max_response_chars:
        raise ConfigError(
            f"data.max_response_chars {data.max_response_chars} leaves no record: the shortest response "
            f"({rows[lengths.index(min(lengths))].where}) has {min(lengths)} characters; raise it"
        )
    return [row for row, length in zip(rows, lengths, strict=True) if length <= data.max_response_chars]


def _subsample(rows: Sequence[Row], most: int) -> tuple[Row, ...]:
    if not most or len(rows) <= most:
        return tuple(rows)
    chosen = np.random.Generator(np.random.PCG64(_PART_SEED)).permutation(len(rows))[:most]
    return tuple(rows[number] for number in np.sort(chosen).tolist())


def _corpus(rows: tuple[Row, ...], names: tuple[str, ...], label_column: str) -> Corpus:
    column = LabelColumn(label_column, names)
    labels = np.asarray([column.number(row) for row in rows], dtype=np.int64)
    return Corpus(rows, labels, None, names)


def _groups(corpus: Corpus, place: DataLocator, clients: ClientsSection) -> tuple[str, ...] | None:
    """Return each row's group if the settings define groups, even for an arm with another partition.

    Arms that differ only in their partition share the data that is read here.
    """
    if clients.groups_file is None:
        if not clients.group_column:
            return None
        return tuple(str(row[clients.group_column]) for row in corpus.rows)
    group_of = _group_of_label(place.find(clients.groups_file, "clients.groups_file"), Labels(corpus.class_names))
    groupless = sorted(corpus.class_names[label] for label in set(corpus.labels.tolist()) - group_of.keys())
    if groupless:
        raise ConfigError(f"clients.groups_file: no group holds the labels {groupless[:5]}")
    return tuple(group_of[label] for label in corpus.labels.tolist())


def _group_of_label(path: Path, known: Labels) -> dict[int, str]:
    """Return the groups by class index. Unknown labels are ignored, so that one file can serve several datasets."""
    groups = _json_in(path, "clients.groups_file")
    if not isinstance(groups, dict) or not all(isinstance(labels, list) for labels in groups.values()):
        raise ConfigError(f"clients.groups_file: {path} holds no JSON object of group names to lists of labels")
    group_of: dict[int, str] = {}
    for group, labels in groups.items():
        for label in labels:
            number = known.number_of(str(label))
            if number is not None and group_of.setdefault(number, group) != group:
                raise ConfigError(
                    f"clients.groups_file: {path} has the label {label!r} in {group_of[number]!r} and {group!r}"
                )
    return group_of
