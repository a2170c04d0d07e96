"""Invented values of the same kind and form, drawn by a keyed hash of the record's scope and the original.

Only letters and digits change, word by word, so punctuation, JSON and the number of tokens stay. All of it is pure.
"""

import re
import string
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import TypeVar

from raflora.worker.deidentification.dates import MONTHS, dates_in, shifted
from raflora.worker.deidentification.findings import UNSPACED, WORD, Edit, Finding, Kind, folded
from raflora.worker.deidentification.lexicon import DEFAULT_LOCALE, lexicon_of, names_of
from raflora.worker.deidentification.names import is_filler, name_parts
from raflora.worker.deidentification.patterns import STREET_BEGINNINGS, STREET_ENDINGS, STREETS

Item = TypeVar("Item")
_SCRIPTS = {"CYRILLIC": "ru_RU", "GREEK": "el_GR", "ARABIC": "ar_AA", "HEBREW": "he_IL", "DEVANAGARI": "hi_IN"}
_SCRIPTS |= {"THAI": "th_TH", "HANGUL": "ko_KR", "CJK": "zh_CN", "HIRAGANA": "ja_JP", "KATAKANA": "ja_JP"}
_IN_ADDRESSES = frozenset(map(folded, (*STREETS, *STREET_ENDINGS, *STREET_BEGINNINGS))).union(
    ("apt", "apartment", "suite", "unit", "flat", "box", "nd", "th", "north", "south", "east", "west", "des")
)
_IN_LINKS = frozenset({"http", "https", "www", "com", "org", "net"})
_NUMBER_PREFIX = re.compile(r"[A-Z]{2,4}(?=[-_ #:]*[0-9][0-9 -]*$)|[A-Z](?=-)|[A-Z]{2}(?=[0-9]{2}[ A-Z0-9]{11,})")
_DIALING_PREFIX = re.compile(r"\+(?:[17]|[0-9]{2,3}(?![0-9])|[0-9]{2})(?: ?\(0)?|\(?0+(?=[0-9]{0,20}[0-9 )/.-]{7})")
_IBAN = re.compile(r"[A-Z]{2}[0-9]{2}[A-Z0-9]{11,30}")
_SHORTEST_WORD = 4  # letters; a shorter part of a code gets random letters
_SHIFT_DAYS = range(30, 366)
_MOST_DRAWS = 6
_TAIL = 4  # digits, by which a card or a phone is also known


