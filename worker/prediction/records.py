"""The records to predict: reading them one at a time, and checking all of them before the model is loaded."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from raflora.worker.config import DataConfig, not_found_hint
from raflora.worker.data.columns.checks import setting
from raflora.worker.data.columns.contents import holds_media, holds_strings, holds_text
from raflora.worker.data.data_warnings import warn_skipped_files
from raflora.worker.data.images.class_folders import files_in, images_of, is_image
from raflora.worker.data.loading import columns_of
from raflora.worker.data.source import source_to_predict
from raflora.worker.readers.folders import files_under, is_pattern
from raflora.worker.readers.reading import FILE_KINDS, file_of, kind_of
from raflora.worker.readers.rows import ClassName, DataError, Row, is_null

MAX_COLUMNS = 16_000  # about a spreadsheet's limit
_PLACE_IN_FILE = re.compile(r"(#[^/]*)?, (line|row|record) [0-9]+$")
_AUDIO_SUFFIXES = frozenset(
    {".wav", ".wave", ".flac", ".mp3", ".ogg", ".oga", ".opus", ".aif", ".aiff", ".aifc", ".au", ".snd", ".caf"}
    | {".sph", ".nist", ".w64", ".rf64", ".voc"}
)


class TaskRecords(Protocol):
    """A task's view of a record, without the model's weights."""

    config: DataConfig

    def inputs(self, row: Row) -> Sequence[str]:
        """Return the keys of [data] that name the record's input columns."""

    def check(self, row: Row) -> None:
        """Raise DataError if the model cannot be given this record."""

    def reference(self, row: Row) -> object | None:
        """Return the record's label, entities or answer, or None if it has none. Raises DataError if it is invalid."""


@dataclass(frozen=True)
class Survey:
    """What a pass over all records found."""

    columns: tuple[str, ...]
    num_records: int
    num_labeled: int
    num_skipped: int  # records without input, if `data.skip_empty` is set


def rows_in(path: Path, config: DataConfig, *, has_images: bool, task: str = "") -> Iterator[Row]:
    """Yield the records of a `Source` or, for an image model, of an image or a folder of images. Raises DataError."""
    if not file_of(path).exists() and not is_pattern(path):
        raise DataError(f"{path}: {not_found_hint(str(path))}")
    if has_images and any(map(is_image, files_in(path) if path.is_dir() else [path])):
        yield from _image_rows(path, config)
    else:
        yield from source_to_predict(path, config, task).rows(columns_of(config))


def recordings_in(path: Path, config: DataConfig) -> list[Row]:
    """Return a record for a recording, or for each one in a folder and its subfolders. A table gives none."""
    if not path.is_dir():
        is_recording = path.is_file() and kind_of(path) not in FILE_KINDS
        return [Row(str(path), path.parent, {config.audio_column: path.name})] if is_recording else []
    found = [each for each in files_in(path) if each.suffix.lower() in _AUDIO_SUFFIXES]
    return [Row(str(each), path, {config.audio_column: each.relative_to(path).as_posix()}) for each in found]


def warn_unread_files(path: Path, rows: Iterable[Row]) -> None:
    """Warn about the files of a folder that none of its records stands for."""
    if path.is_dir() or is_pattern(path):
        read = {_PLACE_IN_FILE.sub("", row.where) for row in rows}
        files = files_in(path) if path.is_dir() else files_under(path)[1]
        warn_skipped_files([each for each in files if str(each) not in read], "input to predict")


def is_skipped(row: Row, records: TaskRecords) -> bool:
    """Return whether the record has no input and the settings allow that."""
    return records.config.skip_empty and bool(_empty_inputs(row, records))


def check_record(row: Row, records: TaskRecords) -> None:
    """Raise DataError, with the setting that helps, if the model cannot be given this record."""
    for key in _empty_inputs(row, records):
        column = getattr(records.config, key)
        if column in row.values:
            raise DataError(
                f"{row.where}: column {column!r} is empty; fill it, or leave such records without a prediction: "
                f"{setting('skip_empty', True)}"
            )
        raise DataError(f"{row.where}: column {column!r} {row.why_missing(column)}{_advice(row, key, records.config)}")
    records.check(row)


def survey_of(rows: Iterable[Row], records: TaskRecords, *, reads_labels: bool) -> Survey:
    """Check every record and count them. Raises DataError for the first unusable one."""
    columns: dict[str, None] = {}
    count = labeled = skipped = 0
    first: Row | None = None
    for row in rows:
        count += 1
        first = first or row
        if not row.values.keys() <= columns.keys():
            columns |= dict.fromkeys(row.values)
        if len(columns) > MAX_COLUMNS:
            raise DataError(f"{row.where}: more than {MAX_COLUMNS} columns so far; records must share their keys")
        if is_skipped(row, records):
            skipped += 1
            continue
        check_record(row, records)
        try:
            labeled += reads_labels and records.reference(row) is not None
        except DataError as error:
            raise DataError(f"{error}; to predict without reading labels, pass --no-metrics") from None
    if first is not None and skipped == count:
        check_record(first, records)
    return Survey(tuple(columns), count, labeled, skipped)


def _empty_inputs(row: Row, records: TaskRecords) -> list[str]:
    return [key for key in records.inputs(row) if is_null(row.values.get(getattr(records.config, key)))]


def _advice(row: Row, key: str, config: DataConfig) -> str:
    """Return the flag for the first other column that could hold the input, or ""."""
    others = [name for name in row.values if name not in columns_of(config) or name == config.text_column]
    if key in ("image_column", "audio_column"):
        fitting = [name for name in others if holds_media([row], name)]
    else:
        fitting = [name for name in others if holds_strings([row], name) and holds_text([row], name)]
    return f"; for example: {setting(key, fitting[0] if fitting else 'NAME')}"


def _image_rows(path: Path, config: DataConfig) -> Iterator[Row]:
    """Yield the images directly in a folder without labels, then those in its subfolders, which name their class."""
    folder = path if path.is_dir() else path.parent
    found: list[tuple[Path, Mapping[str, str]]] = [(path, {})]
    if path.is_dir():
        found = [(each, {}) for each in sorted(path.iterdir()) if each.is_file() and is_image(each)]
        try:
            below = images_of(path, config.test_split) if any(each.is_dir() for each in path.iterdir()) else []
        except LookupError as error:
            if not found:
                raise DataError(str(error)) from None
            below = []
        found += [(each, {config.label_column: ClassName(name)}) for each, name in below]
    for image, label in found:
        yield Row(str(image), folder, {config.image_column: image.relative_to(folder).as_posix(), **label})
