"""Which records stand: annotation tools keep what was rejected or skipped beside what was accepted.

A column that only such a tool writes so is obeyed; one that may mean something else gets a warning with its name.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import structlog

from raflora.worker.readers.names import as_read
from raflora.worker.readers.rows import DataError, Row, is_nothing, unwrapped

_YES, _NO = frozenset({"true", "yes", "1", "1.0", "t", "y"}), frozenset({"false", "no", "0", "0.0", "f", "n"})
# By column, what a tool writes there, and whether a record stands with it.
_TOOLS: Mapping[str, Mapping[str, bool]] = {
    "answer": {"accept": True, "reject": False, "ignore": False},  # Prodigy
    "was_cancelled": {**dict.fromkeys(_NO, True), **dict.fromkeys(_YES, False)},  # Label Studio
    "status": {  # Argilla, of records and of answers
        **dict.fromkeys(("default", "validated", "pending", "completed", "submitted", "draft"), True),
        "discarded": False,
    },
}
# What else may say so, in a name ("is_approved", "deleted") or in a cell below such a name ("rejected").
_FOR = frozenset({"approved", "approver", "accepted", "valid", "validated", "verified", "confirmed", "usable"})
_AGAINST = frozenset(
    {"reject", "rejected", "ignore", "ignored", "discard", "discarded", "skip", "skipped", "cancelled", "canceled"}
    | {"invalid", "deleted", "removed", "excluded", "exclude", "withdrawn", "retracted", "unapproved", "draft"}
)
_STATES = frozenset({"status", "state", "verdict", "decision", "answer"})
_LIKED = "label"  # beside a response, as trl's KTO has it; 0 may be a class there
_MOSTLY = 0.9  # of the cells: one may be misspelled
_LONGEST_VERDICT = 2  # words; more are a text

log = structlog.get_logger()


def standing(rows: Sequence[Row], read: Collection[str]) -> list[Row]:
    """Those that nobody rejected, and tells how many others there are; `read` are columns that mean something else.

    Raises DataError if there are records, but none of them stands.
    """
    kept = list(rows)
    for column in _columns_of(rows, read):
        verdicts = _verdicts_in(column)
        words = [_word_in(row, column) for row in kept]
        if sum(word in verdicts or not word for word in words) >= _MOSTLY * len(words):
            stands = [verdicts.get(word, True) for word in words]
            fallen = [word for word, holds in zip(words, stands, strict=True) if not holds]
            _tell("records left out", column, fallen, len(words), "an annotation tool marked them as not valid")
            if len(fallen) == len(words):
                raise DataError(
                    f"{rows[0].where} and all after it: column {column!r} holds {' or '.join(sorted(set(fallen)))}, "
                    "so no record is valid; accept some, or rename the column if it says something else"
                )
            kept = [row for row, holds in zip(kept, stands, strict=True) if holds]
            words = [word for word, holds in zip(words, stands, strict=True) if holds]
        doubtful = [word or "nothing" for word in words if _speaks_against(column, word) and any(words)]
        why = "this column may say that they are not valid; if so, remove them from the file"
        _tell("records used in spite of a mark", column, doubtful, len(words), why)
    return kept


def is_rejected(row: Row, *, label_column: str = "") -> bool:
    """Whether an annotation tool marked this record, as far as it can tell by itself, as not valid."""
    return any(
        _verdicts_in(column).get(_word_in(row, column)) is False for column in row.values if column != label_column
    )


def _verdicts_in(column: str) -> Mapping[str, bool]:
    return _TOOLS.get(as_read(column).rpartition(".")[2], {})


def _columns_of(rows: Iterable[Row], read: Collection[str]) -> Iterator[str]:
    """Those whose name may stand for a verdict."""
    names = dict.fromkeys(name for row in rows for name in row.values)
    for name in names:
        if name not in read and (as_read(name) in _TOOLS or _words(name) & (_FOR | _AGAINST | _STATES | {_LIKED})):
            yield name


def _word_in(row: Row, column: str) -> str:
    value: Any = unwrapped(row.values.get(column))
    return "" if is_nothing(value, may_lack=True) else as_read(str(value)).rstrip(" .")


def _words(name: str) -> frozenset[str]:
    return frozenset(re.split(r"[\W_]+", as_read(name)))


def _speaks_against(column: str, word: str) -> bool:
    """Whether a cell may mean that its record is not valid."""
    named, said = _words(column), _words(word)
    if named & _STATES:
        return bool(said & _AGAINST) and len(said) <= _LONGEST_VERDICT
    if named & _AGAINST:
        return word in _YES
    if _LIKED in named:
        return word == "false"
    return word in _NO or (not word and "approver" in named)  # doccano's, which names a person


def _tell(what: str, column: str, found: Sequence[str], total: int, why: str) -> None:
    if found:
        log.warning(what, column=column, holds=sorted(set(found)), records=len(found), of=total, why=why)