class Surrogates:
    """The replacements within one scope, which is a person or a record."""

    def __init__(self, secret: bytes, scope: bytes, values: Iterable[tuple[str, Kind]], locale: str) -> None:
        """`values` are the scope's identifiers. Their names get distinct replacements, and none of the originals."""
        self._key = blake2b(scope, key=secret, person=b"surrogates").digest()
        self._locale = locale
        self._lexicon = lexicon_of(locale)
        names = sorted((value for value, kind in values if kind is Kind.NAME), key=folded)
        self._originals = {folded(part): part for name in names for part in name_parts(name)}
        in_order = [name_parts(" ".join(reversed(name.split(",")))) for name in names]  # a comma turns a name around
        self._first_names = {folded(parts[0]) for parts in in_order if parts[1:]}
        self._last_names = {folded(parts[-1]) for parts in in_order if parts[1:]}
        self._taken = set(self._originals)
        self._names: dict[str, str] = {}
        for key in sorted(self._originals):
            self._names[key] = self._name(self._originals[key])
            self._taken.add(folded(self._names[key]))

    def edits(self, text: str, finding: Finding) -> list[Edit]:
        """Return the edits that replace an identifier of the text, in order."""
        value = text[finding.start : finding.end]
        dates = list(dates_in(value)) if finding.kind is not Kind.EMAIL else []
        days = self._drawn(_SHIFT_DAYS, "days") * self._drawn((-1, 1), "direction")
        found = [edit for date in dates for edit in shifted(date, days, is_month_first=self._locale == DEFAULT_LOCALE)]
        for date in dates:
            value = value[: date.start()] + ";" * len(date[0]) + value[date.end() :]
        if finding.kind is Kind.DATE and not dates:
            found += self._partial_date(value)
        else:
            found += self._words(value, finding.kind)
        moved = (Edit(finding.start + edit.start, finding.start + edit.end, edit.text) for edit in sorted(found))
        return [edit for edit in moved if edit.text != text[edit.start : edit.end]]

    def _words(self, value: str, kind: Kind) -> Iterator[Edit]:
        is_number = kind in (Kind.NUMBER, Kind.PHONE)
        prefix = (_DIALING_PREFIX if kind is Kind.PHONE else _NUMBER_PREFIX).match(value) if is_number else None
        chars = list(value)
        places = [at for at in range(prefix.end() if prefix else 0, len(value)) if value[at].isdecimal()]
        # Only the groups of one number belong together. A house number is the same with and without the postcode.
        runs = [places] if is_number else [list(range(*run.span())) for run in re.finditer(r"\d+", value)]
        for run in filter(None, runs):
            for at, digit in zip(run, self._digits("".join(value[at] for at in run)), strict=True):
                chars[at] = digit
        for word in WORD.finditer(value, prefix.end() if prefix else 0):
            if not word[0].isdecimal():
                chars[word.start() : word.end()] = [self._letters(value, word, kind), *[""] * (len(word[0]) - 1)]
        if kind is Kind.NUMBER:
            _keep_check_digits(value, chars)
        for word in WORD.finditer(value):
            yield Edit(*word.span(), "".join(chars[word.start() : word.end()]))

    def _letters(self, value: str, word: re.Match[str], kind: Kind) -> str:
        """Return what stands for a word of letters."""
        old = word[0]
        key = folded(old)
        around = value[max(0, word.start() - 1) : word.end() + 1]
        if kind is Kind.EMAIL and "@" in value[: word.start()]:
            return "example" if "." in value[word.end() :] else old if key in _IN_LINKS else "org"
        if kind in (Kind.NAME, Kind.ADDRESS, Kind.DATE) and is_filler(value, word):
            return old
        if kind is Kind.DATE and (len(key) < _SHORTEST_WORD or key in self._lexicon.common):
            return old
        if (kind is Kind.LOGIN and key in _IN_LINKS) or (kind is Kind.PHONE and key in ("x", "ext")):
            return old
        if kind is Kind.ADDRESS:
            if key in _IN_ADDRESSES or (len(key) <= 2 and old.isascii() and not re.search(r"\d", around)):
                return old
            if ending := next((each for each in STREET_ENDINGS if old.lower().endswith(each)), ""):
                return _in_case_of(old, self._name(old)) + old[-len(ending) :]
        is_word = len(key) >= _SHORTEST_WORD and not (kind in (Kind.NUMBER, Kind.LOGIN) and old.isupper())
        if (
            is_word
            or not old.isascii()
            or (len(key) > 1 and (key in self._names or kind is Kind.NAME or old.istitle()))
        ):
            name = self._name(old)
            return _in_case_of(old, folded(name) if kind in (Kind.EMAIL, Kind.LOGIN) else name)
        return self._scrambled(old, "" if kind is Kind.NAME else folded(re.sub(r"\W", "", value[:64])))

    def _name(self, word: str) -> str:
        key = folded(word)
        if key in self._names:
            return self._names[key]
        script = _SCRIPTS.get(unicodedata.name(word[0], "").partition(" ")[0])
        has_script = names_of(self._locale).last[0] > "\u0370"
        names = names_of(script if script and not has_script else self._locale)
        pool = names.last
        if key not in self._last_names and (self._lexicon.is_given_name(key) or key in self._first_names):
            is_unclear = (key in self._lexicon.female) == (key in self._lexicon.male)
            is_female = key.endswith(("a", "e", "y")) if is_unclear else key in self._lexicon.female
            pool = names.female if is_female else names.male
        draws = [self._drawn(pool, key, attempt)[: 1 if len(word) == 1 else None] for attempt in range(_MOST_DRAWS)]
        others = [name for name in draws if folded(name) != key] or draws
        return next((name for name in others if folded(name) not in self._taken), others[0])

    def _scrambled(self, letters: str, context: str) -> str:
        others = (string.ascii_lowercase.replace(letter.lower(), "") for letter in letters)
        drawn = (self._drawn(pool, context, letters.lower(), at) for at, pool in enumerate(others))
        return "".join(new.upper() if old.isupper() else new for old, new in zip(letters, drawn, strict=True))

    def _digits(self, digits: str) -> str:
        """Draw each digit by those to its right, so that a number ends alike with and without its area code."""
        plain = "".join(str(int(digit)) for digit in digits)
        tail = plain[-_TAIL:]
        lowest = 10 ** (len(tail) - 1)  # no leading zero, which JSON forbids
        number = self._drawn(range(lowest, 10 * lowest - 1), tail)
        drawn = str(number + (lowest <= int(tail) <= number))
        for at in reversed(range(len(plain) - len(tail))):
            is_zero = at == 0 and plain[0] == "0"
            drawn = ("0" if is_zero else self._drawn("123456789", plain[at : at + 32])) + drawn
        return "".join(chr(ord(old) - int(old) + int(new)) for old, new in zip(digits, drawn, strict=True))

    def _partial_date(self, value: str) -> Iterator[Edit]:
        """Replace a date of birth that lacks its day or its year, or has no usual notation."""
        for word in WORD.finditer(value):
            old = word[0]
            if re.fullmatch("(19|20)[0-9]{2}", old):
                yield Edit(*word.span(), str(int(old) + self._drawn((-2, -1, 1, 2), "years")))
            elif old.isdecimal() and len(old) <= 2:
                others = [number for number in range(4, 13) if number != int(old)]
                yield Edit(*word.span(), str(self._drawn(others, old)).zfill(len(old)))
            elif old.isdecimal():
                yield Edit(*word.span(), self._digits(old))
            elif (month := MONTHS.get(folded(old))) is not None:
                months = [name for name, each in MONTHS.items() if each[0] == month[0] and each != month]
                yield Edit(*word.span(), _in_case_of(old, self._drawn(months, folded(old)).title()))
            elif folded(old) in ("st", "nd", "rd"):
                yield Edit(*word.span(), "th")
            elif len(old) > 2 and not UNSPACED.match(old):
                yield Edit(*word.span(), self._letters(value, word, Kind.DATE))

    def _drawn(self, items: Sequence[Item], *what: object) -> Item:
        return items[int.from_bytes(blake2b(ascii(what).encode(), key=self._key, digest_size=8).digest()) % len(items)]


