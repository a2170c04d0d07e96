"""Filtering by review status. Annotation tools export rejected and skipped records along with the accepted ones.

A column that is specific to such a tool filters the records. Any other mark, such as a withdrawn consent, stops the
reading until the site has removed the records or said that the column means something else.
"""

import json
import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

import structlog

from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, Row, is_null, unwrapped
from raflora.worker.readers.status_words import in_english

_YES = frozenset(
    {"true", "yes", "1", "1.0", "t", "y", "ja", "oui", "si", "sí", "sì", "wahr", "vrai", "verdadero", "vero"}
)
_NO = frozenset({"false", "no", "0", "0.0", "f", "n", "nein", "non", "falsch", "faux", "falso"})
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
_CONSENT = frozenset({"consent", "consented", "consents", "optin", "optedin"})
_FOR |= _CONSENT
_WITHDRAWN = frozenset(  # said of a person, whatever else the column is about
    {"withdrawn", "withdrew", "revoked", "objected", "erased", "erasure", "optout", "optouts", "optedout"}
    | {"donotuse", "donottrain", "donotshare", "noconsent"}
)
_AGAINST = _WITHDRAWN | frozenset(
    {"reject", "rejected", "ignore", "ignored", "discard", "discarded", "skip", "skipped", "cancelled", "canceled"}
    | {"invalid", "deleted", "removed", "excluded", "exclude", "retracted", "unapproved", "draft"}
    | {"withdraw", "withdrawal", "exclusion"}
)
_REFUSED = frozenset({"declined", "refused", "denied", "expired", "missing", "none"})  # of a consent
_NEGATIONS = frozenset({"not", "no"})
_NOTHING = frozenset({"", "-", "none", "n/a", "na", "never", "active"})
_MARK = re.compile(r"x|[0-9]{1,4}([-/.][0-9]{1,4}){2}([ t].*)?")  # a cross, or the date of the event
_AMOUNT = re.compile(r"-?(?![01](\.0+)?$)[0-9]{1,9}([.,][0-9]+)?")  # a longer number may be a timestamp
_STATES = frozenset({"status", "state", "verdict", "decision", "answer", "participation"})
# With any other word, a column's name is about something else than its record, such as an order or a loan.
_OF_RECORD = frozenset(
    {"is", "has", "was", "by", "on", "at", "for", "from", "of", "to", "the", "date", "flag", "opt", "opted", "in"}
    | {"out", "outs", "do", "not", "no", "use", "train", "training", "share", "record", "row", "data", "example"}
    | {"review", "annotation", "comment", "study", "research", "patient", "participant", "person", "customer", "user"}
)
_LIKED = "label"  # rates a response in trl's KTO format; 0 may also be a class in this column
_MOSTLY = 0.9  # fraction of cells that must match, to tolerate typos
_LONGEST_VERDICT = 5  # words; a longer value is free text

log = structlog.get_logger()


def drop_rejected(rows: Sequence[Row], read: Collection[str], ignored: Collection[str] = ()) -> list[Row]:
    """Return the rows that were not rejected, and log how many were. The columns in `read` hold data and are ignored.

    Raises DataError if there are records and all of them were rejected, or if a column outside `ignored` may mark some.
    """
    kept = list(rows)
    for column in _columns_of(rows, read):
        verdicts = _verdicts_in(column)
        words = [_word_in(row, column) for row in kept]
        if sum(word in verdicts or not word for word in words) >= _MOSTLY * len(words):
            is_valid = [verdicts.get(word, True) for word in words]
            rejected = [word for word, valid in zip(words, is_valid, strict=True) if not valid]
            if rejected:
                why = "an annotation tool marked them as not valid"
                holds = sorted(set(rejected))
                log.warning(
                    "records left out", column=column, holds=holds, records=len(rejected), of=len(words), why=why
                )
            if len(rejected) == len(words):
                raise DataError(
                    f"{rows[0].where} and all following records: column {column!r} holds "
                    f"{' or '.join(sorted(set(rejected)))}, so no record is valid; accept some, or rename the column "
                    "if it means something else"
                )
            kept = [row for row, valid in zip(kept, is_valid, strict=True) if valid]
    for column in _columns_of(kept, read):
        if normalize_name(column) not in map(normalize_name, ignored):
            _check_unmarked(kept, column, ignored)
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
    """Return a name's words, also in camel case, and each run of two or three as one word, such as "optout"."""
    words = _single_words(name)
    return frozenset("".join(words[start : start + count]) for start in range(len(words)) for count in (1, 2, 3))


def _single_words(name: str) -> list[str]:
    words = re.findall(r"[^\W_]+", normalize_name(re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name)))
    return list(map(in_english, words))


def _words_of_column(column: str) -> frozenset[str]:
    """Return the words of a column's name. A consent that it refuses or negates counts as withdrawn."""
    named = _words(column)
    # Neither "consent (no/yes)" nor "consent no." negates.
    is_negated = bool(_NEGATIONS.intersection(_single_words(column)[:-1])) and not named & _YES
    is_withdrawn = named & _CONSENT and (is_negated or named & (_AGAINST | _REFUSED))
    return named | {"withdrawn"} if is_withdrawn else named


def _is_of_record(text: str) -> bool:
    """Return whether all words are a verdict's, unlike those of "order status" or "skip counting"."""
    return set(_single_words(text)) <= _OF_RECORD | _FOR | _AGAINST | _REFUSED | _STATES


def _check_unmarked(rows: Sequence[Row], column: str, ignored: Collection[str]) -> None:
    words = [_word_in(row, column) for row in rows]
    distinct = set(words)
    if not any(words) or any(map(_AMOUNT.fullmatch, distinct)):
        return
    marks = {word for word in distinct if _suggests_invalid(column, word)}
    if marks == distinct and not _words_of_column(column) & _WITHDRAWN and all(map(_MARK.fullmatch, marks)):
        return  # every record has such a date, as of a withdrawal of money
    if marked := [row for row, word in zip(rows, words, strict=True) if word in marks]:
        flag = shlex.quote(f"data.ignore_columns={json.dumps([*ignored, column], ensure_ascii=False)}")
        raise DataError(
            f"{marked[0].where}: column {column!r} may mark {len(marked):,} of {len(rows):,} records as not to be "
            f"used; remove them from the file. If it means something else, rename it, or pass --set {flag}"
        )


def _suggests_invalid(column: str, word: str) -> bool:
    """Return whether a cell may mark its record as not valid."""
    named = _words_of_column(column)
    is_of_record = _is_of_record(column.rpartition(".")[2])
    is_denied = word in _NO or " ".join(_single_words(word)).startswith(("not ", "no "))
    said = _words(word) if len(_single_words(word)) <= _LONGEST_VERDICT else frozenset[str]()
    against = _AGAINST | _REFUSED if named & _CONSENT else _AGAINST
    says_so = not is_denied and bool(said & _WITHDRAWN or (said & against and is_of_record and _is_of_record(word)))
    if named & _WITHDRAWN and is_of_record:
        return not (is_denied or word in _NOTHING)
    if named & _AGAINST:
        is_flag = is_of_record or bool(named & _WITHDRAWN) or _single_words(column)[0] in _AGAINST
        return says_so or (is_flag and bool(word in _YES or _MARK.fullmatch(word)))
    if named & _CONSENT:
        is_negated = bool(said & _NEGATIONS) and not said & _YES
        return says_so or is_denied or is_negated or bool(said & _REFUSED) or (is_of_record and not word)
    if named & _STATES:
        return says_so
    if _LIKED in named:
        return word == "false"
    return is_of_record and (word in _NO or (not word and "approver" in named))  # doccano's column holds a name
