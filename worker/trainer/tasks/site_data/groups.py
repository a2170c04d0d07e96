"""The person or other subject that each record belongs to, from a column, a file's path or a DICOM header.

Identifiers are only compared with each other. They are never logged or sent.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import PureWindowsPath
from typing import Any

from raflora.worker.config import DataConfig
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import ClassName, Row, is_null
from raflora.worker.trainer.tasks.images.dicom_signature import patient_in

# Names of columns, with word separators removed.
_ID = "(uu?id|id|ids|identifier|no|nr|num|number|nummer|key|code|name|hash|ref|email|pseudonym)"
_PEOPLE = (
    "patient(en)?|pa[cz]iente|participant|proband(en)?|speaker|sprecher|talker|donor|person|customer|cliente?|caller|"
    "reviewer|respondent|user|author"
)
_PERSON = re.compile(
    f"(anon|pseudo)?({_PEOPLE})s?{_ID}?|id({_PEOPLE})|p?mrn|pid|pseudonym|(medicalrecord|nhs|chart){_ID}|"
    f"(pat|pt|u?subj|subject|spk|cust|kunden|member|student|employee|account|family|household|animal|child){_ID}"
)
_OTHER = re.compile(
    "(subject|group)s?|(group|case|study|studyinstance|series|scan|slide|lesion|video|document|doc|conversation|dialogue"
    "|session|call|encounter|visit|hadm|fall)(u?id|no|nr|num|number|nummer|key)"
)
_IN_PATH = re.compile(
    r"(?<![a-z])(patient|pat|person|subject|subj|sub|case|speaker|spk|customer|pt|pid|mrn|p(?=[-_]?[0-9]{2}(?!/p)))"
    r"[-_ ]?(id)?[-_ ]?[0-9]+"
)
_ID_FOLDER = re.compile(r"(?<![^/])(?!(19|20)[0-9]{2}[^0-9]|images?|batch|part)[^/]*[0-9]{3}[^/]*(?=/)")  # not a year
_LONGEST_PATH = 1024  # a longer cell holds the file itself
_FEWEST_PEOPLE = 3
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
    """Return each record's group under these settings, or None for a record without one."""
    if config.group_column is not None:
        return [_group(row.values.get(config.group_column)) for row in rows]
    if config.group_by == "dicom":
        return [_group(patient_in(row.file(name))) if (name := _file_name(row, config)) else None for row in rows]
    return [_in_path(row, config) if config.group_by == "path" else None for row in rows]


def likely_grouping(rows: Sequence[Row], config: DataConfig) -> Grouping | None:
    """Return the grouping that keeps each subject's records together, unless one is set or no subject has several."""
    if not rows or config.group_column is not None or config.group_by is not None:
        return None
    labels = [str(row.values.get(config.label_column)) for row in rows]
    for key, value, is_person in _candidates(rows, config):
        groups = groups_of(rows, config.model_copy(update={key: value}))
        sizes = Counter(filter(None, groups))
        if len(sizes) < _FEWEST_PEOPLE or max(sizes.values()) == 1:
            continue
        is_class = len(set(zip(groups, labels, strict=True))) == len(set(labels)) < len(rows)
        is_id = max(sizes.values()) * _FEWEST_OTHERS <= len(rows) and all(re.search("[0-9]", name) for name in sizes)
        if not is_class and (is_person or is_id):
            return Grouping(key, value, groups)
    return None


def _candidates(rows: Sequence[Row], config: DataConfig) -> Iterator[tuple[str, str, bool]]:
    """Yield each setting that may group the records and whether it surely names people, the most reliable first."""
    read = {value for key, value in config if key.endswith("_column")}
    names = dict.fromkeys(name for row in rows for name in row.values if name not in read)
    plain = {name: _plain(name) for name in names}
    people = [name for name in names if _PERSON.fullmatch(plain[name])]
    for name in sorted(people, key=lambda name: not re.match("pat|pt|u?subj|p?mrn|sp", plain[name])):
        yield "group_column", name, True
    if any((name := _file_name(row, config)) and patient_in(row.file(name)) for row in rows[:: len(rows) // 20 + 1]):
        yield "group_by", "dicom", True
    yield "group_by", "path", True
    others = (name for name in names if _OTHER.fullmatch(plain[name]))
    yield from (("group_column", name, False) for name in sorted(others, key=lambda name: "subj" not in plain[name]))


def _plain(name: str) -> str:
    """Return a name without separators. A point separates the words in R's Patient.ID, but the keys in meta.speaker."""
    whole, last = (re.sub(r"\W|_", "", each).lower() for each in (name, name.rpartition(".")[2]))
    return whole if _PERSON.fullmatch(whole) or _OTHER.fullmatch(whole) else last


def _file_name(row: Row, config: DataConfig) -> str:
    cell = row.values.get(config.image_column, row.values.get(config.audio_column))
    return cell.strip() if isinstance(cell, str) and len(cell) < _LONGEST_PATH else ""


def _in_path(row: Row, config: DataConfig) -> str | None:
    """Return the part of the path that names a patient, or else the first folder in a class folder or with an ID."""
    label = row.values.get("label")
    inner = tuple[str, ...]()
    if isinstance(label, ClassName) and label in row.folder.parts:
        inner = row.folder.parts[len(row.folder.parts) - row.folder.parts[::-1].index(label) :]
    path = PureWindowsPath(*inner, _file_name(row, config))
    text = path.as_posix().lower()
    found = _IN_PATH.search(text) or (None if inner else _ID_FOLDER.search(text))
    return found[0] if found else inner[0] if inner else None


def _group(value: Any) -> str | None:
    if is_null(value, may_lack=True):
        return None
    return normalize_name(str(int(value) if isinstance(value, float) and value.is_integer() else value))