def _in_case_of(old: str, name: str) -> str:
    return name.lower() if old.islower() else name.upper() if old.isupper() else name[:1].upper() + name[1:]


def _keep_check_digits(value: str, chars: list[str]) -> None:
    """Make the replacement of a valid card number or IBAN valid too."""
    places = [at for at, char in enumerate(value) if char.isalnum()]
    old = "".join(value[at] for at in places)
    if not old.isascii() or len("".join(chars)) != len(value):
        return
    if old.isdecimal() and 13 <= len(old) <= 19 and not _luhn(old):
        for digit in string.digits:
            chars[places[6]] = digit
            if not _luhn("".join(chars[at] for at in places)):
                return
    elif _IBAN.fullmatch(old) and _modulo_97(old) == 1:
        chars[places[2]] = chars[places[3]] = "0"
        check = 98 - _modulo_97("".join(chars[at] for at in places))
        chars[places[2]], chars[places[3]] = map(str, divmod(check, 10))


def _luhn(digits: str) -> int:
    return sum(sum(divmod(int(digit) * (1 + at % 2), 10)) for at, digit in enumerate(reversed(digits))) % 10


def _modulo_97(iban: str) -> int:
    return int("".join(str(int(char, 36)) for char in iban[4:] + iban[:4])) % 97
