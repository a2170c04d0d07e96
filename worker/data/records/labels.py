"""Matching of cells to the federation's classes. Names are compared after normalization, and numbers by value.

Codes are not numbers: 042 and 0042 are different diagnoses. The class names determine whether leading zeros matter.
"""

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import lru_cache
from math import inf
from typing import Any

from raflora.common.text.formatting import first_few
from raflora.worker.data.records.one_hot import marked_class
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.rows import ClassName, DataError, NumberText, Row, is_null, parse_literal, unwrapped

# Matches 1, 01, 1.0, 1e2 and 1,5, but not 1,000, which means a thousand or one depending on the locale.
_NUMBER = re.compile(r"[-+]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:e[-+]?[0-9]+)?|[-+]?[0-9]+,(?:[0-9]{1,2}|[0-9]{4,})")
# Localized booleans, as spreadsheets and forms write them.
_TRUE_AND_FALSE = (
    *(("true", "false"), ("wahr", "falsch"), ("vrai", "faux"), ("verdadero", "falso"), ("vero", "falso")),
    *(("verdadeiro", "falso"), ("waar", "onwaar"), ("prawda", "fałsz"), ("sant", "falskt"), ("истина", "ложь")),
    *(("yes", "no"), ("ja", "nein"), ("oui", "non"), ("sí", "no"), ("sì", "no"), ("sim", "não"), ("ja", "nee")),
    *(("tak", "nie"), ("да", "нет")),
)
_THOUSANDS = re.compile(r"[0-9]{1,3}(?:\.[0-9]{3})+")  # 1.000 means one or a thousand depending on the locale
_LEADING_ZERO = re.compile(r"[-+]?0[0-9]")
# From these magnitudes on, a number may have lost digits: in Excel's scientific notation, and in a float.
_CUT_BY_EXCEL = 10**11
_CUT_IN_FLOATS = 2**53
_FILLED_UP = 2  # digits; 05 is a zero-padded 5 next to 10 and 15, but 042 and 42 are different codes
_SHOWN = 5  # labels in a message
_MOST_KEPT = 4096  # cache size, in distinct cell values


class Labels:
    """The federation's classes, in order."""

    def __init__(self, names: Sequence[str]) -> None:
        self.names = tuple(names)
        self._exact = _places(self.names)
        self._by_normalized = _places(map(normalize_name, self.names))
        values = [_value_of(name) for name in self.names]
        if None in values:  # next to a label such as 3f4, 1e2 is a code and not 100
            values = [
                None if "e" in normalize_name(name) else value for name, value in zip(self.names, values, strict=True)
            ]
        self._values = _places(values)
        self._shared = {value for value, count in Counter(values).items() if value is not None and count > 1}
        self._zeros = _Zeros.of({normalize_name(self.names[place]): value for value, place in self._values.items()})
        self._booleans = self._register_booleans()
        self.number_of = lru_cache(_MOST_KEPT)(self._number_of)

    def named_by(self, cell: Any, *, may_be_place: bool = True) -> int | None:
        """Return the index of the class in a cell, which may be wrapped in a list, or None if unknown or ambiguous."""
        value = unwrapped(cell)
        # A number inside a list is an annotation tool's own ID, not a class index.
        is_place = may_be_place and not isinstance(value, bool | ClassName) and value is cell
        is_number = isinstance(value, int | float | Decimal) and not isinstance(value, bool)
        found = self.number_of(str(value), is_place=is_place, is_number=is_number)
        if found is None and isinstance(value, NumberText) and value.unrounded is not None:  # "5 mg" for the class 5
            return self.number_of(f"{value.unrounded:.15g}", is_place=is_place and "%" not in value, is_number=True)
        if found is None and isinstance(value, str) and value.lstrip()[:1] in ("[", "{"):  # CSV cells are strings
            inner = unwrapped(parse_literal(value))
            return None if inner == value else self.named_by(inner, may_be_place=False)
        return found

    def _register_booleans(self) -> Mapping[Decimal, int]:
        """Register other spellings of true and false. If the classes are named true and false, map 1 and 0 to them.

        For classes named yes and no, or named in other languages, 0 and 1 are class indices, as sites expect.
        """
        pairs = [(self._by_normalized.get(true), self._by_normalized.get(false)) for true, false in _TRUE_AND_FALSE]
        if len(self.names) == 2:
            pairs.append((self._values.get(Decimal(1)), self._values.get(Decimal(0))))
        true, false = next((pair for pair in pairs if None not in pair), (None, None))
        if true is None or false is None:
            return {}
        spelled = {"t": true, "f": false}  # PostgreSQL's spelling
        for yes, no in _TRUE_AND_FALSE:
            spelled |= {yes: true, no: false}
        self._by_normalized = spelled | self._by_normalized
        return {Decimal(1): true, Decimal(0): false} if pairs[0] == (true, false) else {}

    def _number_of(self, name: str, *, is_place: bool = False, is_number: bool = False) -> int | None:
        """Return the index of the class `name`, or None. With `is_place`, `name` may itself be a class index.

        `is_number` means that the file stores a number, which has no leading zeros, so 42 may have been 042.
        """
        value = _value_of(name)
        if is_number and value in self._shared:
            return None
        exact = self._exact.get(name, self._exact.get(name.strip()))
        found = self._by_normalized.get(normalize_name(name)) if exact is None else exact
        if found is not None or value is None:
            return found
        if _THOUSANDS.fullmatch(name) and self._number_of(name.replace(".", ""), is_place=is_place) is not None:
            return None
        if self._values:
            return self._values.get(value) if self._zeros.allow(normalize_name(name)) else None
        # With the classes true and false, 1 may mean one class as a value and the other class as an index.
        is_clear = is_place and self._booleans.get(value, value) == value
        return int(value) if is_clear and value in range(len(self.names)) else None

    def why_not(self, cell: Any) -> str:
        """Return advice for a code that lost digits or differs from a class only in leading zeros, or else ""."""
        name = normalize_name(str(unwrapped(cell)))
        value = _value_of(name)
        lost_digits = value is None and _NUMBER.fullmatch(name)
        if lost_digits or value in self._shared or (value in self._values and not self._zeros.allow(name)):
            return "; codes are compared digit by digit: write them as text, with all digits and leading zeros"
        return ""

    def __str__(self) -> str:
        shown = first_few(self.names, _SHOWN)
        places = f" nor a number from 0 to {len(self.names) - 1}"
        if self._values:
            places = ""
        elif any(value != place for value, place in self._booleans.items()):
            places = ", for which 0 and 1 could be either truth values or class indices"
        return f"{len(self.names)} labels ({shown}){places}"


