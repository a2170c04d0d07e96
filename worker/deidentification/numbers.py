"""Phone numbers, and the numbers and codes of records, accounts and cards, as opposed to quantities. All is pure.

The nearest telling word before a number says what it is. Without one its form decides, and a short one is in doubt.
"""

import re
from collections.abc import Iterator
from enum import Enum, auto
from itertools import pairwise

from raflora.worker.deidentification.findings import Finding, Kind, folded
from raflora.worker.deidentification.word_lists import word_set


class _Cue(Enum):
    """What the words before a number call it."""

    PHONE = auto()
    OWNED = auto()  # somebody's number
    PUBLIC = auto()  # a code of a catalog
    THING = auto()  # a thing's, unless it has the form of a phone number
    MEASURED = auto()
    NONE = auto()


_CUES = {
    _Cue.PHONE: "phone telephone telefon tel fax mobile mobil cell handy pager whatsapp ext extension durchwahl",
    _Cue.OWNED: "mrn ssn pin cvv acct acc iban zip zipcode postcode plz postfach ending account ref",
    _Cue.PUBLIC: """
        rs nct pmc pmid omim mim doi isbn issn iso iec din rfc cve icd cpt hcpcs drg snomed sctid loinc ndc pzn rxnorm
        rxcui atc cas ean gtin upc sku hs naics nm_ np_ nc_ xm_ xp_ ensg enst ensp version build firmware port error
        tariff model""",
    _Cue.MEASURED: """
        amount total subtotal sum price cost fee charge balance salary income revenue profit budget payment paid pay
        owe refund charged spent worth limit value quantity qty count level load rate result score reading usage
        consumption mileage odometer distance altitude area volume weight height size population dose titer titre
        pressure bp pulse hr glucose sodium potassium platelet plt wbc hcg ck ferritin betrag summe preis wert
        zahlerstand kontostand""",
}
_CUE_OF = {word: cue for cue, words in _CUES.items() for word in words.split()}
_NUMBER_WORDS = word_set("number no nr num id code digit reference #")
_PRONOUNS = word_set("my his her your")
_OWNERS = _PRONOUNS | word_set("""
    record chart file card patient policy member membership case claim order ticket invoice customer client insurance
    license licence passport booking confirmation badge employee student security postal box four last
    verification access personal fiscal tax login
""")
_THINGS = word_set("product part item article catalog catalogue flight room")
_THINGS_CODE = re.compile(
    r"(?:fault|fehler|error|alarm|trouble|event|exit|status|diagnosis|procedure|billing|promo|bar)codes?"
)
_OWN_CODE = re.compile(r"(?:\b(?:my|his|her|your)|'s) (?:\w+ )?\w*code(?: is| was)?\W{1,3}$", re.IGNORECASE)
_LINKS = word_set("is are was ist lautet in with s and or ct cm concept")  # may stand between a cue and its number
_CALLS = re.compile(r"phone|\btel|fax|mobil|\bcell\b|\bcall|\bring\b|\breach|handy|pager|whatsapp", re.IGNORECASE)
_ASKED = re.compile(r"\b(?:id|mrn|pin|zip|account|nummer|nr|(?<!the )number(?! of))\b", re.IGNORECASE)
_STATED = re.compile(r"\b(?:is|was|were|are|of|to|from|at|about|than|by|shows?|reads?|has|had|war|auf|von) $")
_HOW_MUCH = re.compile(r"\bhow (?:many|much|long|far|high)|\d ?[*+^=] ?\d")
_CLAUSE_END = re.compile(r"[!?;\n]|<<|, (?=[a-z]+ [a-z])|(?<=\w{5})\. |\. (?=[A-Z])")
_WORD = re.compile(r"[nx][mpc]_|[^\W\d_]+|#")
_HUMP = re.compile(r"(?<=[a-z]{5})(?=[A-Z][a-z]{2})")  # between the words of a field's name

