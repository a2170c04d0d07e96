"""Dates in any notation, and the same dates moved by some days in their own notation. All of it is pure."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timedelta
from functools import cached_property

from raflora.worker.deidentification.findings import Edit, folded
from raflora.worker.deidentification.numbers import UNIT, has_unit, is_owned

_MONTHS = [
    names.split()
    for names in (
        "january february march april may june july august september october november december",
        "jan feb mar apr may jun jul aug sep oct nov dec",
        "januar februar märz april mai juni juli august september oktober november dezember",
        "jänner feber mär apr mai jun jul aug sept okt nov dez",
        "janvier février mars avril mai juin juillet août septembre octobre novembre décembre",
        "enero febrero marzo abril mayo junio julio agosto septiembre octubre noviembre diciembre",
        "gennaio febbraio marzo aprile maggio giugno luglio agosto settembre ottobre novembre dicembre",
        "januari februari maart april mei juni juli augustus september oktober november december",
        "janeiro fevereiro março abril maio junho julho agosto setembro outubro novembro dezembro",
        "stycznia lutego marca kwietnia maja czerwca lipca sierpnia września października listopada grudnia",
        "января февраля марта апреля мая июня июля августа сентября октября ноября декабря",
    )
]
# The language and the number of each month's name. The earlier language wins.
MONTHS: Mapping[str, tuple[int, int]] = {
    folded(name): (language, number)
    for language, names in reversed(list(enumerate(_MONTHS)))
    for number, name in enumerate(names, start=1)
}
_NAMES = "|".join(sorted({name for names in _MONTHS for name in names}, key=lambda name: (-len(name), name)))
_MONTH = rf"(?<![^\W\d])(?P<month>{_NAMES})(?![^\W\d])"
_DAY = r"(?P<day>[0-3]?[0-9])(?![0-9])(?: ?(?P<ordinal>st|nd|rd|th|er)\b)?"
_OTHER_DAY = r"(?P<other>[0-3]?[0-9])(?![0-9])(?P<other_ordinal>st|nd|rd|th)?"  # of a range
_TO = r"(?: ?[-/&] ?| (?:to|through|until|and|or|bis(?: zum)?|und|au|al) (?:the )?)"
_CENTURY = r"(?P<year>(?:19|20)[0-9]{2})(?![0-9])"
_YEAR = r"(?P<year>(?:19|20)[0-9]{2}|(?<=['/-])[0-9]{2}|(?<=[a-z])[0-9]{2})(?![0-9:])"
_END = r"(?![0-9]|(?P=mark)[0-9]+[./-]?(?![0-9./-]))"
_NO_MORE = r"(?![0-9]|[.,:/][0-9])"
_FORMS = [
    re.compile(rf"(?<![0-9])(?<![0-9][.:]){form}", re.IGNORECASE)
    for form in (
        rf"{_CENTURY}(?P<mark>[-./])(?P<month>[01]?[0-9]|{_NAMES})(?P=mark)(?P<day>[0-3]?[0-9]){_END}",
        rf"(?<![0-9]/)(?:(?<![0-9]-){_OTHER_DAY}(?:\.{_TO}|-(?=[0-9]+/)))?(?P<day>[0-3]?[0-9])(?P<mark>[./]) ?"
        rf"(?P<month>[0-3]?[0-9]) ?(?P=mark)(?: (?=[0-9]{{4}}))?(?P<year>(?:19|20)[0-9]{{2}}|[0-9]{{2}}){_END}",
        rf"(?<![0-9][-/])(?P<day>[0-3]?[0-9])(?P<mark>-)(?P<month>[0-3]?[0-9])-(?P<year>(?:19|20)?[0-9]{{2}}){_END}",
        rf"(?:{_OTHER_DAY}\.?{_TO})?{_DAY}(?:\.? ?|[-/]| of | de ){_MONTH}"
        rf"(?:(?:\.?,? ?'?|[-/]| de ){_YEAR}|(?!\.? [0-3]?[0-9][a-z]{{0,2}},? (?:19|20)[0-9]{{2}}))",
        rf"{_MONTH}(?:\.? ?| the |-){_DAY}(?:{_TO}{_OTHER_DAY}(?!\.? ?(?:{_NAMES})\b|{UNIT.pattern}))?"
        rf"(?:(?:,? '?|[,-]){_YEAR}|{_NO_MORE})",
        rf"(?:{_CENTURY}[年년] ?)?(?P<month>[01]?[0-9])[月월](?: ?(?P<day>[0-3]?[0-9])(?![0-9]))?",
        rf"{_MONTH}(?:\.?,? '?|[-/]| of | de ){_YEAR}",
        r"(?<![\w+-])(?P<year>(?:19|20)[0-9]{2})(?P<month>[01][0-9])(?P<day>[0-3][0-9])(?=T[0-9]|\b(?![.,-][0-9]))",
        rf"(?<![0-9][-/])(?P<month>[01]?[0-9](?=/)|[01][0-9])[./]{_CENTURY}{_NO_MORE}",
        rf"(?<![\w/-]){_CENTURY}-(?P<month>[01][0-9])(?![0-9-])",
        rf"(?<![0-9]/)(?P<day>[0-3]?[0-9])(?P<mark>/|\.(?=[0-9]+(?:\.|$)))(?P<month>[0-3]?[0-9]){_NO_MORE}",
        r"(?:(?<=the )|^)(?=[0-9]+[snrt][tdh])"
        + _DAY
        + r"(?=[.,;)]|$| (?:and|at|to|for|with|but|when|after|s?he|I|we)\b)",
    )
]
_DIGITS = re.compile(r"[0-9]+(?:[^0-9\n]{1,24}[0-9]+){0,40}")  # a stretch that the forms search as one
_LETTERS = re.compile(r"[^\W\d]{3,}")
_WITHOUT_A_NAME = re.compile(r"[0-9](?:[./] ?[0-9]|-[0-9]{1,2}\b|[0-9]{7}|[月월]|[snrt][tdh])")  # a sign of such a date
_BEFORE_A_DATE = re.compile(
    r"\b(?:on|since|until|till|by|due|dated?|dob|born|seen|admitted|discharged|am|vom|bis|zum|seit|ab|le|el):? ?$",
    re.IGNORECASE,
)
_NUMERIC = r"[0-9]{1,2}[./][0-9]{1,2}(?:[./][0-9]{0,4})?"
_RANGE = re.compile(rf"(?<![0-9]){_NUMERIC} ?(?:-|to|and|bis|und) ?{_NUMERIC}")
_FRACTION = re.compile("(?:[1-9]|10)/(?:[2-9]|10)")  # or a score
_BEFORE_A_FRACTION = re.compile(r"\b(?:by|since|until) $", re.IGNORECASE)
_FRACTION_OF = re.compile(r" (?:of|tab|cup|dose|tsp|inch|strength|scale|pain)|[%=*+]")
_LONGEST = 32  # characters of a date
_ORDINALS = {1: "st", 2: "nd", 3: "rd", 21: "st", 22: "nd", 23: "rd", 31: "st"}
_LEAP_YEAR = 2000
_MID_MONTH = 15
_MOST_MODELS = 64


@dataclass(frozen=True)
class Shift:
    """How one person's dates are read and moved."""

    days: int
    is_day_first: bool  # decides how 03/04/1980 is read
    known: Sequence[str] = ()  # the person's dates, which tell what a partial one leaves out

    def edits(self, written: re.Match[str]) -> list[Edit]:
        """Return the edits that move one of `written_dates`."""
        parts = written.groupdict()
        old, day, month = next(_readings(written, self.is_day_first, () if _is_full(written) else self._models))
        new = old + timedelta(self.days)
        numbers = [parts[group] for group in (day, month) if (parts.get(group) or "").isdecimal()]
        is_padded = any(each[0] == "0" for each in numbers) or list(map(len, numbers)) == [2, 2]
        width = 2 if is_padded or (numbers and "day" not in parts and len(numbers[0]) == 2) else 1
        texts = {day: f"{new.day:0{width}}", month: _month_like(parts.get(month) or "", new, width)}
        texts["ordinal"] = "" if parts.get("ordinal") == "er" else _ORDINALS.get(new.day, "th")
        last = new
        if parts.get("other"):
            other = new + timedelta(int(parts["other"]) - old.day)
            last = max(new, other)
            texts |= {"other": f"{other.day:0{width}}", "other_ordinal": _ORDINALS.get(other.day, "th")}
            if other.month != new.month:
                texts |= _with_second_month(written, texts, _month_like(parts[month], other, width))
        texts["year"] = str(last.year)[-len(parts.get("year") or "") :]
        return sorted(Edit(*written.span(group), text) for group, text in texts.items() if parts.get(group))

    def day_of(self, value: str) -> date | None:
        """Return the day that a value writes, before it is moved."""
        days = (each for each in written_dates(value) if each.groupdict().get("day"))
        return next((next(_readings(each, self.is_day_first, self._models))[0] for each in days), None)

    @cached_property
    def _models(self) -> list[date]:
        """The known dates: the full ones first, and then the latest."""
        found = (each for value in self.known for each in written_dates(value) if each.groupdict().get("month"))
        readings = [(_is_full(each), next(_readings(each, self.is_day_first))[0]) for each in found]
        return [day for _, day in sorted(set(readings), reverse=True)[:_MOST_MODELS]]


