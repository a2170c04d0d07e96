"""Invented values of the same kind and form, drawn by a keyed hash of the record's scope and the original.

Only letters and digits change, word by word, so punctuation and JSON stay. A name keeps its length and its gender, and
a date its weekday, since an answer may depend on these. A value has the same replacement in any case. All is pure.
"""

import re
import string
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from hashlib import blake2b

from raflora.worker.deidentification.dates import MONTHS, Shift, dates_in, day_first_in, written_dates
from raflora.worker.deidentification.findings import UNSPACED, WORD, Edit, Finding, Kind, folded
from raflora.worker.deidentification.lexicon import Gender, gender_of, lexicon_of, names_of, names_to_draw
from raflora.worker.deidentification.names import is_filler, name_parts
from raflora.worker.deidentification.patterns import STREET_BEGINNINGS, STREET_ENDINGS, STREETS
from raflora.worker.deidentification.phrases import key_of
from raflora.worker.deidentification.spellings import Spellings, sound_of
from raflora.worker.deidentification.word_lists import FUNCTION_WORDS, word_set

_SCRIPTS = {"CYRILLIC": "ru_RU", "GREEK": "el_GR", "ARABIC": "ar_AA", "HEBREW": "he_IL", "DEVANAGARI": "hi_IN"}
_SCRIPTS |= {"THAI": "th_TH", "HANGUL": "ko_KR", "CJK": "zh_CN", "HIRAGANA": "ja_JP", "KATAKANA": "ja_JP"}
_IN_ADDRESSES = frozenset(map(folded, (*STREETS, *STREET_ENDINGS, *STREET_BEGINNINGS))).union(
    ("apt", "apartment", "suite", "unit", "flat", "box", "nd", "th", "north", "south", "east", "west", "des")
)
_IN_LINKS = frozenset({"http", "https", "www", "com", "org", "net"})
_PROVIDERS = word_set("""
    gmail googlemail outlook hotmail live msn yahoo icloud aol proton protonmail gmx web mail email yandex qq orange
    btinternet comcast
""")
_MONTH_FIRST = ("en_US", "en_PH", "fil_PH", "tl_PH")
_NUMBER_PREFIX = re.compile(
    r"[A-Z]{2,4}(?=[-_ #:]*[0-9][0-9 -]*$)|[A-Z](?=-)|[A-Z]{2}(?=[0-9]{2}[ A-Z0-9]{11,})", re.IGNORECASE
)
_DIALING_PREFIX = re.compile(
    r"(?:\+|00(?=[0-9]{1,3} ))(?:[17]|[0-9]{2,3}(?![0-9])|[0-9]{2})(?: ?\(0)?|"
    r"1(?=[-. ]\(?[0-9]{3}\W+[0-9]{3}\W[0-9]{4})"
)
_EXPONENT = re.compile(r"(?<=[0-9]) ?e ?\+? ?1[0-9]$", re.IGNORECASE)  # what a spreadsheet makes of a long number
_IBAN = re.compile(r"[A-Z]{2}[0-9]{2}[A-Z0-9]{11,30}")
_SHORTEST_WORD = 4  # letters; a shorter part of a code gets random letters
_SHIFT_DAYS = range(35, 330, 7)  # so that a date without its year or its day changes too
_PRONOUNS: dict[Gender, set[str]] = {"female": {"she", "her"}, "male": {"he", "him", "his"}}
_LONG = 9  # digits, from which the first one stays, since it tells a mobile phone or the issuer of a card
_SHORTEST_STEM = 4
_TAIL = 4  # digits, by which a card or a phone is also known


