"""One record's way from its cells to its replaced cells. All of it is pure.

A replacement depends on the secret and on the record's scope: its person, or else its own content.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cached_property
from typing import Any, NamedTuple

from raflora.worker.data.columns.checks import Table
from raflora.worker.data.groups import written_groups_of
from raflora.worker.data.hold_out import text_fingerprint
from raflora.worker.data.records.turns import ASSISTANT, SYSTEM, in_standard_form, turns_in
from raflora.worker.data.site.record_keys import KeyedRow, keyed_rows
from raflora.worker.deidentification.columns import LABEL_KEYS, Columns
from raflora.worker.deidentification.dependents import Exchange, Replacement, completed, withheld_in
from raflora.worker.deidentification.detection import Search, find_identifiers, kind_by_form
from raflora.worker.deidentification.document import Document, document_of, plain_text
from raflora.worker.deidentification.field_names import kind_of_field, kind_of_value
from raflora.worker.deidentification.findings import Detector, Finding, Kind, edited
from raflora.worker.deidentification.labels import Prediction
from raflora.worker.deidentification.lexicon import lexicon_of
from raflora.worker.deidentification.offsets import moved_labels, span_columns
from raflora.worker.deidentification.record_texts import Text, texts_in, with_texts
from raflora.worker.deidentification.surrogates import Surrogates
from raflora.worker.deidentification.suspects import short_numbers
from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.person_ids import canonical_id, names_persons
from raflora.worker.readers.rows import DataError, Row, is_null

Value = tuple[str, Kind]
_CLASS_NAME = re.compile("[a-z_]+|[A-Z_]+|[A-Za-z]+[a-z][A-Z][A-Za-z]+")
_ESCAPE = re.compile(r"\\+[nrt]")
_NO_INPUT = (b"", text_fingerprint(""))


class Side(IntEnum):
    """Who says a text, in the order in which a model reads a record's columns."""

    PERSON = 0  # also a tool's result, and any further column
    NARRATOR = 1  # of a plain text
    ORGANIZATION = 2


class Turn(NamedTuple):
    """A text's place in its record's conversation. Turns sort in the order in which a model reads them."""

    column: Side
    number: int
    side: Side
    role: str  # of a message, or else the text's column and keys

    @property
    def is_answer(self) -> bool:
        """Whether a model is trained to write it in reply to other turns."""
        return self.side is Side.ORGANIZATION and self.role != SYSTEM


@dataclass(frozen=True)
class OpenedRecord:
    """A record with the document of its searched texts."""

    row: Row
    columns: Columns
    cells: Mapping[str, Any]  # the searched ones
    texts: Sequence[Text]  # all of theirs, including a nested key that is kept
    document: Document
    written_id: str | None  # of the person

    @property
    def person(self) -> str | None:
        """The ID as the worker's split knows it."""
        return canonical_id(self.written_id) if self.written_id else None

    @property
    def has_person_id(self) -> bool:
        """Whether the record's ID is a person's, and not a visit's or a conversation's."""
        stated = self.columns.config.groups_are_persons
        return bool(self.written_id and (self._id_names_person if stated is None else stated))

    @property
    def _id_names_person(self) -> bool:
        column = self.columns.config.group_column or ""
        return names_persons(column) or column in self.columns.named

    @cached_property
    def turns(self) -> list[Turn]:
        """The turn of each of the document's texts."""
        roles = {column: _roles_in(cell) for column, cell in self.cells.items()}
        return [self._turn_of(text, roles[str(text.place[0])]) for text in self.document.texts]

    def turn_at(self, position: int) -> Turn:
        """Return the turn of a position in the document."""
        return self.turns[self.document.index_at(position)]

    def findings(self, search: Search, predictions: Sequence[Prediction], known: Sequence[Value] = ()) -> list[Finding]:
        """Return the identifiers in the document. `known` are those of the person's records."""
        own = [(self.written_id, kind_by_form(self.written_id))] if self.written_id and self._id_names_person else []
        predictions = [each for each in predictions if not self._is_in_label(each.end - 1)]
        numbers = short_numbers(self.document.content, lexicon_of(search.locale))
        fields = [*self._fields(), *(each for each in numbers if self.turn_at(each.start).side is not Side.PERSON)]
        return find_identifiers(
            self.document, search, predictions, [*known, *own], fields, is_said=self._is_organizations
        )

    def values(self, findings: Sequence[Finding]) -> list[Value]:
        """Return what the document holds in these places."""
        return [(self.document.content[each.start : each.end], each.kind) for each in findings]

    def _is_organizations(self, position: int) -> bool:
        return self.turn_at(position).side is Side.ORGANIZATION

    def _turn_of(self, text: Text, roles: Mapping[int | None, str]) -> Turn:
        config = self.columns.config
        name = text.place[0]
        answers = (config.response_column, config.reasoning_column, config.chosen_column, config.rejected_column)
        is_whole = name in (config.chosen_column, config.rejected_column) and config.prompt_column not in self.cells
        column = Side.ORGANIZATION if name in answers or text.name in answers else Side.PERSON
        if name == config.messages_column or (not roles and (name == config.text_column or is_whole)):
            column = Side.NARRATOR
        number = None if None in roles else next((part for part in text.place if isinstance(part, int)), 0)
        if not (role := roles.get(number, SYSTEM if name == SYSTEM else "")):
            return Turn(column, 0, column, text.name)
        return Turn(column, number or 0, Side.ORGANIZATION if role in (ASSISTANT, SYSTEM) else Side.PERSON, role)

    def _is_in_label(self, position: int) -> bool:
        """Return whether a position is in a class name inside an object, as in {"intent": "bookflight"}."""
        text = self.document.texts[self.document.index_at(position)]
        return len(text.place) > 1 and text.key in LABEL_KEYS and _CLASS_NAME.fullmatch(text.value) is not None

    def _fields(self) -> Iterator[Finding]:
        named = self.columns.named
        for index, text in enumerate(self.document.texts):
            name = text.name if text.name in named else str(text.place[0])
            kind = named.get(name) or kind_of_field(text.key)
            if (name not in named and kind is None) or is_null(text.value, may_lack=True):
                continue
            value = plain_text(text.value).strip()
            if name in named or kind_of_value(text.key, value):
                yield Finding(*self.document.range_of(index), kind or kind_by_form(value), Detector.SITE)


