"""Which of the federation's classes a cell names. Names are compared as people read them, numbers by their value.

Codes are no numbers: 042 and 0042 are two diagnoses. Whether a zero counts, the classes' names decide.
"""

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import lru_cache
from math import inf
from typing import Any, TypeVar

from raflora.worker.readers.names import as_read
from raflora.worker.readers.rows import ClassName, DataError, Row, is_nothing, listed, unwrapped

Value = TypeVar("Value", bound=Hashable)
# 1, 01, 1.0, 1e2 and 1,5; not 1,000, which is a thousand to some and one to others.
_NUMBER = re.compile(r"[-+]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:e[-+]?[0-9]+)?|[-+]?[0-9]+,(?:[0-9]{1,2}|[0-9]{4,})")
# As spreadsheets and forms write them in the language of their user.
_TRUE_AND_FALSE = (
    *(("true", "false"), ("wahr", "falsch"), ("vrai", "faux"), ("verdadero", "falso"), ("vero", "falso")),
    *(("verdadeiro", "falso"), ("waar", "onwaar"), ("prawda", "fałsz"), ("sant", "falskt"), ("истина", "ложь")),
    *(("yes", "no"), ("ja", "nein"), ("oui", "non"), ("sí", "no"), ("sì", "no"), ("sim", "não"), ("ja", "nee")),
    *(("tak", "nie"), ("да", "нет")),
)
_THOUSANDS = re.compile(r"[0-9]{1,3}(?:\.[0-9]{3})+")  # 1.000 is one to some and a thousand to others
_LEADING_ZERO = re.compile(r"[-+]?0[0-9]")
# From here on a number that was written as one need not have all its digits: as Excel shows it, and as floats keep it.
_CUT_BY_EXCEL, _CUT_IN_FLOATS = 10**11, 2**53
_FILLED_UP = 2  # digits: people write 05 beside 10 and 15, and 042 is another code than 42
_SHOWN = 5  # labels in a message
_MOST_KEPT = 4096  # cells whose class is remembered


class Labels:
    """The federation's classes in their order."""

    def __init__(self, names: Sequence[str]) -> None:
        self.names = tuple(names)
        self._exact = _places(self.names)
        self._alike = _places(map(as_read, self.names))
        values = [_value_of(name) for name in self.names]
        if None in values:  # 1e2 beside 3f4 is no hundred
            values = [None if "e" in as_read(name) else value for name, value in zip(self.names, values, strict=True)]
        self._values = _places(values)
        self._shared = {value for value, count in Counter(values).items() if value is not None and count > 1}
        self._zeros = _Zeros.of({as_read(self.names[place]): value for value, place in self._values.items()})
        self._truths = self._read_truths()
        self.number_of = lru_cache(_MOST_KEPT)(self._number_of)

    def named_by(self, cell: Any, *, may_be_place: bool = True) -> int | None:
        """The number of the class that a cell names, also in a list of its own; None if it names none or could two."""
        value = unwrapped(cell)
        # A number in a list is an annotation tool's own.
        is_place = may_be_place and not isinstance(value, bool | ClassName) and value is cell
        is_number = isinstance(value, int | float | Decimal) and not isinstance(value, bool)
        found = self.number_of(str(value), is_place=is_place, is_number=is_number)
        if found is None and isinstance(value, str) and value.lstrip()[:1] in ("[", "{"):  # a csv file has texts only
            inner = unwrapped(listed(value))
            return None if inner == value else self.named_by(inner, may_be_place=False)
        return found

    def _read_truths(self) -> Mapping[Decimal, int]:
        """Learns the other spellings of false and true; and the classes that 0 and 1 mean if they are called so.

        With yes and no, and in other languages, 0 and 1 are places, as sites have always used them.
        """
        pairs = [(self._alike.get(true), self._alike.get(false)) for true, false in _TRUE_AND_FALSE]
        if len(self.names) == 2:
            pairs.append((self._values.get(Decimal(1)), self._values.get(Decimal(0))))
        true, false = next((pair for pair in pairs if None not in pair), (None, None))
        if true is None or false is None:
            return {}
        spelled = {"t": true, "f": false}  # PostgreSQL's
        for yes, no in _TRUE_AND_FALSE:
            spelled |= {yes: true, no: false}
        self._alike = spelled | self._alike
        return {Decimal(1): true, Decimal(0): false} if pairs[0] == (true, false) else {}

    def _number_of(self, name: str, *, is_place: bool = False, is_number: bool = False) -> int | None:
        """The class's number; None if the name is that of no class. `is_place`: it may be a class's number itself.

        `is_number`: the file holds a number, which has no zeros before it, so that 42 may have been 042.
        """
        value = _value_of(name)
        if is_number and value in self._shared:
            return None
        exact = self._exact.get(name, self._exact.get(name.strip()))
        found = self._alike.get(as_read(name)) if exact is None else exact
        if found is not None or value is None:
            return found
        if _THOUSANDS.fullmatch(name) and self._number_of(name.replace(".", ""), is_place=is_place) is not None:
            return None
        if self._values:
            return self._values.get(value) if self._zeros.allow(as_read(name)) else None
        # Of the classes true and false, 1 may mean the one by its value and the other by its place.
        is_clear = is_place and self._truths.get(value, value) == value
        return int(value) if is_clear and value in range(len(self.names)) else None

    def why_not(self, cell: Any) -> str:
        """What to do about a code that lost digits, or has the value of a class and another number of zeros."""
        name = as_read(str(unwrapped(cell)))
        value = _value_of(name)
        is_cut = value is None and _NUMBER.fullmatch(name)
        if is_cut or value in self._shared or (value in self._values and not self._zeros.allow(name)):
            return "; codes are compared digit by digit: write them as texts, with all their digits and zeros"
        return ""

    def __str__(self) -> str:
        shown = ", ".join(self.names[:_SHOWN]) + (", ..." if len(self.names) > _SHOWN else "")
        places = f" nor a number from 0 to {len(self.names) - 1}"
        if self._values:
            places = ""
        elif any(value != place for value, place in self._truths.items()):
            places = ", of which 0 and 1 could mean one by its value and another by its place"
        return f"{len(self.names)} labels ({shown}){places}"