# A lone number of one or two digits counts only as a part of a code.
_GROUPS = re.compile(
    r"\d(?<!\d\d)(?:(?<=[A-Za-z]\d)|(?=\d\d|\d?(?:[A-Za-z]|[ ./()-]{1,3}\d)))"
    r"\d*(?:(?:[ ./-]|\)[ -]?| ?\(| [-/] )\d+)*"
)
_UNSPACED = re.compile(r"\S+")
_DIGITS = re.compile(r"\d+")
_CODE = re.compile(r"[A-Za-z0-9]{1,129}(?:[-_][A-Z0-9]{1,40}(?![a-z])){0,8}")
_CODE_START = re.compile(r"(?<![A-Za-z0-9])(?:[A-Z0-9]{1,8}[-_]){0,3}[A-Za-z0-9]{0,40}$")
_IBAN = re.compile(r"[A-Z]{2}[0-9]{2}(?:(?: [A-Z0-9]{4}){2,7}(?: [0-9]{1,3})?|[A-Z0-9]{11,30})\b")
_LABELED = re.compile(r"(?:MRN|ID|SSN)[-_]?[0-9]{3}")
UNIT = re.compile(
    r" ?(?:[%€$£°¥₹]|(?:[mµμnpk]?g|mcg|[mdµμ]l|l|[cmkn]m|m[23²³]?|k|m?i\.?[ue]|u|units?|mmhg|mmol|meq|kcal|calories|"
    r"[kmg]?hz|[kmgt]b|bytes|[kmg]wh?|wh|watts?|mah|rpm|psi|ppm|lit(?:er|re)s?|gallons?|ton(?:ne)?s?|acres|sq|ft|ms|"
    r"euros?|eur|usd|gbp|chf|jpy|inr|cad|aud|yen|rupees|dollars?|pounds?|lbs?|cents?|miles|feet|met(?:er|re)s|yo|y/o|"
    r"-?(?:second|minute|hour|day|week|month|year)s?|[ap]\.?m|h|uhr|people|patients|cases|cells|copies|points|steps|"
    r"times|words|items|tokens)\b(?![:-])|/[mµμnd]?l\b|/mm)",
    re.IGNORECASE,
)
_DOSE = re.compile(r"^(?:[0-9]+[-x])?[0-9]+([A-Za-z]+)$")
_CURRENCY = re.compile(r"(?:[$€£¥₹]|\b(?:usd|eur|gbp|chf|inr|jpy|rs\.?)) ?$|\b[cgp]\.$", re.IGNORECASE)  # or a variant
_RESULT = re.compile(r"(?:[0-9)] ?[=*^\xd7+]|\s[<>]?=|[0-9]>>|<<|####) ?\(?$")
_OPERAND = re.compile(r"\)* ?(?:= ?[$<]|[=*^\xd7+] ?[$(]?[0-9])|\([0-9]")
_DECIMAL_COMMA = re.compile(r"(?<![0-9,])(?:[0-9]{1,2},[0-9]{1,6}|[0-9 .]{1,6},[0-9]{1,2})(?![0-9]|,[0-9])")
_QUANTITY = re.compile(
    r"(?!0\d)\d+\.\d{1,2}|\d{1,3}\.\d{1,6}|\d\.\d+|[1-9]\d{0,2} \d{3}|[1-9]\d{0,2}([. ])\d{3}(?:\1)000|[1-9]\d{1,3}00|"
    r"[1-9]\d{0,2}0{3,}|[1-9]\d{0,2}/\d{1,3}|\d{1,2}/(?:19|20)\d\d|(?:1[89]|20)\d\d(?:(?: ?[-/] ?| )(?:19|20)?\d\d)+|"
    r"\d{1,3}(?:\.\d{1,2})? ?- ?\d{1,3}(?:\.\d{1,2})?|[1-9]\d{0,4}0 ?- ?[1-9]\d{0,3}00|\d{1,2}(?:\.\d{1,2}){2}"
)
_SERIES = re.compile(r"[1-9]\d{1,2}/\d{2,3}(?: (?:- )?[1-9]\d{1,2}/\d{2,3})+|.*(?<![\d.])\d+\.\d{1,2}(?![\d.]).*")
_SURE_PHONE = re.compile(r"(?:1-)?\(?\d{3}\)?[ .-]{0,2}\d{3}[ .-]\d{4}|\(?0\d{1,4}[ )/.-].{6,}|0[1-9]\d{8,9}|\+.{8,}")
_LOCAL_PHONE = re.compile(r"\d{3}-\d{4}")
_CAPITALS = re.compile(r"\b[A-Z]{8,12}\b")
_TUMOR_STAGE = re.compile(r"[cpyr]{0,2}T[0-4][a-d]?[cp]?N[0-3X][a-c]?(?:[cp]?M[01X][a-c]?)?(?:[GLVR][0-4])*")
_LONGEST_CODE = 128  # characters; a longer one is encoded data
_LOOK_BACK = 40  # characters
_MOST_WORDS = 5  # from a number back to the word that calls it a measurement or a public code
_LONG = 7  # digits, from which a number without a cue is an identifier
_SHORT = 5  # and from which it is one in a text about a person


