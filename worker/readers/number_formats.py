"""The text that Excel shows for a number or a date under a cell's number format. All functions are pure.

Nothing depends on the region: the decimal separator is a point, thousands are not grouped, and names are English.
"""

import operator
import re
from datetime import date, datetime, time, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from fractions import Fraction
from itertools import takewhile

from raflora.worker.readers.rows import NumberText

_TOKEN = re.compile(r'"[^"]*"|\[[^\]]*\]|[\\_*].|general|am/pm|e[-+]|y+|m+|d+|h+|s+|.', re.IGNORECASE)
_CONDITION = re.compile(r"\[(<=|>=|<>|<|>|=)(-?[0-9]+\.?[0-9]*)\]")
_FRACTION = re.compile(r"([0#]\\? )?[#?]+/([#?]+|[1-9][0-9]*)")
_COMPARISONS = {"<": "lt", "<=": "le", ">": "gt", ">=": "ge", "=": "eq", "<>": "ne"}
_DIGITS = ("0", "#", "?")
_ROUNDING = Context(prec=1000, rounding=ROUND_HALF_UP)
# The default formats of dates and times. Excel shows most of them as the reader's region prefers.
_ISO_FORMATS = ("mm-dd-yy", "m/d/yy h:mm", "yyyy-mm-dd h:mm:ss", "h:mm:ss")
_DATE_FIELDS = {"yy": "%y", "yyyy": "%Y", "mmm": "%b", "mmmm": "%B", "ddd": "%a", "dddd": "%A", "am/pm": "%p"}


def shown_number(value: float, number_format: str) -> NumberText:
    """Return the text of a number. It keeps the unrounded value, in which 60% is 60."""
    tokens, sign = _section(value, number_format)
    number = Decimal(f"{value:.15g}") * 100 ** min(1, tokens.count("%"))  # Excel's precision: 0.1 + 0.2 is 0.3
    places = [place for place, token in enumerate(tokens) if token in _DIGITS]
    if not number.is_finite() or any(token.lower() in ("e+", "e-", "@") for token in tokens):
        return NumberText(f"{float(number):.15g}")
    if fraction := _FRACTION.search("".join(tokens)):
        return _with_value(sign + _fraction(abs(value), *fraction.groups()), value)
    unrounded = float(number)
    number /= 1000 ** len([*takewhile(",".__eq__, tokens[places[-1] + 1 :] if places else ())])  # as in 0.0,,"M"
    point = tokens.index(".") if "." in tokens else len(tokens)
    before = [place for place in places if place < point]
    after = [place for place in places if place > point]
    whole, _, decimals = f"{abs(number).quantize(Decimal(10) ** -len(after), context=_ROUNDING):f}".partition(".")
    texts = [f"{abs(value):.15g}" if token.lower() == "general" else _literal(token) for token in tokens]
    texts = ["" if token == "," else text for token, text in zip(tokens, texts, strict=True)]  # noqa: S105
    whole = whole.lstrip("0")
    decimals = decimals.rstrip("0")
    for place in reversed(before):  # the first placeholder takes all remaining digits
        digits, whole = (whole, "") if place == before[0] else (whole[-1:], whole[:-1])
        texts[place] = digits or tokens[place].strip("#?")
    for index, place in enumerate(after):
        texts[place] = decimals[index : index + 1] or tokens[place].strip("#?")
    if after:
        texts[point] = whole + "." * any(texts[place] for place in after)
    return _with_value(f"{sign}{''.join(texts).strip()}" or f"{value:.15g}", unrounded)


def shown_time(value: date | time | timedelta, number_format: str) -> str:
    """Return the text of a date, a time or a duration. Under a default format, it follows ISO 8601."""
    if isinstance(value, timedelta):
        minutes, seconds = divmod(round(abs(value.total_seconds())), 60)
        start = f"{minutes}" if "[m" in number_format.lower() else f"{minutes // 60}:{minutes % 60:02}"
        return "-" * (value < timedelta()) + start + f":{seconds:02}" * ("s" in number_format.lower())
    if number_format in ("General", *_ISO_FORMATS):
        return str(value).removesuffix(" 00:00:00")
    tokens = _section(1, number_format)[0]
    codes = [token.lower() for token in tokens]
    moment = datetime.combine(date.min, value) if isinstance(value, time) else datetime.fromisoformat(str(value))
    hour = (moment.hour % 12 or 12) if "am/pm" in codes else moment.hour
    texts = []
    for place, code in enumerate(codes):
        # "m" is the minute after an hour or before a second, and otherwise the month.
        earlier, later = (re.sub("[^ymdhs]", "", "".join(c[0] for c in p)) for p in (codes[:place], codes[place + 1 :]))
        month = moment.minute if earlier.endswith("h") or later.startswith("s") else moment.month
        number = {"m": month, "d": moment.day, "h": hour, "s": moment.second}.get(code[0])
        if code in _DATE_FIELDS:
            texts.append(moment.strftime(_DATE_FIELDS[code]))
        else:
            texts.append(_literal(tokens[place]) if number is None else str(number).zfill(len(code)))
    return "".join(texts).strip()


def _with_value(text: str, unrounded: float) -> NumberText:
    found = NumberText(text)
    found.unrounded = unrounded
    return found


def _fraction(value: float, has_whole: str | None, denominator: str) -> str:
    """Return a text such as "1 1/2". The format's denominator is a number, or a placeholder for each of its digits."""
    is_fixed = denominator.isdigit()
    below = int(denominator) if is_fixed else Fraction(value).limit_denominator(10 ** len(denominator) - 1).denominator
    whole, above = divmod(round(value * below), below) if has_whole else (0, round(value * below))
    return " ".join([*[f"{whole}"] * bool(whole or not above), *[f"{above}/{below}"] * bool(above)])


def _section(value: float, number_format: str) -> tuple[list[str], str]:
    """Return the tokens of the format's section for this value, and the sign that precedes them."""
    sections: list[list[str]] = [[]]
    for token in _TOKEN.findall(number_format):
        sections = [*sections, []] if token == ";" else [*sections[:-1], [*sections[-1], token]]  # noqa: S105
    sections = [each for each in sections[:3] if "@" not in each] or [["General"]]
    sign = "-" if value < 0 else ""
    if _CONDITION.search(number_format):
        for tokens in sections:
            found = _CONDITION.search("".join(tokens))
            if not found or getattr(operator, _COMPARISONS[found[1]])(value, float(found[2])):
                return tokens, sign * ("-" not in tokens)
        return ["General"], sign
    if value < 0 and len(sections) > 1:  # a color alone would lose the sign
        return sections[1], sign * set(map(_literal, sections[1])).isdisjoint("-(")
    return sections[2 if value == 0 and len(sections) > 2 else 0], sign


def _literal(token: str) -> str:
    if token.startswith("[$"):  # a currency and a locale, as in [$€-407]
        return token[2:-1].partition("-")[0]
    return {'"': token[1:-1], "\\": token[1:], "[": "", "_": "", "*": ""}.get(token[0], token)