def dates_in(text: str, *, with_partial: bool = False) -> Iterator[re.Match[str]]:
    """Yield the valid dates in order. A partial one, such as "March 9", lacks its year, its day or its month."""
    return (each for each in written_dates(text) if (with_partial or _is_full(each)) and _is_meant(each))


def written_dates(text: str) -> Iterator[re.Match[str]]:
    """Yield all that has the form of a valid date, even a 3/4 that is more often a fraction."""
    done = 0
    for digits in _DIGITS.finditer(text):  # much faster than the forms
        around = max(done, digits.start() - _LONGEST), digits.end() + 2 * _LONGEST
        words = map(folded, _LETTERS.findall(text, *around))
        if MONTHS.keys().isdisjoint(words) and not _WITHOUT_A_NAME.search(text, *around):
            continue
        found = [each for form in _FORMS for each in form.finditer(text, *around) if each.start() < digits.end()]
        for each in sorted(found, key=lambda each: (each.start(), -each.end())):
            if each.start() >= done and any(_readings(each, True)):
                done = each.end()
                yield each


def day_first_in(text: str) -> bool | None:
    """Return whether most of the unambiguous numeric dates have the day first, as 25/04/2021 has. None: a tie.

    A date with points tells nothing about the others, since it has the day first everywhere.
    """
    numeric = (each for each in dates_in(text) if _has_two_orders(each) and each["mark"] != ".")
    orders = [[day for _, day, _ in _readings(each, True)] for each in numeric]
    lead = orders.count(["day"]) - orders.count(["month"])
    return lead > 0 if lead else None