def numbers_in(text: str, *, is_personal: bool = False) -> Iterator[Finding]:
    """Yield the identifying numbers and codes in order. Those in doubt count only in a text about a person."""
    done = 0
    for found in _numbers(text):
        start, end = found.span()
        if end <= done:
            continue
        is_in_word = text[start - 1 : start].isalpha() or text[end : end + 1].isalpha()
        code = _code_around(text, start) if is_in_word or text[start - 1 : start] in ("-", "_") else None
        if finding := code or _number_at(text, found, is_personal):
            done = finding.end
            if not code or _is_somebodys(text, code, is_personal):
                yield finding


def is_quantity(text: str, start: int, end: int) -> bool:
    """Return whether a number is measured, counted, paid or calculated with, or is a code of a public catalog."""
    value = text[start:end]
    cue = _cue_before(text, start)
    if cue is _Cue.PUBLIC or _CURRENCY.search(text, max(0, start - _SHORT), start):
        return True
    groups = _DIGITS.findall(value)
    if _SURE_PHONE.fullmatch(value) or (cue in (_Cue.OWNED, _Cue.PHONE) and sum(map(len, groups)) >= _SHORT):
        return False
    if cue is _Cue.THING:
        return not _LOCAL_PHONE.fullmatch(value)
    if has_unit(text, end) or _OPERAND.match(text, end) or _RESULT.search(text, max(0, start - _SHORT), start):
        return True
    if not groups or re.search(r"[^\d ./,-]", value):
        return False
    if cue is _Cue.MEASURED:
        return all(len(each.removesuffix("00")) <= _LONG for each in groups) and not _LOCAL_PHONE.fullmatch(value)
    decimals = _DECIMAL_COMMA.finditer(text, max(0, start - 3), end + _SHORT)
    return cue is _Cue.NONE and (
        _is_series(value) or any(one.start() <= start and end <= one.end() for one in decimals)
    )


def has_unit(text: str, end: int) -> bool:
    """Return whether a unit or a currency follows a position."""
    return UNIT.match(text, end) is not None


def is_owned(text: str, start: int) -> bool:
    """Return whether words such as "record number:" directly precede a position."""
    return _cue_before(text, start) in (_Cue.OWNED, _Cue.PHONE)


def codes_without_digits(text: str) -> Iterator[Finding]:
    """Yield the announced runs of capitals that no word is spelled like."""
    for code in _CAPITALS.finditer(text):
        if _is_asked(text, code.start()) and re.search("[^AEIOUY]{5}|Q[^U]", code[0]):
            yield Finding(*code.span(), Kind.NUMBER)


def _numbers(text: str) -> Iterator[re.Match[str]]:
    """Yield each run of digits and separators, or its parts if these are whole numbers with spaces between them."""
    for found in _GROUPS.finditer(text):
        parts = found[0].split(" ")
        if len(parts) > 1 and all(len(part) >= _LONG for part in parts):
            yield from _UNSPACED.finditer(text, *found.span())
        else:
            yield found


