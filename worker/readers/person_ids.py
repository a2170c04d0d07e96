"""The IDs of persons: which spellings mean the same one, and which column names announce them.

Groups, opt-outs, paths and the overlap of training and test data all compare IDs through this module.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from decimal import Decimal
from enum import IntEnum, auto
from typing import Any

from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import is_null

_QUOTED = re.compile(r"""=?"(.*)"|'(.*?)'?""")  # a spreadsheet keeps leading zeros with ="007" or '007
_DASHES = re.compile("[\u2010-\u2015\u2212]")  # which word processors put in place of a hyphen
_WHOLE_FLOAT = re.compile(r"([0-9]+)[.,]00?")  # three zeros may be a group of thousands
_SCIENTIFIC = re.compile(r"[1-9](?:[.,]([0-9]{1,20}))?e\+([0-9]{1,2})")  # R writes 100000 as 1e+05
_IN_GROUPS = re.compile(r"[1-9][0-9]{0,2}(,[0-9]{3})+|[0-9]{3}([ -])[0-9]{3}\2[0-9]{4}")  # the second is an NHS number
_NUMBERED = re.compile(r"(?:([^\W\d_]+)[-_ ]?)?([0-9]+)")
_SHOWN_DECIMALS = 3  # or more: the mantissa is what was left of a long number, and no round one

# Names of columns, with word separators removed.
_ID = "(uu?id|id|ids|identifier|no|nr|num|number|nummer|key|code|name|hash|ref|email|pseudonym)"


class Subject(IntEnum):
    """What a column of IDs names, in the order in which such columns are preferred for grouping."""

    PATIENT = auto()
    PERSON = auto()  # whom a record is about, or whose voice it holds
    COLLECTIVE = auto()  # a family, an account or an animal
    AUTHOR = auto()  # who wrote a record, which may be about somebody else
    OTHER = auto()  # a visit, a slide or a document


def _names(alone: str, with_id: str) -> str:
    return f"(anon|pseudo)?({alone})s?{_ID}?|id({alone})|({with_id}){_ID}"


_NAMES = {
    Subject.PATIENT: _names(
        "patient(en)?|pa[cz]iente|participant|proband(en)?|donor",
        "pat|pt|u?subj|subject|medicalrecord|nhs|chart",
    )
    + "|p?mrn|pid|pseudonym",
    Subject.PERSON: _names(
        "speaker|sprecher|talker|person|customer|cliente?|caller|respondent",
        "spk|cust|kunden|member|student|employee|child",
    ),
    Subject.COLLECTIVE: f"(account|family|household|animal){_ID}",
    Subject.AUTHOR: _names("reviewer|user|author", "user"),
    Subject.OTHER: "(subject|group)s?|(group|case|study|studyinstance|series|scan|slide|lesion|video|document|doc|"
    "conversation|dialogue|session|call|encounter|visit|hadm|fall)(u?id|no|nr|num|number|nummer|key)",
}


def subject_of(column: str) -> Subject | None:
    """Return what a column's name says that its IDs are of, or None if it does not sound like a column of IDs."""
    # A point separates the words in R's Patient.ID, but the keys in meta.speaker.
    for name in (column, ".".join(column.split(".")[-2:]), column.rpartition(".")[2]):
        for subject, pattern in _NAMES.items():
            if re.fullmatch(pattern, bare_name(name)):
                return subject
    return None


def names_persons(column: str) -> bool:
    """Return whether a column's name says that each of its IDs is one person."""
    return subject_of(column) in (Subject.PATIENT, Subject.PERSON, Subject.AUTHOR)


def bare_name(column: str) -> str:
    """Return a column's name in lower case and without word separators."""
    return re.sub(r"\W|_", "", column).lower()


def written_id(cell: Any) -> str | None:
    """Return an ID as it is written, apart from letter case and whitespace, or None for an empty cell."""
    if is_null(cell, may_lack=True):
        return None
    return normalize_name(str(int(cell) if isinstance(cell, float) and cell.is_integer() else cell))


def canonical_id(written: str) -> str:
    """Return the form that all spellings of an ID share: 17, 17.0 and 00017, or P-017 and P17."""
    plain = padded_id(written)
    found = _NUMBERED.fullmatch(plain)
    return f"{found[1] or ''}{found[2].lstrip('0') or '0'}" if found else plain


def padded_id(written: str) -> str:
    """Return an ID without the notation that a program gave it, but with its leading zeros."""
    written = _DASHES.sub("-", written)
    if quoted := _QUOTED.fullmatch(written):
        written = (quoted[1] or quoted[2] or "").strip()
    if whole := _WHOLE_FLOAT.fullmatch(written):
        return whole[1]
    if _IN_GROUPS.fullmatch(written):
        return re.sub("[^0-9]", "", written)
    if _SCIENTIFIC.fullmatch(written) and (number := Decimal(written.replace(",", "."))) == int(number):
        return str(int(number))
    return written


def has_lost_digits(written: str) -> bool:
    """Return whether an ID is what a spreadsheet leaves of a long number, such as 1.23457E+11."""
    found = _SCIENTIFIC.fullmatch(written)
    return found is not None and _SHOWN_DECIMALS <= len(found[1] or "") < int(found[2])


def spellings_of(written: Iterable[str | None]) -> dict[str, set[str]]:
    """Return the padded forms that one file has of each canonical ID. With several, the file tells them apart."""
    found = defaultdict[str, set[str]](set)
    for each in filter(None, set(written)):
        found[canonical_id(each)].add(padded_id(each))
    return dict(found)


def distinct_ids(written: Sequence[str | None]) -> list[str | None]:
    """Return the canonical form of each ID of one file, or its padded form if the file has, say, both 7 and 007."""
    spellings = spellings_of(written)
    forms = {
        each: canonical_id(each) if len(spellings[canonical_id(each)]) == 1 else padded_id(each)
        for each in filter(None, set(written))
    }
    return [forms[each] if each else None for each in written]
