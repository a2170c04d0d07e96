"""The person or other subject that each record belongs to, from a column, a file's path or a DICOM header.

Identifiers are only compared with each other. They are never logged or sent.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import PureWindowsPath

from raflora.worker.config import DataConfig
from raflora.worker.data.images.dicom_signature import patient_in
from raflora.worker.data.records.image_records import image_names
from raflora.worker.readers.decoding import leaves_of, value_at
from raflora.worker.readers.documents import FILE_COLUMN, is_document
from raflora.worker.readers.person_ids import Subject, canonical_id, distinct_ids, subject_of, written_id
from raflora.worker.readers.rows import ClassName, DataError, Row, is_null

_IN_PATH = re.compile(
    r"(?<![a-z])(patient|pat|person|subject|subj|sub|case|speaker|spk|customer|pt|pid|mrn|p(?=[-_]?[0-9]{2}(?!/p)))"
    r"[-_ ]?(id)?[-_ ]?[0-9]+"
)
_ID_FOLDER = re.compile(r"(?<![^/])(?!(19|20)[0-9]{2}[^0-9]|images?|batch|part)[^/]*[0-9]{3}[^/]*(?=/)")  # not a year
_PREFERRED = re.compile("^(pat|pt|p?mrn|sp)|subj")  # among columns of the same kind
_PART = re.compile(r"^(shard|chunk|fold)[-_]?[0-9]|(train|val|test)[-_]?(19|20)[0-9]{2}$|[0-9]k(?![a-z0-9])")
_SAMPLE = 1000  # records in which nested keys are looked for
_LONGEST_PATH = 1024  # a longer cell holds the file itself
_FEWEST_PEOPLE = 3
_FEWEST_NAMES = 8  # of folders without a common pattern
_FEWEST_OTHERS = 5  # a value that covers over a fifth of the records is more likely a category than a subject


@dataclass(frozen=True)
class Grouping:
    """A setting of [data] that groups the records, and each record's group under it."""

    key: str
    value: str
    groups: Sequence[str | None]

    @property
    def name(self) -> str:
        """What the records of a group share, for messages."""
        if self.key == "group_column":
            return self.value
        return "PatientID" if self.value == "dicom" else "patient folder or file name"


def groups_of(rows: Sequence[Row], config: DataConfig) -> list[str | None]:
    """Return the group of each record of one file, or None for a record without one."""
    return distinct_ids(written_groups_of(rows, config))


def persons_of(rows: Sequence[Row], config: DataConfig) -> list[str | None]:
    """Return each record's canonical ID, which depends on no other record. Here 7 and 007 are always one person."""
    return [canonical_id(name) if name else None for name in written_groups_of(rows, config)]


def written_groups_of(rows: Sequence[Row], config: DataConfig) -> list[str | None]:
    """Return each record's ID as it is written."""
    if config.group_column is not None:
        return [written_id(value_at(row.values, config.group_column)) for row in rows]
    if config.group_by == "dicom":
        return [written_id(patient_in(row.file(name))) if (name := _file_name(row, config)) else None for row in rows]
    return [_in_path(row, config) if config.group_by == "path" else None for row in rows]


def check_groups(rows: Sequence[Row], config: DataConfig, source: str) -> None:
    """Raise DataError if groups are set, but no record of this source has one."""
    if not rows or not config.has_groups or any(written_groups_of([row], config)[0] for row in rows):
        return
    if (column := config.group_column) is None:
        raise DataError(f'{source}: data.group_by = "{config.group_by}" finds no ID in any record; remove or change it')
    if any(column in row.values for row in rows):
        raise DataError(f"{source}: data.group_column: column {column!r} is empty in every record")
    raise DataError(f"{source}: data.group_column: column {column!r} {rows[0].why_missing(column)}")


def check_one_group_each(rows: Sequence[Row], config: DataConfig) -> None:
    """Raise DataError for a record with images of several groups. Only the first one could opt out."""
    for row in rows if config.has_groups and config.group_column is None else ():
        singles = [replace(row, values={config.image_column: name}) for name in image_names(row, config)]
        if len(singles) > 1 and len(set(persons_of(singles, config))) > 1:
            raise DataError(
                f'{row.where}: with data.group_by = "{config.group_by}", its images belong to different persons; '
                "remove the record, or name its person in data.group_column"
            )