def _cue_before(text: str, start: int) -> _Cue:
    """Read the clause backwards. A word for an owner must be next to the number, and the others may be further away."""
    clause = _CLAUSE_END.split(text[max(0, start - 2 * _LOOK_BACK) : start].rstrip())[-1]
    words = [word for word in _WORD.findall(folded(_HUMP.sub(" ", clause))) if word not in _LINKS][
        : -_MOST_WORDS - 1 : -1
    ]
    is_numbered = False
    num_others = 0  # the words on the way that tell nothing
    for written in words:
        word = written if written in _CUE_OF or written in _OWNERS else written.removesuffix("s")
        cue = _CUE_OF.get(word)
        if word in _NUMBER_WORDS:
            is_numbered = is_numbered or not num_others
        elif cue in (_Cue.PHONE, _Cue.OWNED) or word.endswith("nummer") or (word in _OWNERS and is_numbered):
            is_next = not num_others and not re.search(r"\d\W*$", clause)
            return (cue or _Cue.OWNED) if is_next else _Cue.NONE
        elif cue is _Cue.PUBLIC or word in _THINGS:
            return (cue or _Cue.THING) if not num_others else _Cue.NONE
        elif is_numbered or word in _OWNERS - _PRONOUNS or word in ("for", "on", "call"):
            break
        elif cue is _Cue.MEASURED or word.endswith("amount"):
            return _Cue.MEASURED
        else:
            num_others += 1
    if words and any(map(_THINGS_CODE.fullmatch, (words[0], "".join(words[1::-1])))):
        return _Cue.THING
    return _Cue.OWNED if is_numbered and words[0] in ("id", "nr") else _Cue.NONE


def _is_asked(text: str, start: int) -> bool:
    """Return whether a word such as "ID" or "account" stands shortly before a position."""
    return _ASKED.search(text, max(0, start - 3 * _LOOK_BACK), start) is not None


def _is_somebodys(text: str, code: Finding, is_personal: bool) -> bool:
    """Return whether a code of letters and digits is tied to a person: by its form, its cue, or the text's subject."""
    cue = _cue_before(text, code.start)
    if _IBAN.match(text, code.start) or _LABELED.match(text, code.start) or cue in (_Cue.OWNED, _Cue.PHONE):
        return True
    is_tied = is_personal or _is_asked(text, code.start) or _follows_owner(text, code.start)
    return is_tied and cue not in (_Cue.PUBLIC, _Cue.THING)


def _follows_owner(text: str, start: int) -> bool:
    """Return whether words such as "passport" or "my door code is" directly precede a position."""
    before = text[max(0, start - _LOOK_BACK) : start]
    words = [word for word in _WORD.findall(folded(_CLAUSE_END.split(before)[-1])) if word not in _LINKS]
    return not (_OWNERS - _PRONOUNS).isdisjoint(words[-1:]) or _OWN_CODE.search(before) is not None


def _is_series(value: str) -> bool:
    """Return whether these are several readings: pairs, decimals, or numbers that are close to each other."""
    parts = re.split("[ ,/]+", value)
    if len(parts) > 2 and all(part.isdecimal() and part[0] != "0" and len(part) <= _LONG for part in parts):
        numbers = list(map(int, parts))
        if max(numbers) <= (1.5 if len(parts[0]) < 4 else 1.25) * min(numbers):
            return True
    return _SERIES.fullmatch(value) is not None


