"""Parsing of a record's entity spans, with their offsets checked against the entity text that the record states.

This module is pure and uses neither a tokenizer nor torch. The resulting offsets count characters and have an
exclusive end, whatever convention the annotation tool uses.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any
from unicodedata import combining, normalize

from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import DataError, Row, is_null, parse_literal, unwrapped

_KINDS = ("label", "labels", "entity", "entity_group", "type", "tag")  # annotation tools' keys for the entity type
BEGIN_KEYS = ("start", "begin", "start_offset", "start_char")
END_KEYS = ("end", "end_offset", "end_char")
_WORDS = "text"
_OTHER_WORDS = ("word", "mention")  # these may hold a name for the entity that does not occur in the text
# Units that tools count offsets in: characters, bytes, UTF-16 code units, line breaks as one or as two characters, and
# letters together with their accents.
_SIZES: Sequence[Callable[[str], int]] = (
    len,
    lambda char: len(char.encode()),
    lambda char: len(char.encode("utf-16-le")) // 2,
    lambda char: 0 if char == "\r" else 1,
    lambda char: 2 if char == "\n" else 1,
    lambda char: 0 if combining(char) else 1,
)
_ENDS_COUNTED = ((0, 0), (0, 1), (-1, 0), (-1, -1))  # corrections for inclusive ends and 1-based offsets
_SHOWN = 60  # characters of a cell shown in a message


@dataclass(frozen=True, order=True, slots=True)
class Span:
    """The character offsets and the type of an entity."""

    begin: int
    end: int
    kind: str
    words: str = ""  # the entity text that the record states with the offsets; usually absent


def spans_in(row: Row, text: str, column: str) -> list[Span]:
    """Return a record's entities in text order. Raises DataError."""
    value = row.values.get(column)
    if column in row.values and is_null(value, may_lack=True):
        return []
    where = f"{row.where}: column {column!r}"
    found = sorted(_to_character_offsets([_span(where, span, text) for span in _list_in(row, column)], text, where))
    for one, following in pairwise([*found, Span(len(text), len(text), "")]):
        if not 0 <= one.begin < one.end <= following.begin:
            raise DataError(
                f"{where}: an entity from {one.begin} to {one.end} overlaps the next one or is outside the text, which "
                f"has {len(text)} characters; entities must not overlap"
            )
    return found


def splits_word(span: Span, text: str) -> bool:
    """Return whether an entity begins or ends inside a word, which is rare unless the offsets are wrong."""
    return any(
        text[max(0, border - 1) : border + 1].isalnum() and 0 < border < len(text) for border in (span.begin, span.end)
    )


def _list_in(row: Row, column: str) -> list[Any]:
    value = parse_literal(row[column])
    if not isinstance(value, list):
        raise DataError(f"{row.where}: column {column!r} holds {value!r:.{_SHOWN}}; a list of entities is expected")
    return value


def _span(where: str, span: Any, text: str) -> Span:
    """Parse one entity from [begin, end, kind] or from an annotation tool's object."""
    words: Any = ""
    if isinstance(span, Mapping):
        span = span["value"] if isinstance(span.get("value"), Mapping) else span  # Label Studio's format
        parts = [
            _first(span, BEGIN_KEYS),
            _first(span, END_KEYS),
            unwrapped(next(filter(None, map(span.get, _KINDS)), None)),
        ]
        words = span.get(_WORDS) or next((w for w in map(span.get, _OTHER_WORDS) if w and _is_in(text, w)), "")
    else:
        parts = list(span) if isinstance(span, list | tuple) else []
    parts[:2] = map(_number, parts[:2])
    if len(parts) != 3 or not all(isinstance(part, int) for part in parts[:2]) or not isinstance(parts[2], str):
        raise DataError(
            f"{where} holds {span!r:.{_SHOWN}}; [begin, end, kind] is expected, or an object such as "
            '{"start": 0, "end": 7, "label": "DRUG"}'
        )
    return Span(parts[0], parts[1], parts[2], words if isinstance(words, str) else "")


def _first(span: Mapping[str, Any], keys: Sequence[str]) -> Any:
    return next((span[key] for key in keys if key in span), None)


def _is_in(text: str, words: object) -> bool:
    return isinstance(words, str) and normalize_name(words) in normalize_name(text)


def _to_character_offsets(spans: list[Span], text: str, where: str) -> list[Span]:
    """Convert the spans to character offsets, inferring their unit from the entity text. Raises DataError otherwise."""
    wrong = next((span for span in spans if not _fits(span, text)), None)
    if wrong is None:
        return spans
    fitting = [found for found in _readings(spans, text) if all(_fits(span, text) for span in found)]
    exact = [found for found in fitting if all(_matches_exactly(span, text) for span in found)]
    candidates = exact or fitting
    if candidates and all(found == candidates[0] for found in candidates):
        return candidates[0]
    raise DataError(
        f"{where}: an entity from {wrong.begin} to {wrong.end} is given as {wrong.words!r:.{_SHOWN}}, but the text "
        f"there is {text[max(0, wrong.begin) : wrong.end]!r:.{_SHOWN}}; offsets count characters from 0, and the "
        "end is the first character after the entity"
    )


def _fits(span: Span, text: str) -> bool:
    return not span.words or (
        span.begin >= 0 and normalize_name(span.words) == normalize_name(text[span.begin : span.end])
    )


def _matches_exactly(span: Span, text: str) -> bool:
    return not span.words or normalize("NFC", span.words) == normalize("NFC", text[span.begin : span.end])


def _readings(spans: Sequence[Span], text: str) -> Iterator[list[Span]]:
    """Yield the spans as converted under each offset convention."""
    for size_of in _SIZES:
        counted = list(enumerate(accumulate(map(size_of, text), initial=0)))
        for in_order in (counted, counted[::-1]):  # an uncounted character may be inside an entity or after it
            places = {at: place for place, at in in_order}
            for first, last in _ENDS_COUNTED:
                ends = [(places.get(span.begin + first, -1), places.get(span.end + last, -1)) for span in spans]
                if all(min(each) >= 0 for each in ends):
                    yield [replace(span, begin=begin, end=end) for span, (begin, end) in zip(spans, ends, strict=True)]


def _number(value: object) -> object:
    """Return an offset as an integer, even if the file stores it as a string or a float."""
    if isinstance(value, str) and value.isdecimal():
        return int(value)
    return int(value) if isinstance(value, float) and value.is_integer() else value
