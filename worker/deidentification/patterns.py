"""The identifiers that their form, or the word before them, gives away. This needs no model and no list of names.

Every pattern is bounded, so the time grows linearly with the text. All of it is pure.
"""

import re
from collections.abc import Iterator

from raflora.worker.deidentification.dates import dates_in
from raflora.worker.deidentification.findings import LETTER, Edit, Finding, Kind, edited
from raflora.worker.deidentification.numbers import numbers_in

_CAPITAL = "[A-ZÀ-ÖØ-ÞĆČĐİŁŐŘŚŞŠŹŻŽΑ-ΩА-Я]"
CAPITALIZED = rf"{_CAPITAL}{LETTER}{{1,30}}(?:(?:-|(?<=\b[OD])'){LETTER}{{2,30}}){{0,2}}"
PARTICLES = ("van", "von", "de", "der", "den", "del", "della", "di", "da", "dos", "du", "la", "le", "al", "el", "bin")
_PART = rf"(?:[OD]')?{CAPITALIZED}|{_CAPITAL}(?:\.|(?![\w'])(?<![AI]))"
NAME_PART = re.compile(rf" (?:(?:{'|'.join(PARTICLES)}) ){{0,2}}(?:{_PART})")
_TITLE = r"Mrs?|Ms|Miss|Mx|Dr|Prof|Herrn?|Hr|Frau|Fr(?=\.)|Mme|Mlle|Monsieur|Madame|Sra?|Señora?|Dott"
_TITLE += r"|M(?=\.)(?<![.0-9] M)(?<!\.M)"  # Monsieur, and no morning
_DEGREES = r"(?: (?:Dr|Prof|med|dent|univ)\.){0,4}"
_ANNOUNCED_NAMES = (
    re.compile(rf"(?:{_TITLE})\.?{_DEGREES}(?P<name>(?:{NAME_PART.pattern}){{1,3}})"),
    re.compile(
        rf"ame is(?:(?<=[Mm]y name is)|(?<=maiden name is)|(?<=ein Name is)t)(?P<name>(?:{NAME_PART.pattern}){{1,3}})"
    ),
    re.compile(rf"patient(?P<name>(?: {CAPITALIZED}(?<![A-Z])){{2}})\b"),
)
_LOCAL_PART = re.compile(rf"(?:{LETTER}|[0-9_])(?:{LETTER}|[0-9_.%+'-]){{0,63}}$")
_DOMAIN = re.compile(rf"@(?:(?:{LETTER}|[0-9-]){{1,63}}\.){{1,6}}{LETTER}{{2,24}}")
STREETS = (
    *("street", "st", "avenue", "ave", "road", "rd", "boulevard", "blvd", "lane", "ln", "drive", "dr", "court", "ct"),
    *("way", "place", "pl", "terrace", "square", "highway", "hwy", "parkway", "pkwy", "circle", "crescent", "close"),
)
STREET_ENDINGS = (
    "straße",
    "strasse",
    "str",
    "gasse",
    "weg",
    "platz",
    "allee",
    "damm",
    "ufer",
    "straat",
    "laan",
    "gatan",
)
STREET_BEGINNINGS = (
    "rue",
    "avenue",
    "boulevard",
    "chemin",
    "calle",
    "avenida",
    "plaza",
    "via",
    "viale",
    "piazza",
    "rua",
)
_TOWN = rf"{CAPITALIZED}(?: {CAPITALIZED}){{0,2}}"
_POSTCODE = r"[A-Z]{1,2}[0-9][0-9A-Z]? [0-9][A-Z]{2}\b"
_FLAT = r"(?:\.?,? (?i:apt|apartment|suite|unit|flat)\.? #?[0-9]{1,5}[A-Za-z]?)?"
_AFTER_STREET = (
    rf"(?:\.?,? {{1,2}}(?:(?i:[a-z]{{2,20}}(?: [a-z]{{2,20}}){{0,2}},? [a-z]{{2}},? [0-9]{{5}}(?:-[0-9]{{4}})?)\b|"
    rf"(?:{_TOWN},? )?{_POSTCODE}|(?:[a-z]{{3,20}} ){{0,2}}(?i:{_POSTCODE})|"
    rf"{_TOWN}, [A-Z]{{2}}\b|(?:[A-Z]-)?[0-9]{{4,5}} {CAPITALIZED})|, {_TOWN}(?=[.,;\n]|$))?"
)
_NAMED_STREET = rf"(?:{CAPITALIZED}\.?|[0-9]{{1,3}}(?i:st|nd|rd|th)|[NSEW]\.?)"
_PLAIN_WORD = r"(?!(?:the|an?|on|in|of|to|at|by|my|and|or|mg|\w*(?:minute|hour|mile|block|day|year)s?) )[a-z]{3,20}"
_ADDRESSES = (
    re.compile(
        rf"[0-9](?<![\w.,:$][0-9])[0-9]{{0,4}}[A-Za-z]?,? (?:(?:{_NAMED_STREET} ){{1,3}}(?i:{'|'.join(STREETS)})\b"
        rf"(?!\.? {CAPITALIZED}\b(?<=[a-z])(?!,| [A-Z]))|(?:{_NAMED_STREET} ){{1,3}}(?:Street|Road|Avenue|Lane)\b|"
        rf"(?:{_PLAIN_WORD} ){{1,2}}(?:street|st|avenue|ave|road|rd|blvd)\b|"
        rf"(?:{_PLAIN_WORD} ){{1,2}}(?:{'|'.join(STREETS)})(?=,? (?:[a-z]{{3,20}},? ){{0,2}}(?i:{_POSTCODE}))|"
        rf"(?i:{'|'.join(STREET_BEGINNINGS[:4])}) (?:(?:de|du|des|la) |[dl]'){{0,2}}{_TOWN}){_FLAT}{_AFTER_STREET}"
    ),
    re.compile(
        rf"{_CAPITAL}(?<!\w\w)(?:(?:{LETTER}|-){{2,30}}?(?i:{'|'.join(STREET_ENDINGS)})|"
        rf"{LETTER}{{2,30}} (?:Straße|Strasse|Str|Weg|Platz|Allee|Gasse)|"
        rf"(?:(?<=[AI])m|(?<=[AI])n de[rmn]|(?<=Z)u[mr]) {_TOWN}(?= [0-9]{{1,3}}[a-z]?,? [0-9]{{4,5}} )|"
        rf"(?:(?<=C)alle|(?<=A)venida|(?<=V)ia(?:le)?|(?<=P)(?:iazza|laza)|(?<=R)ua)(?: (?:de|del|la|da))* {_TOWN},?)"
        rf"\.? ?[0-9]{{1,4}}[a-z]?\b{_AFTER_STREET}"
    ),
)
_BIRTH = re.compile(
    r"birth|\bborn\b|\bd\.?o\.?b\b|\bgeb(?:\.|oren|urts)|(?<![0-9)])(?<![0-9)] )\* ?$|"
    r"\bnée?\b|naissance|nacid|nacimiento|nascita|\bnat[oa]\b",
    re.IGNORECASE,
)
_SECRET = re.compile(
    r"(?:assword|asswort|asscode|ser ?name|enutzername)(?: is:?| ist|\"?[:=]) ?[\"']?"
    r"(?P<value>(?=\S{0,40}[0-9_])[^\s\"',]{3,64}\w)"
)
_HOUSE_NUMBER = re.compile(rf"{_CAPITAL}[a-zß-ÿ]{{2,40}}+[.,]? ?[0-9]")
_LOOK_BACK = 64  # characters


