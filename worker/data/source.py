"""What `data.train` or `data.test` names, and its records. Joining, the worker, `doctor` and `predict` all ask here.

This module imports no torch, and leaves no copy of a local file's records.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cached_property
from itertools import chain, islice
from os.path import isfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from raflora.common.tasks import TASKS, task_spec
from raflora.worker.config import DataConfig, not_found_hint
from raflora.worker.data.columns.alignment import aligned
from raflora.worker.data.columns.checks import CAUSAL_LM, setting
from raflora.worker.data.columns.contents import is_media, strings_in
from raflora.worker.data.data_warnings import warn_skipped_files
from raflora.worker.data.images.class_folders import holds_classes, images_of, skipped_files
from raflora.worker.data.split_column import SplitColumn
from raflora.worker.readers.decoding import decoded_rows
from raflora.worker.readers.documents import DOCUMENT_KINDS, document_rows, line_rows, paragraph_rows
from raflora.worker.readers.file_identity import same_files
from raflora.worker.readers.folder_splits import ALL_SPLITS, below_split
from raflora.worker.readers.folders import (
    AMONG_DOCUMENTS,
    IN_DOUBT,
    OTHER_FORMAT,
    Listing,
    Selection,
    first_names,
    is_pattern,
    list_files,
    list_images,
    root_of,
)
from raflora.worker.readers.names import Columns
from raflora.worker.readers.parquet_rows import with_class_names
from raflora.worker.readers.reading import FILE_KINDS, file_of, kind_of, named_errors, read_rows
from raflora.worker.readers.rows import ClassName, DataError, Row
from raflora.worker.site_state.split_rule import SplitRule

_HUB_BATCH_ROWS = 1024
_SAMPLE_ROWS = 1000
_SAMPLE_PER_LAYOUT = 100
_MAX_SAMPLED_FILES = 200
_MAX_ADVISED = 20  # files in a suggested setting
_ARCHIVES = (".zip", ".tar", ".bz2", ".xz", ".lz4", ".h5", ".hdf5")  # which only `datasets` reads
_EXPECTED = (
    f"a file that ends in {', '.join(FILE_KINDS)} is expected, or a folder of these or of .txt and .md documents"
)
MAX_RECORD_BYTES = 2_000_000  # in UTF-8, a long book; a tokenizer needs hundreds of bytes per token, or aborts
_ENCODED_FILE = re.compile(r"data:[\w/+.-]+;base64,|[\w+/=\\\r\n-]{1024}", re.ASCII)


class Layout(Enum):
    """How the records are stored."""

    FILE = "a file"
    TEXT = "one text, whose paragraphs or lines each count as a record, also for a privacy budget"
    PARTS = "part(s)"
    DOCUMENTS = "document(s)"
    CLASS_FOLDERS = "images in one subfolder per class"
    MEDIA = "a dataset of images, recordings or archives"
    HUB = "a Hub dataset"


class Role(Enum):
    """What the records are for."""

    TRAINING = "training"
    TEST = "test"
    PREDICTION = "prediction"


@dataclass(frozen=True)
class Source:
    """A file, a folder, a pattern or a Hub dataset. Every member may raise DataError."""

    name: str
    subset: str | None = None
    split: str = "train"  # as for Hub datasets, such as `train[:80%]+validation`
    task: str = ""  # empty if unknown
    by_line: bool = False  # each line of a document is a record
    role: Role | None = None  # None: the records are read as they are stored
    config: DataConfig = field(default_factory=DataConfig)
    rule: SplitRule = field(default_factory=SplitRule)
    _marked: Counter[str] = field(default_factory=Counter, init=False, compare=False)  # as in SplitColumn.left_out
    _images: dict[str, Sequence[Path]] = field(default_factory=dict, init=False, compare=False)  # left out, by reason
    _blank: set[Path] = field(default_factory=set, init=False, compare=False)  # the files that held no record

    @property
    def path(self) -> Path:
        """The name as a path, which need not exist."""
        return Path(self.name).expanduser()

    @cached_property
    def layout(self) -> Layout:
        """How the records are stored."""
        path = self.path
        if path.is_dir() or is_pattern(path):
            return self._folder_layout()
        if kind_of(path) in FILE_KINDS:
            return Layout.FILE
        if path.is_file() and kind_of(path) in DOCUMENT_KINDS and self.reads_texts:
            return Layout.TEXT
        if path.is_file():
            raise DataError(
                f"{path}: {_EXPECTED}; a plain text suits only causal-lm; a spreadsheet can be saved as CSV UTF-8"
            )
        return Layout.HUB

    @property
    def files(self) -> list[Path]:
        """The tables or documents that are read. It is empty for any other layout."""
        if self.layout in (Layout.PARTS, Layout.DOCUMENTS):
            return [file for listing in self._listings.values() for file in listing.files]
        return [file_of(self.path)] if self.layout in (Layout.FILE, Layout.TEXT) else []

    @property
    def description(self) -> str:
        """The layout in words."""
        if self.layout is Layout.DOCUMENTS and self.by_line:
            return f"{len(self.files):,} text file(s), with one record per line"
        is_counted = self.layout in (Layout.PARTS, Layout.DOCUMENTS)
        return f"{len(self.files):,} {self.layout.value}" if is_counted else self.layout.value

    @cached_property
    def listing(self) -> Listing | None:
        """The files of a folder or a pattern of tables or documents, in all of the selected splits."""
        if self.layout not in (Layout.PARTS, Layout.DOCUMENTS):
            return None
        first = next(iter(self._listings.values()))
        read = set(self.files)
        skipped = {
            why: [file for file in files if file not in read and not (self._reads_media and is_media(file.suffix))]
            for why, files in first.skipped.items()
        }
        return Listing(first.root, self.files, skipped)

    @property
    def notes(self) -> tuple[str, ...]:
        """The counts of the files that are not read, and of what `rows` has left out."""
        if self.listing is None or (self.role is Role.TEST and self._is_trained_on):  # the training data counts them
            return self.reading_notes
        return (*self.listing.notes_except(self._own_test_files()), *self.reading_notes)

    @property
    def reading_notes(self) -> tuple[str, ...]:
        """Those of the `notes` that only `rows` finds."""
        marked = self._marked if self.has_marked_records and self.role is Role.TRAINING else {}
        return (
            *Listing(root_of(self.path), (), {"without records": sorted(self._blank), **self._images}).notes,
            *(f"{count:,} record(s) not trained on, {why}" for why, count in marked.items()),
        )

    @property
    def has_marked_records(self) -> bool:
        """Whether `rows` has left out records that a column assigns to another split."""
        return self._obeys_columns and bool(self._marked)

    @property
    def warnings(self) -> Iterator[str]:
        """What a site without `reads_marks` trains on although it looks like no training data."""
        if self.role is not Role.TRAINING:
            return
        for why, count in () if self._obeys_columns else self._marked.items():
            yield f"{count:,} record(s) are trained on, although {why}; data.split_column holds them out"
        if self.listing and not self.rule.reads_marks:
            strict = replace(self._selection, reads_marks=True)
            with suppress(DataError):
                kept = {file for name in self._split_names for file in list_files(self.path, name, strict).files}
                if files := [file for file in self.files if file not in kept]:
                    yield (
                        f"{len(files):,} file(s) are trained on, although they look like test data, copies or system "
                        f"files: {first_names(files, self.listing.root)}; data.exclude leaves them out"
                    )

    @cached_property
    def shares_training_files(self) -> bool:
        """Whether this is test data in the very files of the training data."""
        if self.role is not Role.TEST or not self._is_trained_on:
            return False
        training = replace(self, name=self.config.train, split=self.config.train_split, role=Role.TRAINING)
        with named_errors(self.path):
            return bool(self.files) and same_files(self.files, training.files) == self.files

    def rows(self, asked: Collection[str] = (), *, offline: bool = True) -> Iterator[Row]:
        """Yield the split's decoded records in order. `asked` lists the requested columns, as in `read_rows`."""
        rows = self._split_rows(asked, offline=offline)
        if not self._aligns:
            return rows
        rows = (aligned(row, self.config, needs_answer=self.role is not Role.PREDICTION) for row in rows)
        return decoded_rows(rows, (), self.config.json_columns)

    def sample(self, asked: Collection[str]) -> list[Row]:
        """Return the first records, and some of each later part with other columns, all with their own columns."""
        rows = list(islice(self._split_rows(asked, offline=True), _SAMPLE_ROWS))
        if len(rows) == _SAMPLE_ROWS and self.layout is Layout.PARTS and "[" not in self.split:
            seen = {frozenset(row.values) for row in rows}
            column = self.split_column()
            for file in self.files[1:_MAX_SAMPLED_FILES]:
                own = list(islice(self.part_rows(file, asked), _SAMPLE_PER_LAYOUT))
                if own and frozenset(own[0].values) not in seen:
                    seen.add(frozenset(own[0].values))
                    rows += filter(column.keeps, own) if column else own
        return rows

    def part_rows(self, file: Path, asked: Collection[str]) -> Iterator[Row]:
        """Yield all decoded records of one table or document."""
        root = self.listing.root if self.listing and file.is_relative_to(self.listing.root) else file.parent
        return decoded_rows(self._file_rows(file, root, asked), asked, self.config.json_columns)

    def split_column(self) -> SplitColumn | None:
        """Return a new selection by a column such as `split`, if one applies. All of a separate test file is tested."""
        is_selected = self.role in (Role.TRAINING, Role.PREDICTION) or self.shares_training_files
        if not (is_selected and self._obeys_columns and self._has_columns):
            return None
        return SplitColumn(self.config, self._split_names)

    def _own_test_files(self) -> set[Path]:
        """Return the files of the test split, if data.test names this training folder or pattern too."""
        if self.role is Role.TRAINING and self.config.test:
            test = replace(self, name=self.config.test, split=self.config.test_split, role=Role.TEST)
            with suppress(DataError):  # reading the test data reports it
                return set(replace(test, name=self.name).files if test._is_trained_on else ())
        return set()

    @property
    def _has_columns(self) -> bool:
        return self.layout not in (Layout.DOCUMENTS, Layout.TEXT) and ALL_SPLITS not in self._split_names

    @property
    def _obeys_columns(self) -> bool:
        return self.rule.reads_marks or self.config.split_column is not None

    @property
    def _aligns(self) -> bool:
        """The settings describe one file exactly, so that a wrong name is reported. Any further file may differ."""
        config = self.config
        is_described = self.role is Role.TRAINING
        if self.role is Role.PREDICTION and not config.train:
            is_described = not config.model_fields_set.isdisjoint(
                {"prompt_column", "response_column", "messages_column"}
            )
        return self.task == CAUSAL_LM and self.role is not None and (self.layout is Layout.PARTS or not is_described)

    def _split_rows(self, asked: Collection[str], *, offline: bool) -> Iterator[Row]:
        is_training = self.role is Role.TRAINING
        if is_training and self.listing:
            _check_certain(self.listing, self.config)
        may_hold_files = self.task not in TASKS or task_spec(self.task).reads_files
        rows = self._stored_rows(asked, offline=offline)
        rows = within_limit(rows, ignored=self.config.ignore_columns, may_hold_files=may_hold_files)
        rows = decoded_rows(rows, asked, self.config.json_columns)
        if column := self.split_column():
            yield from filter(column.keeps, rows)
            if is_training:
                column.check(self.name)
            column.check_some_kept(self.name, "train_split" if is_training else "test_split")
        elif is_training and self._has_columns:  # a site without `reads_marks` only counts them
            column = SplitColumn(self.config, self._split_names)
            for row in rows:
                column.keeps(row)
                yield row
        else:
            yield from rows
        self._marked.clear()
        self._marked.update(column.left_out if column else {})

    def _stored_rows(self, asked: Collection[str], *, offline: bool) -> Iterator[Row]:
        if self.layout is Layout.FILE:
            yield from read_rows(self.path, asked)
        elif self.layout is Layout.TEXT:
            yield from line_rows(self.path, self.path.parent) if self.by_line else paragraph_rows(self.path)
        elif self.layout is Layout.HUB:
            yield from _dataset_rows(self, asked, offline=offline)
        elif self.layout is Layout.MEDIA:
            with TemporaryDirectory() as cache:
                yield from _dataset_rows(self, asked, offline=offline, cache=cache)
        else:
            if self.layout is Layout.CLASS_FOLDERS:
                warn_skipped_files(skipped_files(self.path))
            for name, start, stop in self._slices(asked):
                yield from islice(self._rows_of(name, asked), start, stop)

    @cached_property
    def _reads_media(self) -> bool:
        return self.role is not Role.PREDICTION and (self.task not in TASKS or task_spec(self.task).reads_files)

    @property
    def reads_texts(self) -> bool:
        """Whether the task can use plain text."""
        return self.task not in TASKS or self.task == CAUSAL_LM or self.role is Role.PREDICTION

    @property
    def _split_names(self) -> list[str]:
        return [piece.partition("[")[0].strip() for piece in self.split.split("+")]

    @cached_property
    def _listings(self) -> dict[str, Listing]:
        return {name: list_files(self.path, name, self._selection) for name in self._split_names}

    @cached_property
    def _is_trained_on(self) -> bool:
        if self.role is not Role.TEST or not self.config.train:
            return self.role is Role.TRAINING
        return self.path.resolve() == Path(self.config.train).expanduser().resolve()

    @cached_property
    def _selection(self) -> Selection:
        config = self.config
        is_training = self.role is Role.TRAINING
        others = (config.test if is_training else None, config.opt_out, config.questions)
        return Selection(
            self.subset,
            others=tuple(file_of(Path(name).expanduser()) for name in others if name),
            include=config.include if self._is_trained_on else (),
            exclude=config.exclude if is_training else (),
            has_topics=self.rule.has_topics,
            reads_marks=self.rule.reads_marks,
            is_trained_on=self._is_trained_on,
            reads_documents=self.reads_texts,
        )

    def _folder_layout(self) -> Layout:
        is_folder = self.path.is_dir()
        with named_errors(self.path):
            if is_folder and self._reads_media and holds_classes(self.path, tables=FILE_KINDS):
                return Layout.CLASS_FOLDERS
        listing = next(iter(self._listings.values()))
        others = {kind_of(file) for file in listing.skipped.get(OTHER_FORMAT, ())}
        has_media = self._reads_media and any(map(is_media, others))
        is_index = all(file.stem == "metadata" for file in listing.files)
        if is_folder and is_index and (has_media or others.intersection(_ARCHIVES)):
            return Layout.MEDIA
        if not listing.files:
            _check_certain(listing, self.config)
            raise DataError(
                f"{self.path}: {'; '.join(listing.notes)}; {_EXPECTED}; convert other files to one of these"
            )
        if listing.has_documents and not self.reads_texts:
            raise DataError(
                f"{self.path}: holds documents, which have no labels or answers for the task {self.task}; write a "
                "table with a column for each, or select the folder's tables with a pattern"
            )
        return Layout.DOCUMENTS if listing.has_documents else Layout.PARTS

    def _slices(self, asked: Collection[str]) -> list[tuple[str, int | None, int | None]]:
        if "[" not in self.split:
            return [(name, None, None) for name in self._split_names]
        from datasets import ReadInstruction  # noqa: PLC0415 # slow to import; unsliced folders do not need it

        sizes = {name: sum(1 for _ in self._rows_of(name, asked)) for name in self._split_names}
        try:
            pieces = ReadInstruction.from_spec(self.split).to_absolute(sizes)
        except (ValueError, AssertionError) as error:
            raise DataError(str(error) or f"{self.path}: there is no {self.split!r}") from None
        return [(piece.splitname, piece.from_, piece.to) for piece in pieces]

    def _rows_of(self, split: str, asked: Collection[str]) -> Iterator[Row]:
        if self.layout is Layout.CLASS_FOLDERS:
            yield from self._image_rows(split)
            return
        listing = self._listings[split]
        for file in listing.files:
            rows = self._file_rows(file, listing.root, asked)
            if (first := next(rows, None)) is None:
                self._blank.add(file)
                continue
            folder = _media_folder(first, listing.root)
            yield from (Row(row.where, folder, row.values) for row in chain([first], rows))

    def _file_rows(self, file: Path, root: Path, asked: Collection[str]) -> Iterator[Row]:
        if kind_of(file) not in DOCUMENT_KINDS:
            return read_rows(file, asked)
        return line_rows(file, root) if self.by_line else document_rows(file, root, below_split(file.relative_to(root)))

    def _image_rows(self, split: str) -> list[Row]:
        try:
            classes = dict(images_of(self.path, split))
        except LookupError as error:
            raise DataError(str(error)) from None
        with named_errors(self.path):
            listing = list_images(self.path, list(classes), split, self._selection)
        self._images.update(listing.skipped)
        return [
            Row(str(file), file.parent, {"image": file.name, "label": ClassName(classes[file])})
            for file in listing.files
        ]


