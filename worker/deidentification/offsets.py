"""Labels that point into a text by character offsets, which must move when the text changes. All of it is pure."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from raflora.worker.config import DataConfig
from raflora.worker.data.columns.checks import setting
from raflora.worker.data.columns.contents import names_answer
from raflora.worker.data.records.spans import BEGIN_KEYS, END_KEYS, Span, spans_in
from raflora.worker.deidentification.findings import Edit, edited
from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.rows import DataError, Row

_ANSWER_START = "answer_start"  # as in SQuAD
_CONTEXT = "context"
_MARKS = ("label", "labels", "entity", "entity_group", "tag", "text", "word")  # beside offsets, and not beside hours


def span_columns(row: Row, config: DataConfig) -> list[str]:
    """Return the columns with entities in the record's text. Raises DataError for offsets that cannot be moved."""
    found = []
    for column, written in row.values.items():
        cell = decoded(written)
        if not isinstance(cell, list | Mapping):
            continue
        is_listed = isinstance(cell, list) and bool(cell) and (column == config.spans_column or _is_span(cell[0]))
        if is_listed and not names_answer(column) and _is_text(row, config.text_column):
            spans_in(row, row.text(config.text_column), column)
            found.append(column)
        elif names_answer(column) or column in (config.response_column, config.messages_column):
            continue  # names keep their length, and an offset that moves nevertheless is no training target
        elif is_listed or (_has_offsets(cell) and not (_is_answer(cell) and _is_text(row, _context_of(config)))):
            raise DataError(
                f"{row.where}: column {column!r} holds character offsets, which a replacement would break; if it is a "
                f"list of entities, name their text with {setting('text_column', 'NAME')}, or else leave it out with "
                f"{setting('ignore_columns', [*config.ignore_columns, column])}"
            )
    return found


def moved_labels(
    row: Row, cells: Mapping[str, Any], edits: Mapping[str, list[Edit]], config: DataConfig
) -> dict[str, Any]:
    """Return the columns whose offsets follow the `edits` of a column's text. Raises DataError if two would merge."""
    moved: dict[str, Any] = {}
    for column in span_columns(row, config) if edits.get(config.text_column) else ():
        text = row.text(config.text_column)
        own = edits[config.text_column]
        spans = [
            Span(_moved(span.begin, own), _moved(span.end, own, is_end=True), span.kind, span.words)
            for span in spans_in(row, text, column)
        ]
        if any(one.end > following.begin for one, following in pairwise(spans)):
            raise DataError(f"{row.where}: column {column!r}: two entities divide a word that is replaced; join them")
        is_object = isinstance(decoded(row.values[column])[0], Mapping)
        moved[column] = [_written(span, edited(text, own), is_object=is_object) for span in spans]
    for column, cell in cells.items() if edits.get(_context_of(config)) else ():
        if _is_answer(before := decoded(row.values.get(column))):
            moved[column] = _moved_answers(before, decoded(cell), cells, edits, _context_of(config))
    return moved


def _moved(offset: int, edits: Sequence[Edit], *, is_end: bool = False) -> int:
    """Return a position after the edits. One inside a word that changes its length moves to the word's border."""
    growth = 0
    for edit in edits:
        if edit.end <= offset:
            growth += len(edit.text) - (edit.end - edit.start)
        elif edit.start < offset and len(edit.text) != edit.end - edit.start:
            return edit.start + growth + (len(edit.text) if is_end else 0)
    return offset + growth


def _written(span: Span, text: str, *, is_object: bool) -> Any:
    if not is_object:
        return [span.begin, span.end, span.kind]
    words = {"text": text[span.begin : span.end]} if span.words else {}
    return {"start": span.begin, "end": span.end, "label": span.kind, **words}


def _moved_answers(
    before: Any, after: Any, cells: Mapping[str, Any], edits: Mapping[str, list[Edit]], context: str
) -> Any:
    if isinstance(before, list):
        return [_moved_answers(*pair, cells, edits, context) for pair in zip(before, after, strict=True)]
    is_single = isinstance(before[_ANSWER_START], int)
    pairs = (
        [(before[_ANSWER_START], before["text"])]
        if is_single
        else zip(before[_ANSWER_START], before["text"], strict=False)
    )
    own = edits[context]
    ranges = [(_moved(start, own), _moved(start + len(text), own, is_end=True)) for start, text in pairs]
    starts = [start for start, _ in ranges]
    texts = [cells[context][start:end] for start, end in ranges]
    return {**after, _ANSWER_START: starts[0] if is_single else starts, "text": texts[0] if is_single else texts}


def _context_of(config: DataConfig) -> str:
    return config.context_column or _CONTEXT


def _is_text(row: Row, column: str) -> bool:
    return isinstance(decoded(row.values.get(column)), str)


def _is_answer(cell: Any) -> bool:
    match cell:
        case {"answer_start": int(), "text": str()}:
            return True
        case {"answer_start": list(starts), "text": list(texts)}:
            return all(isinstance(each, int) for each in starts) and all(isinstance(each, str) for each in texts)
    return isinstance(cell, list) and bool(cell) and all(map(_is_answer, cell))


def _is_span(cell: Any) -> bool:
    match cell:
        case [int(), int(), str()]:
            return True
        case {"value": dict(inner)}:  # Label Studio's format
            return _is_span(inner)
        case dict():
            has_ends = all(any(isinstance(cell.get(key), int) for key in keys) for keys in (BEGIN_KEYS, END_KEYS))
            return has_ends and not cell.keys().isdisjoint((*_MARKS, "type"))
    return False


def _has_offsets(cell: Any) -> bool:
    cell = decoded(cell)
    if isinstance(cell, Mapping):
        is_marked = not cell.keys().isdisjoint(_MARKS) and _is_span(cell)
        return is_marked or _ANSWER_START in cell or any(map(_has_offsets, cell.values()))
    return isinstance(cell, list) and any(map(_has_offsets, cell))
