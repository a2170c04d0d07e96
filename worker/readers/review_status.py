"""Filtering by review status. Annotation tools export rejected and skipped records along with the accepted ones.

A column that is specific to such a tool filters the records. An ambiguous column only causes a warning that names it.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

import structlog

from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, Row, is_null, unwrapped

_YES = frozenset({"true", "yes", "1", "1.0", "t", "y"})
_NO = frozenset({"false", "no", "0", "0.0", "f", "n"})
# For each column: the values that a tool writes, and whether each value marks a valid record.
_TOOLS: Mapping[str, Mapping[str, bool]] = {
    "answer": {"accept": True, "reject": False, "ignore": False},  # Prodigy
    "was_cancelled": {**dict.fromkeys(_NO, True), **dict.fromkeys(_YES, False)},  # Label Studio
    "status": {  # Argilla, for records and for responses
        **dict.fromkeys(("default", "validated", "pending", "completed", "submitted", "draft"), True),
        "discarded": False,
    },
}
# Other words that may indicate a review status, in a column name ("is_approved", "deleted") or a cell ("rejected").
_FOR = frozenset({"approved", "approver", "accepted", "valid", "validated", "verified", "confirmed", "usable"})
_AGAINST = frozenset(
    {"reject", "rejected", "ignore", "ignored", "discard", "discarded", "skip", "skipped", "cancelled", "canceled"}
    | {"invalid", "deleted", "removed", "excluded", "exclude", "withdrawn", "retracted", "unapproved", "draft"}
)
_STATES = frozenset({"status", "state", "verdict", "decision", "answer"})
_LIKED = "label"  # rates a response in trl's KTO format; 0 may also be a class in this column
_MOSTLY = 0.9  # fraction of cells that must match, to tolerate typos
_LONGEST_VERDICT = 2  # words; a longer value is free text

log = structlog.get_logger()


def drop_rejected(rows: Sequence[Row], read: Collection[str]) -> list[Row]:
    """Return the rows that were not rejected, and log how many were. The columns in `read` hold data and are ignored.

    Raises DataError if there are records and all of them were rejected.
    """
    kept = list(rows)
    for column in _columns_of(rows, read):
        verdicts = _verdicts_in(column)
        words = [_word_in(row, column) for row in kept]
        if sum(word in verdicts or not word for word in words) >= _MOSTLY * len(words):
            is_valid = [verdicts.get(word, True) for word in words]
            rejected = [word for word, holds in zip(words, is_valid, strict=True) if not holds]
            _warn("records left out", column, rejected, len(words), "an annotation tool marked them as not valid")
            if len(rejected) == len(words):
                raise DataError(
                    f"{rows[0].where} and all following records: column {column!r} holds "
                    f"{' or '.join(sorted(set(rejected)))}, so no record is valid; accept some, or rename the column "
                    "if it means something else"
                )
            kept = [row for row, holds in zip(kept, is_valid, strict=True) if holds]
            words = [word for word, holds in zip(words, is_valid, strict=True) if holds]
        suspicious = [word or "nothing" for word in words if _suggests_invalid(column, word) and any(words)]
        why = "this column may mark them as not valid; if so, remove them from the file"
        _warn("records used in spite of a mark", column, suspicious, len(words), why)
    return kept


def is_rejected(row: Row, *, label_column: str = "") -> bool:
    """Return whether an annotation tool marked the record as not valid, judging by this record only."""
    return any(is_rejected_in(row, column) for column in row.values if column != label_column)


def is_rejected_in(row: Row, column: str) -> bool:
    """Return whether the cell holds an annotation tool's verdict that the record is not valid."""
    verdicts = _verdicts_in(column)
    return bool(verdicts) and verdicts.get(_word_in(row, column)) is False


def is_review_status(row: Row, column: str) -> bool:
    """Return whether the cell holds an annotation tool's verdict on the record."""
    return _word_in(row, column) in _verdicts_in(column)


@lru_cache
def _verdicts_in(column: str) -> Mapping[str, bool]:
    return _TOOLS.get(normalize_name(column).rpartition(".")[2], {})


def _columns_of(rows: Iterable[Row], read: Collection[str]) -> Iterator[str]:
    """Yield the columns whose name may indicate a review status."""
    names = dict.fromkeys(name for row in rows for name in row.values)
    for name in names:
        if name not in read and (
            normalize_name(name) in _TOOLS or _words(name) & (_FOR | _AGAINST | _STATES | {_LIKED})
        ):
            yield name


def _word_in(row: Row, column: str) -> str:
    value: Any = unwrapped(row.values.get(column))
    return "" if is_null(value, may_lack=True) else normalize_name(str(value)).rstrip(" .")


def _words(name: str) -> frozenset[str]:
    return frozenset(re.split(r"[\W_]+", normalize_name(name)))


def _suggests_invalid(column: str, word: str) -> bool:
    """Return whether a cell may mark its record as not valid."""
    named = _words(column)
    cell_words = _words(word)
    if named & _STATES:
        return bool(cell_words & _AGAINST) and len(cell_words) <= _LONGEST_VERDICT
    if named & _AGAINST:
        return word in _YES
    if _LIKED in named:
        return word == "false"
    return word in _NO or (not word and "approver" in named)  # doccano's column, which holds the approver's name


def _warn(what: str, column: str, found: Sequence[str], total: int, why: str) -> None:
    if found:
        log.warning(what, column=column, holds=sorted(set(found)), records=len(found), of=total, why=why)