def source_to_predict(path: Path, config: DataConfig, task: str = "") -> Source:
    """Return the tables or documents to predict: all of a folder's, unless `data.test_split` is set."""
    split = config.test_split if "test_split" in config.model_fields_set else ALL_SPLITS
    return Source(str(path), config.subset, split, task, config.documents is False, Role.PREDICTION, config)


def within_limit(rows: Iterable[Row], *, ignored: Collection[str], may_hold_files: bool) -> Iterator[Row]:
    """Yield the records. Raises DataError for one with too much text. Embedded images and recordings do not count."""
    for row in rows:
        cells = [cell for name, cell in row.values.items() if name not in ignored]
        if (size := _text_bytes_in(cells, may_hold_files=may_hold_files)) > MAX_RECORD_BYTES:
            raise DataError(
                f"{row.where}: this record has {size:,} bytes of text, and the limit is {MAX_RECORD_BYTES:,}; divide "
                "it into several, or list a column that is not needed in data.ignore_columns"
            )
        yield row


def _check_certain(listing: Listing, config: DataConfig) -> None:
    """Raise DataError, with the settings that decide, if the role of some files is doubtful."""

    def with_files(key: str, files: Sequence[Path]) -> str:
        names = [file.relative_to(listing.root) for file in files]
        if names[_MAX_ADVISED:]:  # name the folders of which no file is read
            read = {folder for file in listing.files for folder in file.relative_to(listing.root).parents} | {Path()}
            names = [next(each for each in (*reversed(name.parents), name) if each not in read) for name in names]
        return setting(key, [*getattr(config, key), *sorted({name.as_posix() for name in names})[:_MAX_ADVISED]])

    if files := listing.skipped.get(IN_DOUBT):
        raise DataError(
            f"{listing.root}: {len(files):,} file(s) are {IN_DOUBT}: {first_names(files, listing.root)}; to hold them "
            f"out: {with_files('exclude', files)}; to train on them: {with_files('include', files)}"
        )
    if files := listing.skipped.get(AMONG_DOCUMENTS):
        documents = setting("exclude", [*config.exclude, *sorted({f"*{file.suffix}" for file in listing.files})])
        raise DataError(
            f"{listing.root}: holds documents and tables of records, which are not read together; to leave out the "
            f"{len(listing.files):,} document(s): {documents}; or the {len(files):,} table(s): "
            f"{with_files('exclude', files)}"
        )


