"""What a detector finds, and the words into which every detector and every replacement divides a text."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from unicodedata import combining, normalize

# Scripts without spaces, and Korean with its attached particles, count each character as a word.
_UNSPACED = "\u0e01-\u0e4e\u0e81-\u0ecd\u1000-\u103f\u1780-\u17d3\u3041-\u3096\u30a1-\u30ff\u3400-\u9fff\uac00-\ud7a3"
# These are no letters to `re`.
_VOWEL_SIGNS = "\u0300-\u036f\u05b0-\u05bd\u05c1\u05c2\u064b-\u065f\u0900-\u0963\u0981-\u09e3\u0b82-\u0bd7"
LETTER = rf"[^\W\d_{_UNSPACED}]"
WORD = re.compile(rf"\d+|{LETTER}+(?:[{_VOWEL_SIGNS}]+{LETTER}*)*|[{_UNSPACED}](?:(?!\w)[{_UNSPACED}])*")
UNSPACED = re.compile(f"[{_UNSPACED}]")
_PLAIN_LETTERS: dict[int, int | str] = {  # those that Unicode does not decompose, and katakana as hiragana
    **str.maketrans("ıłøđðħ", "iloddh"),
    **{ord(letter): plain for letter, plain in (("æ", "ae"), ("œ", "oe"), ("þ", "th"))},
    **{code: code - 0x60 for code in range(0x30A1, 0x30F7)},
}


class Kind(StrEnum):
    """A kind of identifier. Of two findings in one place, the earlier kind wins."""

    EMAIL = "email"
    DATE = "date"
    ADDRESS = "address"
    PHONE = "phone"
    NUMBER = "number"  # of a record, an account or a card
    LOGIN = "login"  # a user name, a password or a personal link
    NAME = "name"

    @property
    def plural(self) -> str:
        """The kind in words."""
        return _PLURALS[self]


_PLURALS = {
    Kind.EMAIL: "e-mail addresses",
    Kind.DATE: "dates",
    Kind.ADDRESS: "street addresses",
    Kind.PHONE: "phone numbers",
    Kind.NUMBER: "record, account and card numbers",
    Kind.LOGIN: "user names, passwords and links",
    Kind.NAME: "names",
}


class Detector(StrEnum):
    """What found an identifier."""

    SITE = "site"  # a column, a key or a list
    PATTERN = "pattern"
    CLASSIFIER = "classifier"
    REPEAT = "repeat"  # the value was found elsewhere in the record, or in the person's records
    DERIVED = "derived"  # the record makes it of a replaced value, as it does initials


@dataclass(frozen=True, order=True, slots=True)
class Finding:
    """The place of an identifier in a text."""

    start: int
    end: int
    kind: Kind
    detector: Detector = Detector.PATTERN


@dataclass(frozen=True, order=True, slots=True)
class Edit:
    """A new text for a range of characters."""

    start: int
    end: int
    text: str


def folded(word: str) -> str:
    """Return a word without case and accents, as all of its spellings share it."""
    if word.isascii():
        return word.lower()
    plain = "".join(char for char in normalize("NFKD", word.casefold()) if not combining(char))
    return normalize("NFC", plain.translate(_PLAIN_LETTERS))


def edited(text: str, edits: list[Edit]) -> str:
    """Apply edits that are in order and do not overlap."""
    pieces = []
    done = 0
    for edit in edits:
        pieces += [text[done : edit.start], edit.text]
        done = edit.end
    return "".join([*pieces, text[done:]])


def united(findings: Iterable[Finding]) -> list[Finding]:
    """Join overlapping findings. Among those that cover half of the whole, a pattern decides the kind."""
    groups: list[list[Finding]] = []
    end = 0
    for finding in sorted(findings):
        if not groups or finding.start >= end:
            groups.append([])
        groups[-1].append(finding)
        end = max(end, finding.end)
    return list(map(_joined, groups))


def _joined(group: list[Finding]) -> Finding:
    start = group[0].start
    end = max(one.end for one in group)
    large = [one for one in group if 2 * (one.end - one.start) >= end - start]
    return replace(min(large or group, key=_precedence), start=start, end=end)


def _precedence(finding: Finding) -> tuple[bool, int, int]:
    order = list(Detector).index(finding.detector)
    return finding.detector in (Detector.CLASSIFIER, Detector.REPEAT), list(Kind).index(finding.kind), order