class Surrogates:
    """The replacements within one scope, which is a person or a record."""

    def __init__(
        self,
        secret: bytes,
        scope: bytes,
        values: Iterable[tuple[str, Kind]],
        locale: str,
        *,
        is_day_first: bool | None = None,
        record: tuple[str, str] = ("", ""),
    ) -> None:
        """`values` are the scope's identifiers. Their names get distinct replacements, and none of the originals.

        `is_day_first` decides how 03/04/1980 is read. Without it the scope's other dates do, and then the locale.
        `record` has the prompt and the whole text of a scope that is one record. No name is drawn that its prompt
        holds, nor one whose gender its pronouns contradict.
        """
        self._key = blake2b(scope, key=secret, person=b"surrogates").digest()
        self._locale = locale
        self._lexicon = lexicon_of(locale)
        values = sorted(values, key=lambda each: (-list(Kind).index(each[1]), each[0]))
        # Detectors may disagree about the kind of a value that a record repeats.
        self._kinds = {key_of(value): kind for value, kind in values if kind is not Kind.NAME}
        dates = [value for value, kind in values if kind is Kind.DATE]
        if is_day_first is None:
            is_day_first = day_first_in("\n".join(dates))
        days = self._drawn(_SHIFT_DAYS, "days") * self._drawn((-1, 1), "direction")
        self.shift = Shift(days, locale not in _MONTH_FIRST if is_day_first is None else is_day_first, dates)
        names = sorted((value for value, kind in values if kind is Kind.NAME), key=folded)
        self._originals = {folded(part): part for name in names for part in name_parts(name)}
        in_order = [name_parts(" ".join(reversed(name.split(",")))) for name in names]  # a comma turns a name around
        self._last_names = {folded(parts[-1]) for parts in in_order if parts[1:]}
        asked, words = (set(map(folded, WORD.findall(text))) for text in record)
        self._genders = {gender for gender, pronouns in _PRONOUNS.items() if pronouns & words} or set(_PRONOUNS)
        self._taken = {*self._originals, *asked}
        self._names: dict[str, str] = {}
        self._spellings = Spellings()
        for key in sorted(self._originals, key=lambda key: (len(key), key)):  # a name before its inflected forms
            self._names[key] = self._name(self._originals[key])
            self._taken.add(folded(self._names[key]))
            self._spellings.add(key)
        self._initials = {key[0]: new[0] for key, new in self._names.items() if key[1:]}

    def edits(self, text: str, finding: Finding) -> list[Edit]:
        """Return the edits that replace an identifier of the text, in order."""
        value = text[finding.start : finding.end]
        kind = finding.kind if finding.kind is Kind.NAME else self._kinds.get(key_of(value), finding.kind)
        if kind is Kind.DATE:
            dates = list(written_dates(value))
        else:
            dates = [each for each in dates_in(value) if kind is not Kind.EMAIL and not each[0].isdecimal()]
        found = [edit for date in dates for edit in self.shift.edits(date)]
        for date in dates:
            value = value[: date.start()] + ";" * len(date[0]) + value[date.end() :]
        if kind is Kind.DATE and not dates:
            found += self._partial_date(value)
        else:
            found += self._words(value, kind)
        moved = (Edit(finding.start + edit.start, finding.start + edit.end, edit.text) for edit in sorted(found))
        return [edit for edit in moved if edit.text != text[edit.start : edit.end]]

    def _words(self, value: str, kind: Kind) -> Iterator[Edit]:
        is_number = kind in (Kind.NUMBER, Kind.PHONE)
        prefix = (_DIALING_PREFIX.match(value) or _NUMBER_PREFIX.match(value)) if is_number else None
        value = _EXPONENT.sub("", value) if is_number else value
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
        is_alone = not re.search(r"\d", value[max(0, word.start() - 1) : word.end() + 1])
        if kind is Kind.EMAIL and "@" in value[: word.start()]:
            return _in_domain(value, word)
        if kind in (Kind.NAME, Kind.ADDRESS, Kind.DATE) and is_alone and is_filler(value, word):
            return old
        if kind is Kind.DATE and (len(key) < _SHORTEST_WORD or key in self._lexicon.common):
            return old
        if (kind is Kind.LOGIN and key in _IN_LINKS) or (kind is Kind.PHONE and key in ("x", "ext")):
            return old
        if kind is Kind.ADDRESS:
            if key in _IN_ADDRESSES or ((len(key) <= 2 or key in FUNCTION_WORDS) and old.isascii() and is_alone):
                return old
            if ending := next((each for each in STREET_ENDINGS if old.lower().endswith(each)), ""):
                return in_case_of(old, self._name(old[: -len(ending)])) + old[-len(ending) :]
        if kind is Kind.NAME and key in self._initials and not UNSPACED.match(old):
            return in_case_of(old, self._initials[key])
        is_word = len(key) >= _SHORTEST_WORD - is_alone and not re.search("[^aeiouy]{5}", key)
        is_name = len(key) > 1 and (kind is Kind.NAME or key in self._names)
        if is_name or not old.isascii() or (is_word and kind not in (Kind.NUMBER, Kind.PHONE)):
            name = self._name(old)
            return in_case_of(old, folded(name) if kind in (Kind.EMAIL, Kind.LOGIN) else name)
        after = re.match(r"\w{0,16}", value[word.end() :])
        return self._scrambled(old, "" if kind is Kind.NAME or after is None else folded(after[0]))

    def _name(self, word: str) -> str:
        key = folded(word)
        if key in self._names:
            return self._names[key]
        # Daniela is no form of Daniel.
        base = (
            self._spellings.same_as(key) if self._lexicon.is_name(key) else self._spellings.base_of(key, _SHORTEST_STEM)
        )
        if base and base.isascii() == key.isascii():
            return self._names[base] + (key.removeprefix(base) if key.startswith(base) else "")
        script = _SCRIPTS.get(unicodedata.name(word[0], "").partition(" ")[0])
        has_script = names_of(self._locale).last[0] > "\u0370"
        locale = script if script and not has_script else self._locale
        gender = gender_of(key, locale)
        gender = gender if gender in self._genders and key not in self._last_names else "last"
        for pool in _names_like(locale, gender, len(word), _ending_of(key)):
            unlike = [name for name in pool if not folded(name).startswith(key[:2])]
            if free := [name for name in unlike if folded(name) not in self._taken]:
                return self._drawn(free, key)
        return self._drawn(unlike or pool, key)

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
        first = len(plain) - len(plain.lstrip("0"))
        num_kept = first + (len(plain) - first >= _LONG)
        for at in reversed(range(len(plain) - len(tail))):
            pool = plain[at] if at < num_kept else string.digits[plain[at] != "0" :]
            drawn = self._drawn(pool, plain[at : at + 32]) + drawn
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
                yield Edit(*word.span(), in_case_of(old, self._drawn(months, folded(old)).title()))
            elif folded(old) in ("st", "nd", "rd"):
                yield Edit(*word.span(), "th")
            elif len(old) > 2 and not UNSPACED.match(old):
                yield Edit(*word.span(), self._letters(value, word, Kind.DATE))

    def _drawn[Item](self, items: Sequence[Item], *what: object) -> Item:
        return items[int.from_bytes(blake2b(ascii(what).encode(), key=self._key, digest_size=8).digest()) % len(items)]