def _media_folder(row: Row, root: Path) -> Path:
    """Return the folder to which a part's paths are relative: its own, the dataset's or the working directory."""
    names = list(filter(is_media, strings_in(row.values)))
    found = (each for each in (row.folder, root, Path()) if any(isfile(each / name) for name in names))
    return next(found, row.folder)


def _dataset_rows(source: Source, asked: Collection[str], *, offline: bool, cache: str | None = None) -> Iterator[Row]:
    import datasets  # noqa: PLC0415 # slow to import; local files do not need it

    if offline:
        datasets.config.HF_HUB_OFFLINE = True
    # Without this, an image called train.png would be the whole training split.
    is_flat = cache and any(source.path.glob("metadata.*")) and not any(source.path.glob("[!.]*/*"))
    files = "**" if is_flat and source.split == "train" else None
    try:
        found = datasets.load_dataset(
            source.name, name=source.subset, split=source.split, data_files=files, cache_dir=cache
        )
    except Exception as error:
        # The library raises its own errors, network errors and built-in errors, which the site need not distinguish.
        nowhere = "" if source.path.exists() else f"{not_found_hint(source.name)}; "
        raise DataError(
            f"{source.name}: neither a file that ends in {', '.join(FILE_KINDS)} nor a dataset that can be loaded: "
            f"{nowhere}{error}"
        ) from error
    for name, feature in found.features.items():
        if isinstance(feature, datasets.Image):  # keep the bytes, so that all images go through the same decoder
            found = found.cast_column(name, datasets.Image(decode=False))
        if isinstance(getattr(feature, "feature", None), datasets.Image):
            found = found.cast_column(name, datasets.Sequence(datasets.Image(decode=False)))
        if isinstance(feature, datasets.Audio):
            found = found.cast_column(name, datasets.Audio(decode=False))
    # For a list column, use the feature of its elements.
    inner = {name: getattr(feature, "feature", feature) for name, feature in found.features.items()}
    class_names = {n: f.names for n, f in inner.items() if isinstance(f, datasets.ClassLabel) and f.names}
    names = Columns(asked).named(tuple(found.column_names))
    has_images = any(isinstance(feature, datasets.Image) for feature in inner.values())
    folder = source.path if has_images and source.path.is_dir() else Path()
    number = 0
    for batch in found.iter(batch_size=_HUB_BATCH_ROWS):
        cells = (with_class_names(batch[name], class_names.get(name, ())) for name in found.column_names)
        for values in zip(*cells, strict=True):
            number += 1
            record = {name: _outside(cache, cell) for name, cell in zip(names, values, strict=True)}
            yield Row(f"{source.name} ({source.split}), row {number}", folder, record)


def _outside(cache: str | None, cell: Any) -> Any:
    """Replace the path of a file that was unpacked into the temporary cache with its bytes."""
    if cache and isinstance(cell, dict) and str(cell.get("path")).startswith(cache):
        return {**cell, "bytes": Path(cell["path"]).read_bytes()}
    return cell


def _text_bytes_in(cells: list[Any], *, may_hold_files: bool) -> int:
    size = 0
    while cells:
        cell = cells.pop()
        if isinstance(cell, str):
            if not (may_hold_files and _ENCODED_FILE.match(cell)):
                size += len(cell if cell.isascii() else cell.encode(errors="replace"))
        elif isinstance(cell, Mapping):
            cells += cell.values()
        elif isinstance(cell, list | tuple) and cell and not isinstance(cell[0], int | float):
            cells += cell
    return size
