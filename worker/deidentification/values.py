"""An identifier apart from its place, and whether a model could copy it from earlier ones. All of it is pure."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Self

from raflora.worker.deidentification.dates import calendar_parts
from raflora.worker.deidentification.document import document_of, plain_text
from raflora.worker.deidentification.findings import Edit, Kind, folded
from raflora.worker.deidentification.names import name_parts
from raflora.worker.deidentification.phrases import Phrases, Words, key_of
from raflora.worker.deidentification.record_texts import Text

DEPENDENT = "dependent"  # in `Row.withheld`, the kind of a text that may follow from a replaced value
_DIGITS = re.compile(r"\d+")
_LOCAL_DIGITS = 7  # of a phone number, whatever its prefix
_FEWEST_DIGITS = 4  # by which a code is known without its letters
_MOST_COMPARED = 32


@dataclass(frozen=True)
class Value:
    """An identifier, or with `is_unsure` a possible name that no detector has found."""

    text: str
    kind: Kind
    is_unsure: bool = False

    @property
    def key(self) -> str:
        """What all spellings of the value share."""
        digits = "".join(_DIGITS.findall(self.text))
        is_number = self.kind in (Kind.PHONE, Kind.NUMBER) and len(digits) >= _FEWEST_DIGITS
        return digits if is_number else key_of(self.text)

    def is_held_by(self, text: str) -> bool:
        """Return whether a model could copy the value from a text, perhaps in another notation."""
        if self.kind is Kind.NAME:
            return {*map(folded, name_parts(self.text))} <= {*Words(text).keys}
        if self.kind is Kind.DATE and (own := calendar_parts(self.text)):
            return any(parts <= other for other in calendar_parts(text) for parts in own)
        return (self.key[-_LOCAL_DIGITS:] if self.kind is Kind.PHONE else self.key) in key_of(text)


@dataclass
class Earlier:
    """The values that a text has held so far."""

    _keys: set[str] = field(default_factory=set)
    _latest: list[str] = field(default_factory=list)

    @classmethod
    def of(cls, values: Iterable[Value]) -> Self:
        """Return the memory of these values."""
        earlier = cls()
        for value in values:
            earlier.add(value)
        return earlier

    def holds(self, value: Value) -> bool:
        """Return whether a value is a copy. Only the latest values count in another notation, to bound the time."""
        latest = self._latest[-_MOST_COMPARED:]
        texts = ["; ".join(latest)] if value.kind is Kind.NAME else latest  # a name's words may be given apart
        return value.key in self._keys or any(map(value.is_held_by, texts))

    def add(self, value: Value) -> None:
        """Note a value."""
        if value.key not in self._keys:
            self._keys.add(value.key)
            self._latest.append(value.text)


def alone(text: str) -> re.Pattern[str]:
    """Return the pattern of a text that is no part of a longer word or number."""
    return re.compile(rf"(?<![0-9A-Za-z]){re.escape(text)}(?![0-9A-Za-z])")


def phrases_of(values: Iterable[Value]) -> Phrases[Value]:
    """Return the values as they are searched for."""
    return Phrases({key: value for value in values if (key := key_of(plain_text(value.text)))})


def occurrences_in(text: str, values: Phrases[Value]) -> Iterator[tuple[int, int, Value]]:
    """Yield the start, the end and the value of each occurrence in order, without those inside another."""
    document = document_of([Text(("content",), text)])
    done = 0
    for start, end, value in sorted(values.find(Words(document.content)), key=lambda each: (each[0], -each[1])):
        if end > done:
            done = end
            [[place]] = document.edits_by_text([Edit(start, end, "")])
            yield place.start, place.end, value