def likely_grouping(rows: Sequence[Row], config: DataConfig, *, has_classes: bool = True) -> Grouping | None:
    """Return the grouping that keeps each subject's records together, unless one is set or the data suggests none.

    With `has_classes`, IDs that are the classes themselves, as in speaker identification, are no groups.
    """
    if not rows or config.group_column is not None or config.group_by is not None:
        return None
    labels = [str(row.values.get(config.label_column)) for row in rows]
    for key, value, subject in _candidates(rows, config):
        groups = groups_of(rows, config.model_copy(update={key: value}))
        sizes = Counter(filter(None, groups))
        # A patient with a single record may get more, or opt out.
        is_patient_column = key == "group_column" and subject is Subject.PATIENT
        if len(sizes) < _FEWEST_PEOPLE or (max(sizes.values()) == 1 and not is_patient_column):
            continue
        if (key, value) == ("group_by", "path") and _are_sources(sizes):
            continue
        is_class = has_classes and len(set(zip(groups, labels, strict=True))) == len(set(labels)) < len(rows)
        is_id = max(sizes.values()) * _FEWEST_OTHERS <= len(rows) and all(re.search("[0-9]", name) for name in sizes)
        if not is_class and (subject is not Subject.OTHER or is_id):
            return Grouping(key, value, groups)
    return None


def _are_sources(sizes: Counter[str]) -> bool:
    """Return whether folders name datasets or their parts. The IDs of persons follow one pattern, or are many."""
    num_parts = sum(bool(_PART.search(name)) for name in sizes)
    patterns = Counter(re.split("[0-9a-f]{6}|[0-9]", name)[0] for name in sizes)
    is_uniform = 2 * max(patterns.values()) > len(sizes)
    if all(map(_IN_PATH.search, sizes)):
        return False
    if is_uniform:
        return 2 * num_parts > len(sizes)
    return num_parts * _FEWEST_OTHERS >= len(sizes) or len(sizes) < _FEWEST_NAMES


def _candidates(rows: Sequence[Row], config: DataConfig) -> Iterator[tuple[str, str, Subject]]:
    """Yield each setting that may group the records and what its groups are, the most reliable first."""
    read = {value for key, value in config if key.endswith("_column")}
    names = dict.fromkeys(name for row in rows for name in row.values if name not in read)
    sample = rows[:: len(rows) // _SAMPLE + 1]
    nested = (each for row in sample for name in names for each in leaves_of(name, row.values.get(name)))
    leaves = dict.fromkeys(name for name, cell in nested if not isinstance(cell, list))
    names = leaves | names  # `patient.id` is better than all of `patient`
    subjects = {name: subject_of(name) for name in names}

    def columns(subject: Subject) -> Iterator[tuple[str, str, Subject]]:
        found = (name for name in names if subjects[name] is subject)
        for name in sorted(found, key=lambda name: not _PREFERRED.search(name.lower())):
            yield "group_column", name, subject

    yield from columns(Subject.PATIENT)
    if any((name := _file_name(row, config)) and patient_in(row.file(name)) for row in rows[:: len(rows) // 20 + 1]):
        yield "group_by", "dicom", Subject.PATIENT
    yield from columns(Subject.PERSON)
    yield from columns(Subject.COLLECTIVE)
    yield "group_by", "path", Subject.PATIENT
    yield from columns(Subject.AUTHOR)
    yield from columns(Subject.OTHER)


def _file_name(row: Row, config: DataConfig) -> str:
    if is_document(row):
        return str(row.values[FILE_COLUMN])
    cell = row.values.get(config.image_column, row.values.get(config.audio_column))
    is_name = isinstance(cell, str) and not cell.lstrip().startswith(("[", "file://"))
    if not is_name or is_null(cell, may_lack=True) or config.image_column in config.ignore_columns:
        cell = next(iter(image_names(row, config)), cell)
    return cell.strip() if isinstance(cell, str) and len(cell) < _LONGEST_PATH else ""


def _in_path(row: Row, config: DataConfig) -> str | None:
    """Return the part of the path that names a patient, or else the first folder in a class folder or with an ID."""
    label = row.values.get("label")
    inner = tuple[str, ...]()
    if isinstance(label, ClassName) and label in row.folder.parts:
        inner = row.folder.parts[len(row.folder.parts) - row.folder.parts[::-1].index(label) :]
    if not (name := _file_name(row, config)) and not inner:
        return None
    text = PureWindowsPath(*inner, name).as_posix().lower()
    found = _IN_PATH.search(text) or (None if inner else _ID_FOLDER.search(text))
    return found[0] if found else inner[0] if inner else None