class LabelColumn:
    """A column that holds class names or, unless the class names are themselves numbers, class indices."""

    def __init__(self, column: str, labels: Sequence[str], *, one_hot: bool = False) -> None:
        self._column = column
        self._one_hot = one_hot  # see `data.one_hot`
        self._labels = Labels(labels)

    def number(self, row: Row) -> int:
        """Return the row's class index. Raises DataError if the row holds none of the federation's classes."""
        if self._one_hot:
            return marked_class(row, self._labels.names)
        value = row.values.get(self._column)
        found = None
        if isinstance(value, str) or not is_null(value):  # a class may be called "NULL"
            found = self._labels.named_by(value)
        if found is None:
            raise DataError(
                f"{row.where}: column {self._column!r} holds {row[self._column]!r}, which is none of the federation's "
                f"{self._labels}; fix the record, or ask the operator to change model.labels"
                f"{self._labels.why_not(value)}"
            )
        return found


@dataclass(frozen=True)
class _Zeros:
    """The rules for when a number with or without leading zeros unambiguously means the class of the same value."""

    longest: float  # the maximum digits for which added leading zeros are ignored, so that 01 matches the class 1
    may_lack: bool  # whether leading zeros may be missing, so that 1 matches the class 01

    @classmethod
    def of(cls, numbers: Mapping[str, Decimal]) -> _Zeros:
        """Derive the rules from the spelling of the numeric class names."""
        values = sorted(numbers.values())
        counted = [values[0] + place for place in range(len(values))] if values else []
        is_scale = values == counted and bool({Decimal(0), Decimal(1)} & set(values))  # such as 1 to 5 stars
        have_zeros = any(map(_LEADING_ZERO.match, numbers))
        widths = set(map(_digits_of, numbers))
        is_zero_padded = all(name == str(value).zfill(min(widths)) for name, value in numbers.items())
        if have_zeros:
            return cls(longest=0, may_lack=len(widths) == 1 or (is_scale and is_zero_padded))
        are_small = max(widths, default=0) <= _FILLED_UP
        return cls(longest=inf if is_scale else _FILLED_UP if are_small else 0, may_lack=True)

    def allow(self, name: str) -> bool:
        """Return whether a number with this spelling may be compared by value."""
        return _digits_of(name) <= self.longest if _LEADING_ZERO.match(name) else self.may_lack


def _digits_of(name: str) -> int:
    """Return the number of digits before the decimal separator."""
    return len(re.split(r"[.,]", name.lstrip("+-"))[0])


def _value_of(name: str) -> Decimal | None:
    """Parse an exact number. Return None if `name` is not a number or may have lost digits."""
    text = normalize_name(name).replace(",", ".")
    if not _NUMBER.fullmatch(normalize_name(name)):
        return None
    value = Decimal(text)
    limit = _CUT_BY_EXCEL if "e" in text else _CUT_IN_FLOATS if "." in text else None
    return value if limit is None or abs(value) < limit else None


def _places[Value: Hashable](values: Iterable[Value | None]) -> dict[Value, int]:
    """Return the index of each value that occurs exactly once."""
    found = list(values)
    count = Counter(found)
    return {value: place for place, value in enumerate(found) if value is not None and count[value] == 1}
