"""The words by which a text speaks of the calendar without writing a date. All of it is pure, and takes folded text."""

import re
from datetime import date

from raflora.worker.deidentification.dates import MONTHS

_WEEK = 7  # days
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_COUNTS = ("one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven", "twelve")
_ORDINAL_WORDS = """
    first second third fourth fifth sixth seventh eighth ninth tenth eleventh twelfth thirteenth fourteenth fifteenth
    sixteenth seventeenth eighteenth nineteenth twentieth
"""
_ORDINALS = {word: number for number, word in enumerate(_ORDINAL_WORDS.split(), start=1)} | {"thirtieth": 30}
_TENS = ("twenty", "thirty")
_NUMBERS = {word: number for number, word in enumerate(_COUNTS, start=1)} | {"a": 1, "next": 1, "last": 1}
_INTERVAL = re.compile(
    rf"(?<![a-z0-9])(?P<count>[0-9]{{1,4}}|{'|'.join(_NUMBERS)})[ -]?"
    r"(?:day|tag|jour|dia|giorn|dag|dni|дн|天|(?P<weeks>week|woche|sema[in]|settiman|weken|tygod|недел|周))"
)
_NEXT_DAY = re.compile(
    r"\b(?:tomorrow|yesterday|morgen|gestern|demain|manana|ayer|domani|ieri|gisteren|amanha|ontem|jutro|wczoraj|"
    r"завтра|вчера|day after|day before|(?:following|previous) day)\b|[明昨][天日]"
)
_ASKS_FOR_A_PART = re.compile(r"\b(?:which|what)(?: \w+)? (?:week|month|quarter|season|year)\b")


def states_interval(prompt: str, *, given: date, day: date) -> bool:
    """Return whether a prompt says how far a day is from a given one, in words that stay true if both move by weeks."""
    num_days = abs((day - given).days)
    stated = {
        int(_NUMBERS.get(each["count"], each["count"])) * (_WEEK if each["weeks"] else 1)
        for each in _INTERVAL.finditer(prompt)
    }
    if not num_days or num_days in stated or (num_days <= 2 and _NEXT_DAY.search(prompt)):
        return True
    words = set(re.findall("[a-z]+", prompt))
    is_placed_in_month = not words.isdisjoint({"month", *_ORDINALS, *MONTHS})
    return num_days < 2 * _WEEK and _WEEKDAYS[day.weekday()] in words and not is_placed_in_month


def asks_for_a_part(prompt: str) -> bool:
    """Return whether a prompt asks for a part of a date that changes when it moves, such as its month."""
    return _ASKS_FOR_A_PART.search(prompt) is not None


def may_write_part(key: str, parts: set[int]) -> bool:
    """Return whether a word names a month, or spells one of these days or months as an ordinal."""
    if key in _TENS:
        return any(part // 10 == _TENS.index(key) + 2 for part in parts)
    return key in MONTHS or _ORDINALS.get(key) in {*parts, *(part % 10 for part in parts if 20 < part <= 31)}