@dataclass(frozen=True)
class ReplacedRecord:
    """A record's new cells, and each finding with its replacement."""

    cells: Mapping[str, Any]
    replacements: Sequence[tuple[Finding, str]] = ()
    scope: bytes = b""
    withheld: tuple[tuple[str, str], ...] = ()  # as in Row
    is_true: bool = True  # as in Exchange; otherwise the record is left out

    @property
    def findings(self) -> list[Finding]:
        """The findings that were replaced."""
        return [finding for finding, _ in self.replacements]


def opened(row: Row, columns: Columns) -> OpenedRecord:
    """Collect a record's texts."""
    spans = []
    with suppress(DataError):  # offsets that cannot be moved matter only if something is replaced
        spans = span_columns(row, columns.config)
    cells = {name: cell for name, cell in row.values.items() if name not in columns.kept and name not in spans}
    texts = texts_in(cells)
    searched = [text for text in texts if text.name not in columns.kept]
    document = document_of(searched, columns.config.tokens_column)
    return OpenedRecord(row, columns, cells, texts, document, written_groups_of([row], columns.config)[0])


def replaced(
    record: OpenedRecord,
    findings: Sequence[Finding],
    known: Sequence[Value],
    secret: bytes,
    locale: str,
    *,
    is_day_first: bool | None = None,
) -> ReplacedRecord:
    """Replace the findings. `known` are the identifiers of all of the person's records. Raises DataError."""

    def within(scope: bytes, values: Sequence[Value], asked: str | None = None) -> ReplacedRecord:
        content = record.document.content
        texts = ("", "") if asked is None else (asked, content)
        surrogates = Surrogates(secret, scope, values, locale, is_day_first=is_day_first, record=texts)
        own = [Replacement(each, surrogates.edits(content, each)) for each in findings]
        is_answer = [turn.is_answer for turn in record.turns]
        exchange = Exchange(record.document, is_answer, own, surrogates, lexicon_of(locale))
        return replace(_written(record, completed(exchange)), scope=scope)

    if not findings:
        return ReplacedRecord(record.row.values)
    span_columns(replace(record.row, values=record.cells), record.columns.config)  # refuses offsets that would break
    if record.person is not None:
        return within(b"person:" + record.person.encode(errors="surrogatepass"), known)
    values = record.values(findings)
    keys = _keyed(record.row, record.columns)
    if keys.given in _NO_INPUT:
        return within(text_fingerprint(record.document.content), values, record.document.content)
    # Records with one input are on one side of the test split, so they must have one input afterwards too.
    asked = "\n".join(record.document.text_at(index) for index, turn in enumerate(record.turns) if not turn.is_answer)
    found = within(keys.given, values, asked)
    if keys.answer and _keyed(replace(record.row, values=found.cells), record.columns).given == keys.given:
        return within(keys.given + keys.answer, values, record.document.content)
    return found


def _roles_in(cell: Any) -> dict[int | None, str]:
    """Return the roles of a cell's messages by their indices. A cell that is itself a message has the index None."""
    turns = turns_in(cell)
    roles = [str(in_standard_form(turn).get("role", "")) for turn in turns]
    return {None: roles[0]} if turns == [decoded(cell)] else dict(enumerate(roles))


def _keyed(row: Row, columns: Columns) -> KeyedRow:
    return keyed_rows(Table(columns.task, (), [row], columns.config))[0]


def _written(record: OpenedRecord, exchange: Exchange) -> ReplacedRecord:
    document = record.document
    by_text = document.edits_by_text(edit for each in exchange.replacements for edit in each.edits)
    changed = {id(text): edited(text.value, own) for text, own in zip(document.texts, by_text, strict=True) if own}
    cells = {
        **record.row.values,
        **with_texts(record.cells, (changed.get(id(each), each.value) for each in record.texts)),
    }
    by_column = {text.name: own for text, own in zip(document.texts, by_text, strict=True) if len(text.place) == 1}
    cells |= moved_labels(record.row, cells, by_column, record.columns.config)
    read = json.dumps([cells[name] for name in record.cells], ensure_ascii=False, default=str, skipkeys=True)
    withheld = tuple(withheld_in(exchange, _ESCAPE.sub(" ", read)))
    replacements = [(each.finding, each.new_text(document.content)) for each in exchange.replacements if each.edits]
    return ReplacedRecord(cells, replacements, withheld=withheld, is_true=exchange.is_true)
