"""What `data.train` or `data.test` names, and its records. Joining, the worker, `doctor` and `predict` all ask here.

This module imports no torch, and leaves no copy of a local file's records.
"""

from collections.abc import Collection, Iterator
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
from raflora.worker.data.columns.checks import CAUSAL_LM
from raflora.worker.data.columns.contents import is_media, strings_in
from raflora.worker.data.data_warnings import warn_skipped_files
from raflora.worker.data.images.class_folders import holds_classes, images_of, skipped_files
from raflora.worker.readers.decoding import decoded_rows
from raflora.worker.readers.documents import DOCUMENT_KINDS, document_rows, line_rows, paragraph_rows
from raflora.worker.readers.folder_splits import ALL_SPLITS, below_split
from raflora.worker.readers.folders import OTHER_FORMAT, Listing, is_pattern, list_files
from raflora.worker.readers.names import Columns
from raflora.worker.readers.parquet_rows import with_class_names
from raflora.worker.readers.reading import FILE_KINDS, file_of, kind_of, named_errors, read_rows
from raflora.worker.readers.rows import ClassName, DataError, Row

_HUB_BATCH_ROWS = 1024
_ARCHIVES = (".zip", ".tar", ".bz2", ".xz", ".lz4", ".h5", ".hdf5")  # which only `datasets` reads
_EXPECTED = (
    f"a file that ends in {', '.join(FILE_KINDS)} is expected, or a folder of these or of .txt and .md documents"
)


class Layout(Enum):
    """How the records are stored."""

    FILE = "a file"
    TEXT = "one text, whose paragraphs or lines each count as a record, also for a privacy budget"
    PARTS = "part(s)"
    DOCUMENTS = "document(s)"
    CLASS_FOLDERS = "images in one subfolder per class"
    MEDIA = "a dataset of images, recordings or archives"
    HUB = "a Hub dataset"


@dataclass(frozen=True)
class Source:
    """A file, a folder, a pattern or a Hub dataset. Every member may raise DataError."""

    name: str
    subset: str | None = None
    split: str = "train"  # as for Hub datasets, such as `train[:80%]+validation`
    task: str = ""  # empty if unknown
    by_line: bool = False  # each line of a document is a record
    others: tuple[Path, ...] = ()  # resolved paths that are not part of it, even if its folder holds them
    json_columns: tuple[str, ...] = ()  # as in [data]
    has_topics: bool = True  # as in SplitRule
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
        if path.is_file() and kind_of(path) in DOCUMENT_KINDS and self._reads_texts:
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

    @property
    def notes(self) -> tuple[str, ...]:
        """The counts of the files that are not read, including those in which `rows` has found no record."""
        if self.layout not in (Layout.PARTS, Layout.DOCUMENTS):
            return ()
        first = next(iter(self._listings.values()))
        read = set(self.files)
        skipped = {
            why: [file for file in files if file not in read and not (self._reads_media and is_media(file.suffix))]
            for why, files in first.skipped.items()
        }
        return replace(first, skipped={**skipped, "without records": sorted(self._blank)}).notes

    def rows(self, asked: Collection[str] = (), *, offline: bool = True) -> Iterator[Row]:
        """Yield the decoded records in order. `asked` lists the requested columns, as in `read_rows`."""
        return decoded_rows(self._stored_rows(asked, offline=offline), asked, self.json_columns)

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
        return self.task not in TASKS or task_spec(self.task).reads_files

    @property
    def _reads_texts(self) -> bool:
        return self.task not in TASKS or self.task == CAUSAL_LM

    @property
    def _split_names(self) -> list[str]:
        return [piece.partition("[")[0].strip() for piece in self.split.split("+")]

    @cached_property
    def _listings(self) -> dict[str, Listing]:
        return {
            name: list_files(self.path, self.subset, name, self.others, has_topics=self.has_topics)
            for name in self._split_names
        }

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
            raise DataError(
                f"{self.path}: {'; '.join(listing.notes)}; {_EXPECTED}; convert other files to one of these"
            )
        if listing.has_documents and not self._reads_texts:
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
            yield from _image_rows(self.path, split)
            return
        listing = self._listings[split]
        for file in listing.files:
            if kind_of(file) not in DOCUMENT_KINDS:
                rows = read_rows(file, asked)
            elif self.by_line:
                rows = line_rows(file, listing.root)
            else:
                rows = document_rows(file, listing.root, below_split(file.relative_to(listing.root)))
            if (first := next(rows, None)) is None:
                self._blank.add(file)
                continue
            folder = _media_folder(first, listing.root)
            yield from (Row(row.where, folder, row.values) for row in chain([first], rows))


def source_to_predict(path: Path, config: DataConfig) -> Source:
    """Return the tables or documents to predict: all of a folder's, unless `data.test_split` is set."""
    split = config.test_split if "test_split" in config.model_fields_set else ALL_SPLITS
    return Source(
        str(path), config.subset, split, CAUSAL_LM, by_line=config.documents is False, json_columns=config.json_columns
    )


def _media_folder(row: Row, root: Path) -> Path:
    """Return the folder to which a part's paths are relative: its own, the dataset's or the working directory."""
    names = list(filter(is_media, strings_in(row.values)))
    found = (each for each in (row.folder, root, Path()) if any(isfile(each / name) for name in names))
    return next(found, row.folder)


def _image_rows(folder: Path, split: str) -> list[Row]:
    try:
        found = images_of(folder, split)
    except LookupError as error:
        raise DataError(str(error)) from None
    return [Row(str(path), path.parent, {"image": path.name, "label": ClassName(name)}) for path, name in found]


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