@cache
def _names_like(locale: str, gender: Gender, length: int, ending: str) -> list[list[str]]:
    """Return the names of a length: those with this ending, all, and those that are cut or joined to it."""
    names = names_to_draw(locale, gender)
    equal = [name for name in names if len(name) == length]
    joined = (name + other.lower() * length for name, other in zip(names, reversed(names), strict=True))
    alike = [name for name in equal if _ending_of(folded(name)) == ending]
    return [alike, equal, sorted({name[:length] for name in joined})]


def _ending_of(key: str) -> str:
    """Return the last sound if grammar depends on it, as the possessive does on s, and a Slavic gender on a."""
    last = sound_of(key)[-1:]
    return last if last == "s" or (last == "a" and not key.isascii()) else ""


def _in_domain(address: str, word: re.Match[str]) -> str:
    """Keep a big provider, which tells nothing. Any other domain becomes one that is reserved for examples."""
    labels = address.rpartition("@")[2].lower().split(".")
    num_after = address.count(".", word.end())
    if labels[0] in _PROVIDERS and all(len(label) <= 3 for label in labels[1:]):
        return word[0]
    if num_after == 0:
        return word[0] if labels[-1] in _IN_LINKS else in_case_of(word[0], "org")
    return in_case_of(word[0], "example" if num_after == 1 else "mail")


def in_case_of(old: str, name: str) -> str:
    """Return a name in lower case, in capitals or capitalized, as `old` is."""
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