class LabelColumn:
    """A column that holds a class's name or, unless the classes' names are numbers themselves, its number."""

    def __init__(self, column: str, labels: Sequence[str]) -> None:
        self._column = column
        self._labels = Labels(labels)

    def number(self, row: Row) -> int:
        """The class's number. Raises DataError if the row holds none of the federation's."""
        value = row.values.get(self._column)
        found = None
        if isinstance(value, str) or not is_nothing(value):  # a class may be called "NULL"
            found = self._labels.named_by(value)
        if found is None:
            raise DataError(
                f"{row.where}: column {self._column!r} holds {row[self._column]!r}, which is none of the federation's "
                f"{self._labels}; mend the record, or the operator's model.labels"
                f"{self._labels.why_not(value)}"
            )
        return found


@dataclass(frozen=True)
class _Zeros:
    """Whether a number with zeros before it, or without them, can only mean the class of the same value."""

    longest: float  # digits of a number with zeros before it that is one all the same: 01 is 1
    may_lack: bool  # 1 is 01

    @classmethod
    def of(cls, numbers: Mapping[str, Decimal]) -> "_Zeros":
        """By the classes that are numbers, as they are written."""
        values = sorted(numbers.values())
        counted = [values[0] + place for place in range(len(values))] if values else []
        is_scale = values == counted and bool({Decimal(0), Decimal(1)} & set(values))  # such as 1 to 5 stars
        have_zeros = any(map(_LEADING_ZERO.match, numbers))
        widths = set(map(_digits_of, numbers))
        is_filled_up = all(name == str(value).zfill(min(widths)) for name, value in numbers.items())
        if have_zeros:
            return cls(longest=0, may_lack=len(widths) == 1 or (is_scale and is_filled_up))
        are_small = max(widths, default=0) <= _FILLED_UP
        return cls(longest=inf if is_scale else _FILLED_UP if are_small else 0, may_lack=True)

    def allow(self, name: str) -> bool:
        """Whether the value of what is written so may be compared."""
        return _digits_of(name) <= self.longest if _LEADING_ZERO.match(name) else self.may_lack


def _digits_of(name: str) -> int:
    """How many stand before the point."""
    return len(re.split(r"[.,]", name.lstrip("+-"))[0])


def _value_of(name: str) -> Decimal | None:
    """The number that is written there, to its last digit; None if there is none, or if digits may be missing."""
    text = as_read(name).replace(",", ".")
    if not _NUMBER.fullmatch(as_read(name)):
        return None
    value = Decimal(text)
    limit = _CUT_BY_EXCEL if "e" in text else _CUT_IN_FLOATS if "." in text else None
    return value if limit is None or abs(value) < limit else None


def _places(values: Iterable[Value | None]) -> dict[Value, int]:
    """The place of each value that is there once."""
    found = list(values)
    count = Counter(found)
    return {value: place for place, value in enumerate(found) if value is not None and count[value] == 1}