def calendar_parts(text: str) -> list[set[tuple[str, int]]]:
    """Return the day, the month and the year that each date of a text writes, in each of its possible orders."""
    return [
        {(name, getattr(found, name)) for name in ("day", "month", "year") if written.groupdict().get(name)}
        for written in written_dates(text)
        for found, _, _ in _readings(written, True)
    ]


def _is_full(written: re.Match[str]) -> bool:
    return all(map(written.groupdict().get, ("day", "month", "year")))


def _is_meant(written: re.Match[str]) -> bool:
    """Return whether the words around it make it a date, and no amount, score, calculation or record number."""
    text = written.string
    start, end = written.span()
    parts = written.groupdict()
    if written[0].isdecimal():
        return not is_owned(text, start) and not has_unit(text, end)
    if _is_full(written):
        return not text.startswith("=", end)
    is_announced = _BEFORE_A_DATE.search(text, max(0, start - _LONGEST), start) is not None
    if written[0][-1].isdecimal() and has_unit(text, end) and not is_announced:
        return False
    if "month" not in parts:
        return (
            re.search(r"\b(?:on|until|since|by|from|to|and) the $", text[max(0, start - _LONGEST) : start]) is not None
        )
    if parts.get("mark"):
        if written["mark"] == "." and not text.startswith(".", end):
            return False
        if _FRACTION.fullmatch(written[0]):
            is_share = _BEFORE_A_FRACTION.search(text, max(0, start - _LONGEST), start) or _FRACTION_OF.match(text, end)
            return is_announced and not is_share and not has_unit(text, end)
        is_padded = written["day"][0] == "0" or (written["mark"] == "/" and written["month"][0] == "0")
        ranges = _RANGE.finditer(text, max(0, start - _LONGEST), end + _LONGEST)
        return is_announced or is_padded or any(each.start() <= start < each.end() for each in ranges)
    return parts.get("month") != "may" or is_announced or bool(parts.get("ordinal") or parts["year"])


def _has_two_orders(written: re.Match[str]) -> bool:
    parts = written.groupdict()
    return "mark" in parts and not parts.get("other") and written.start("day") < written.start("month")


def _readings(
    written: re.Match[str], is_day_first: bool, known: Iterable[date] = ()
) -> Iterator[tuple[date, str, str]]:
    """Yield each valid date with the groups of its day and its month. The best of `known` gives what is not written."""
    parts = written.groupdict()
    orders = [("day", "month")]
    if _has_two_orders(written):
        orders.insert(1 if is_day_first or written["mark"] == "." else 0, ("month", "day"))
    for day, month in orders:
        with suppress(KeyError, ValueError):
            given = {
                name: _number(parts[group]) for name, group in (("day", day), ("month", month)) if parts.get(group)
            }
            if year := parts.get("year"):
                given["year"] = int(year) + (_LEAP_YEAR if len(year) == 2 else 0)
            alike = sorted(known, key=lambda each: -sum(getattr(each, name) == given[name] for name in given))
            for model in (*alike, date(_LEAP_YEAR, 1, _MID_MONTH)):
                with suppress(ValueError):
                    yield model.replace(**given), day, month
                    break


def _number(written: str) -> int:
    return int(written) if written.isdecimal() else MONTHS[folded(written)][1]


def _month_like(written: str, day: date, width: int) -> str:
    if not written.isalpha():
        return f"{day.month:0{width}}"
    name = _MONTHS[MONTHS[folded(written)][0]][day.month - 1]
    return name.upper() if written.isupper() else name.title() if written.istitle() else name


def _with_second_month(written: re.Match[str], texts: Mapping[str, str], month: str) -> dict[str, str]:
    """Write a moved range that has come to span two months, such as "April 28-May 4"."""
    if written.start("month") < written.start("other"):
        return {"other": f"{month} {texts['other']}"}
    group = "other_ordinal" if written["other_ordinal"] else "other"
    day_end = written.end("ordinal" if written.groupdict().get("ordinal") else "day")
    return {group: texts[group] + written.string[day_end : written.start("month")] + month}
