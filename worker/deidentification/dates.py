"""Dates with a day, a month and a year, and the same dates moved by some days in their own notation. All is pure."""

import re
from collections.abc import Iterator, Mapping
from datetime import date, timedelta

from raflora.worker.deidentification.findings import Edit, folded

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
    )
]
# The language and the number of each month's name. The earlier language wins.
MONTHS: Mapping[str, tuple[int, int]] = {
    folded(name): (language, number)
    for language, names in reversed(list(enumerate(_MONTHS)))
    for number, name in enumerate(names, start=1)
}
_MONTH = f"(?P<month>{'|'.join(sorted({name for names in _MONTHS for name in names}, key=len, reverse=True))})"
_DAY = r"(?P<day>[0-3]?[0-9])(?P<ordinal>st|nd|rd|th|er)?"
_YEAR = r"(?P<year>(?:19|20)[0-9]{2}|(?<=['-])[0-9]{2})(?![0-9])"
_END = r"(?![0-9]|[./-][0-9]+[./-]?(?![0-9./-]))"
_FORMS = [
    re.compile(rf"(?<![0-9])(?<![0-9][./]){form}", re.IGNORECASE)
    for form in (
        rf"(?P<year>(?:19|20)[0-9]{{2}})(?P<mark>[-./])(?P<month>[01]?[0-9])(?P=mark)(?P<day>[0-3]?[0-9]){_END}",
        rf"(?<![0-9]-)(?P<day>[0-3]?[0-9])(?P<mark>[-./]) ?(?P<month>[0-3]?[0-9])(?P=mark)"
        rf"(?P<year>(?:19|20)[0-9]{{2}}|[0-9]{{2}}){_END}",
        r"(?P<day>[0-3]?[0-9])(?P<mark>[./]) ?(?P<month>[0-3]?[0-9]) ?(?P=mark) (?P<year>(?:19|20)[0-9]{2})(?![0-9])",
        rf"{_DAY}(?:\.? ?|-| of | de ){_MONTH}(?:\.?,? ?'?|-| de ){_YEAR}",
        rf"\b{_MONTH}\.? {_DAY},? '?{_YEAR}",
        r"(?P<year>(?:19|20)[0-9]{2})[年년] ?(?P<month>[01]?[0-9])[月월] ?(?P<day>[0-3]?[0-9])(?![0-9])",
    )
]
_YEAR_OR_DATE = re.compile(
    r"[0-9](?:(?<=1)9[0-9]{2}(?![0-9])|(?<=2)0[0-9]{2}(?![0-9])|[-./][0-9]{1,2}[-./][0-9]{2}|"
    r"(?:(?<='[0-9])|(?<=[A-Za-z]-[0-9]))[0-9]\b)"
)
_LONGEST = 32  # characters of a date
_ORDINALS = {1: "st", 2: "nd", 3: "rd", 21: "st", 22: "nd", 23: "rd", 31: "st"}


def dates_in(text: str) -> Iterator[re.Match[str]]:
    """Yield the valid dates in order."""
    done = 0
    for hint in _YEAR_OR_DATE.finditer(text):  # much faster than the forms
        if hint.start() >= done:
            around = max(done, hint.start() - _LONGEST), hint.end() + 2 * _LONGEST
            found = (each for form in _FORMS for each in form.finditer(text, *around))
            valid = (each for each in found if each.start() <= hint.start() < each.end() and _read(each, False))
            if first := min(valid, key=re.Match.start, default=None):
                done = first.end()
                yield first


def shifted(written: re.Match[str], days: int, *, is_month_first: bool) -> list[Edit]:
    """Return the edits that move one of `dates_in`. `is_month_first` decides how 03/04/1980 is read."""
    reading = _read(written, is_month_first)
    assert reading is not None  # noqa: S101
    old, day, month = reading
    new = old + timedelta(days)
    is_padded = written[month].isdecimal() and len(written[day]) == len(written[month]) == 2
    width = 2 if is_padded or written[day].startswith("0") else 1
    parts = {day: f"{new.day:0{width}}", "year": str(new.year)[-len(written["year"]) :]}
    parts[month] = f"{new.month:0{width}}" if written[month].isdecimal() else _month_like(written[month], new.month)
    if ordinal := written.groupdict().get("ordinal"):
        parts["ordinal"] = "" if ordinal == "er" else _ORDINALS.get(new.day, "th")
    return sorted(Edit(*written.span(group), text) for group, text in parts.items())


def _read(written: re.Match[str], is_month_first: bool) -> tuple[date, str, str] | None:
    """Return the date and the groups of its day and its month, or None if there is no such day."""
    year = int(written["year"]) + (2000 if len(written["year"]) == 2 else 0)
    orders = [("day", "month")]
    if written["month"].isdecimal() and written.start("day") < written.start("year"):
        orders.insert(0 if is_month_first and written["mark"] != "." else 1, ("month", "day"))
    for day, month in orders:
        try:
            number = int(written[month]) if written[month].isdecimal() else MONTHS[folded(written[month])][1]
            return date(year, number, int(written[day])), day, month
        except (KeyError, ValueError):
            continue
    return None


def _month_like(written: str, number: int) -> str:
    name = _MONTHS[MONTHS[folded(written)][0]][number - 1]
    return name.upper() if written.isupper() else name.title() if written.istitle() else name