def _code_around(text: str, position: int) -> Finding | None:
    """Return the code of letters and digits at a digit. A gene such as SLC26A4 has too few digits and changes."""
    beginning = _CODE_START.search(text, max(0, position - _LOOK_BACK), position)
    if beginning is None or not (found := _IBAN.match(text, beginning.start()) or _CODE.match(text, beginning.start())):
        return None
    code = found[0]
    runs = _DIGITS.findall(code)
    if len(code) > _LONGEST_CODE or _TUMOR_STAGE.fullmatch(code) or not runs or not re.search("[A-Za-z]", code):
        return None
    cue = _cue_before(text, found.start())
    prefix = _WORD.match(code.lower())
    is_public = cue is not _Cue.OWNED and prefix and _CUE_OF.get(prefix[0]) is _Cue.PUBLIC
    if is_public or ((dose := _DOSE.search(code)) and UNIT.fullmatch(dose[1])):
        return None
    num_changes = sum(one.isdigit() != other.isdigit() for one, other in pairwise(re.sub("[-_ ]", "", code)))
    is_long = max(map(len, runs)) >= _SHORT or sum(map(len, runs)) >= _LONG
    is_mixed = len(code) >= 8 and num_changes >= 3 and code.isalnum() and (len(code) >= 10 or num_changes >= 4)
    is_word = re.fullmatch("(?:[^AEIOU0-9]{0,3}[AEIOU]{1,2}){1,3}[^AEIOU0-9]{0,3}[0-9]{1,2}[A-Z]?", code)  # GREEN12X
    is_asked = len(code) >= 8 and code.isalnum() and code.isupper() and not is_word and _is_asked(text, found.start())
    if is_long or is_mixed or is_asked or _LABELED.match(code) or (cue is _Cue.OWNED and len(code) >= 4):
        return Finding(*found.span(), Kind.NUMBER)
    return None


def _number_at(text: str, found: re.Match[str], is_personal: bool) -> Finding | None:
    start, end = found.span()
    groups = _DIGITS.findall(found[0])
    if len(groups) > 1 and text[end - len(groups[-1]) - 1] == " " and has_unit(text, end) and not _is_series(found[0]):
        end -= len(groups.pop()) + 1  # a number, and then a quantity
    if (num_digits := sum(map(len, groups))) < 3:
        return None
    before = text[max(0, start - _LOOK_BACK) : start]
    is_international = re.search(r"(?<![0-9)])\+$", before) is not None and num_digits >= 8
    start -= is_international or (before.endswith("(") and ")" in found[0])
    value = text[start:end]
    is_reply = num_digits >= 4 and before.endswith("\n") and not text[end : end + 1].strip("\n")
    has_cue = is_owned(text, start) or (is_reply and _is_asked(text, start))
    if (num_digits < _SHORT and not has_cue) or is_quantity(text, start, end):
        return None
    is_called = _LONG <= num_digits <= 13 and _CALLS.search(before) is not None
    is_phone = is_called or _SURE_PHONE.fullmatch(value) or _LOCAL_PHONE.fullmatch(value)
    if not (has_cue or is_international):
        longest = max(map(len, groups))
        is_list = (longest <= 2 and not (value[0] == "0" and num_digits >= 8)) or (
            num_digits < _LONG and longest < _SHORT
        )
        if is_list or _QUANTITY.fullmatch(value):
            return None
        is_spaced = longest <= 3 or (len(groups) == 2 and num_digits < 10 and value[0] != "0")
        is_joined = "-" in value or value.count(".") == 3  # as an IP address is
        is_in_doubt = num_digits < _LONG or " - " in value or (is_spaced and not is_joined)
        if is_in_doubt and not is_phone and not _is_meant(text, start, end, is_personal):
            return None
    return Finding(start, end, Kind.PHONE if is_phone and num_digits <= 15 else Kind.NUMBER)


def _is_meant(text: str, start: int, end: int, is_personal: bool) -> bool:
    """Return whether a number in doubt identifies: it is called one, is alone, or is unexplained beside a person."""
    before = text[max(0, start - _LOOK_BACK) : start]
    if not before[-1:].strip("\n") and not text[end : end + 1].strip("\n"):
        question = text[max(0, start - 3 * _LOOK_BACK) : start].lower()
        cues = {_CUE_OF.get(word) for word in _WORD.findall(question)}
        return not _HOW_MUCH.search(question) and cues.isdisjoint((_Cue.MEASURED, _Cue.PUBLIC))
    last = _WORD.findall(re.sub("[A-Z]{1,4}[-/]$", "", before).lower())[-2:]
    is_called = any(word in _NUMBER_WORDS - {"code"} for word in last) or (last and last[-1] in _OWNERS)
    if (is_called and "number of" not in before) or _OWN_CODE.search(before):
        return True
    return is_personal and (not _STATED.search(before) or bool(_ASKED.search(before) or _CALLS.search(before)))