def pattern_findings(text: str) -> list[Finding]:
    """Return what the patterns find, which may overlap. What is in doubt, such as most dates, is left out."""
    found = [*_emails(text)]
    for named in (each for pattern in _ANNOUNCED_NAMES for each in pattern.finditer(text)):
        if named[0].startswith("ame") or not text[named.start() - 1 : named.start()].isalpha():
            found.append(Finding(named.start("name") + 1, named.end(), Kind.NAME))
    if not re.search(r"\d", text):
        return found
    found += [Finding(*each.span("value"), Kind.LOGIN) for each in _SECRET.finditer(text)]
    found += _addresses(text)
    return [*found, *numbers_and_dates(text, is_personal=False)]


def numbers_and_dates(text: str, *, is_personal: bool) -> list[Finding]:
    """Return those that identify by themselves, or with `is_personal` all that do in a text about a person."""
    dates = [Finding(*each.span(), Kind.DATE) for each in dates_in(text, with_partial=True)]
    without_dates = edited(text, [Edit(date.start, date.end, ";" * (date.end - date.start)) for date in dates])
    numbers = numbers_in(without_dates, is_personal=is_personal)
    return [*numbers, *(date for date in dates if is_personal or is_birth_date(text, date.start))]


def is_birth_date(text: str, start: int) -> bool:
    """Return whether a word for birth stands shortly before a position."""
    return _BIRTH.search(text[max(0, start - _LOOK_BACK) : start]) is not None


def _emails(text: str) -> Iterator[Finding]:
    for domain in _DOMAIN.finditer(text):
        if local := _LOCAL_PART.search(text, max(0, domain.start() - _LOOK_BACK), domain.start()):
            yield Finding(local.start(), domain.end(), Kind.EMAIL)


def _addresses(text: str) -> Iterator[Finding]:
    number_first, number_last = _ADDRESSES
    yield from (Finding(*each.span(), Kind.ADDRESS) for each in number_first.finditer(text))
    done = 0
    for number in _HOUSE_NUMBER.finditer(text):  # much faster than the whole pattern
        around = max(done, number.start() - _LOOK_BACK), number.end() + _LOOK_BACK
        if number.start() >= done and (found := number_last.search(text, *around)) and found.start() < number.end():
            done = found.end()
            yield Finding(*found.span(), Kind.ADDRESS)
