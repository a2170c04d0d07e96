"""Phone numbers, and the numbers and codes of records, accounts and cards, as opposed to quantities. All is pure."""

import re
from collections.abc import Iterator
from itertools import pairwise

from raflora.worker.deidentification.findings import Finding, Kind

# A lone number of one or two digits counts only as a part of a code.
_GROUPS = re.compile(
    r"\d(?<!\d\d)(?:(?<=[A-Za-z]\d)|(?=\d\d|\d?(?:[A-Za-z]|[ ./()-]{1,3}\d)))"
    r"\d*(?:(?:[ ./-]|\)[ -]?| ?\(| [-/] )\d+)*"
)
_UNSPACED = re.compile(r"\S+")
_DIGITS = re.compile(r"\d+")
_CODE = re.compile(r"[A-Za-z0-9]{1,129}(?:[-_][A-Z0-9]{1,40}(?![a-z])){0,8}")
_CODE_START = re.compile(r"(?<![A-Za-z0-9])(?:[A-Z0-9]{1,8}[-_]){0,3}[A-Za-z0-9]{0,40}$")
_IBAN = re.compile(r"[A-Z]{2}[0-9]{2}(?: [A-Z0-9]{4}){2,7}(?: [0-9]{1,3})?\b")
_UNIT = re.compile(
    r" ?(?:[%€$£°]|(?:[mµμnk]?g|mcg|[mdµμ]l|l|[cmkn]m|m|k|i\.?[ue]|u|units?|mmhg|mmol|kcal|calories|[kmg]?hz|[kmg]b|"
    r"euros?|eur|usd|gbp|chf|dollars?|pounds?|lbs?|cents?|miles|feet|meters|yo|y/o|"
    r"-?(?:second|minute|hour|day|week|month|year)s?|[ap]\.?m|h|uhr|people|patients|cases|cells|copies|points|steps|times|words)\b|/[mµμnd]?l\b|/mm)",
    re.IGNORECASE,
)
_DOSE = re.compile(r"^(?:[0-9]+[-x])?[0-9]+([A-Za-z]+)$")
_AMOUNT = re.compile(r"(?:[$€£¥₹]|\b(?:usd|eur|gbp|chf|rs\.?)|[0-9)] ?[=*^]|[0-9] ?\+|>>|####|[0-9],(?! )) ?$", re.I)
_CALCULATED = re.compile(r" ?= ?[$<]| ?[=*^+] ?[$(]?[0-9]|>>|,[0-9]{1,3}(?![0-9])")
_QUANTITY = re.compile(
    r"(?!0\d)\d+\.\d{1,2}|\d{1,2}\.\d+|[1-9]\d{0,2}([. ])\d{3}|[1-9]\d{0,2}([. ])\d{3}(?:\2)000|[1-9]\d{1,3}00|"
    r"[1-9]\d{0,2}0{3,}|[1-9]\d{0,2}/\d{1,3}|\d{1,2}/(?:19|20)\d\d|(?:1[89]|20)\d\d(?:(?: ?[-/] ?| )(?:19|20)?\d\d)+|"
    r"\d{1,3}(?:\.\d{1,2})? ?- ?\d{1,3}(?:\.\d{1,2})?|[1-9]\d{0,3}0 ?- ?[1-9]\d{0,3}00|\d{1,2}(?:\.\d{1,2}){2}"
)
_PUBLIC = re.compile(
    r"\b(?:rs|nct|pmc|pmid|omim|mim|doi|isbn|issn|iso|iec|din|rfc|cve|icd|cpt|snomed|loinc|ndc|pzn|[nx][mpc]_|ens[gtp]|"
    r"version|port)[-: #]{0,2}$|\b[cgp]\.$",
    re.IGNORECASE,
)
_PHONE_CUE = re.compile(r"phone|\btel|fax|mobil|\bcell\b|\bcall|handy|pager|whatsapp|\bext\b|durchwahl", re.IGNORECASE)
_OWNER = (
    "record|account|card|patient|policy|member|case|order|customer|insurance|phone|pin|zip|licen[cs]e|passport|booking"
)
_NUMBER_CUE = re.compile(
    r"(?:\b(?:id|mrn|ssn|pin|cvv|acct|iban|zip|plz|ext|pager|p\.? ?o\.? box|postfach|ending(?: in| with)?|nr|"
    rf"last (?:4|four)(?: digits)?)|(?:{_OWNER}|claim)[-. ]{{0,2}}(?:number|no|code)|nummer|account)$"
)
_LAST_OF_A_CUE = (  # which spares most numbers the search for one
    *("id", "mrn", "ssn", "in", "cvv", "acct", "iban", "zip", "plz", "ext", "box", "fach", "ending", "with", "nr"),
    *("4", "four", "digits", "er", "no", "code", "account"),
)
_ID_CUE = re.compile(r"\b(?:id|mrn|pin|account|nummer|nr|(?<!the )number(?! of))\b", re.IGNORECASE)
_PHONE = re.compile(
    r"\+.*|\(?\d{3}\)?[ .-]{0,2}\d{3}[ .-]\d{4}|\d{3}-\d{4}|\(?0\d{1,4}[ )/.-].{6,}|1-\d{3}-\d{3}-\d{4}"
)
_CAPITALS = re.compile(r"\b[A-Z]{8,12}\b")
_TUMOR_STAGE = re.compile(r"[cpyr]{0,2}T[0-4][a-d]?[cp]?N[0-3X][a-c]?(?:[cp]?M[01X][a-c]?)?(?:[GLVR][0-4])*")
_LONGEST_CODE = 128  # characters; a longer one is encoded data
_LOOK_BACK = 40  # characters


def numbers_in(text: str) -> Iterator[Finding]:
    """Yield the identifying numbers and codes in order."""
    done = 0
    for found in _numbers(text):
        start, end = found.span()
        is_in_word = text[start - 1 : start].isalpha() or text[end : end + 1].isalpha()
        if end <= done or text[end : end + 1] in ("=", "*", ">"):
            continue
        code = _code_around(text, start) if is_in_word or text[start - 1 : start] in ("-", "_") else None
        if finding := code or _number_at(text, found):
            done = finding.end
            yield finding


def is_quantity(text: str, start: int, end: int) -> bool:
    """Return whether a number has a unit or a currency, is calculated with, or names a gene variant or a paper."""
    before = text[max(0, start - 12) : start]
    return bool(
        _UNIT.match(text, end) or _CALCULATED.match(text, end) or _AMOUNT.search(before) or _PUBLIC.search(before)
    )


def codes_without_digits(text: str) -> Iterator[Finding]:
    """Yield the announced runs of capitals that no word is spelled like."""
    for code in _CAPITALS.finditer(text):
        if _is_announced(text, code.start()) and re.search("[^AEIOUY]{5}|Q[^U]", code[0]):
            yield Finding(*code.span(), Kind.NUMBER)


def _numbers(text: str) -> Iterator[re.Match[str]]:
    """Yield each run of digits and separators, or its parts if these are whole numbers with spaces between them."""
    for found in _GROUPS.finditer(text):
        parts = found[0].split(" ")
        if len(parts) > 1 and all(len(part) >= 7 for part in parts):
            yield from _UNSPACED.finditer(text, *found.span())
        else:
            yield found


def _has_cue(text: str, start: int) -> bool:
    """Return whether words such as "record number:" directly precede a position."""
    before = text[max(0, start - _LOOK_BACK) : start].lower().rstrip(" \n#.:=\"'")
    before = before.removesuffix(" is").removesuffix(" ist").removesuffix(" are")
    return before.endswith(_LAST_OF_A_CUE) and _NUMBER_CUE.search(before) is not None


def _is_announced(text: str, start: int) -> bool:
    """Return whether a word such as "ID" or "account" stands shortly before a position."""
    return _ID_CUE.search(text, max(0, start - 3 * _LOOK_BACK), start) is not None


def _code_around(text: str, position: int) -> Finding | None:
    """Return the code of letters and digits at a digit. A gene such as SLC26A4 has too few digits and changes."""
    beginning = _CODE_START.search(text, max(0, position - _LOOK_BACK), position)
    if beginning is None or not (found := _IBAN.match(text, beginning.start()) or _CODE.match(text, beginning.start())):
        return None
    code = found[0]
    if len(code) > _LONGEST_CODE or _TUMOR_STAGE.fullmatch(code):
        return None
    runs = _DIGITS.findall(code)
    digits = _DIGITS.search(text, *found.span())
    if digits is None or not re.search("[A-Za-z]", code) or _PUBLIC.search(text[found.start() : digits.start()]):
        return None
    if (dose := _DOSE.search(code)) and _UNIT.fullmatch(dose[1]):
        return None
    num_changes = sum(one.isdigit() != other.isdigit() for one, other in pairwise(re.sub("[-_ ]", "", code)))
    has_cue = _has_cue(text, found.start())
    is_long = max(map(len, runs)) >= 5 or sum(map(len, runs)) >= 7
    is_mixed = len(code) >= 8 and num_changes >= 3 and code.isalnum() and (len(code) >= 10 or num_changes >= 4)
    is_asked = len(code) >= 8 and code.isalnum() and code.isupper() and _is_announced(text, found.start())
    is_labeled = re.match(r"(?:MRN|ID|SSN)[-_]?[0-9]{3}", code) is not None
    if is_long or is_mixed or is_asked or is_labeled or (has_cue and len(code) >= 4):
        return Finding(*found.span(), Kind.NUMBER)
    return None


def _number_at(text: str, found: re.Match[str]) -> Finding | None:
    start, end = found.span()
    groups = _DIGITS.findall(found[0])
    if len(groups) > 1 and text[end - len(groups[-1]) - 1] == " " and _UNIT.match(text, end):
        end -= len(groups.pop()) + 1  # a number, and then a quantity
    if (num_digits := sum(map(len, groups))) < 3:
        return None
    before = text[max(0, start - _LOOK_BACK) : start]
    is_reply = num_digits >= 4 and before.endswith("\n") and not text[end : end + 1].strip("\n")
    has_cue = _has_cue(text, start) or (is_reply and _is_announced(text, start))
    if (num_digits < 5 and not has_cue) or (is_quantity(text, start, end) and not (has_cue and num_digits >= 5)):
        return None
    is_international = before.endswith("+") and num_digits >= 8
    is_list = len(groups) > 1 and max(map(len, groups)) <= 2 and not (found[0][0] == "0" and num_digits >= 8)
    is_short = len(groups) > 1 and num_digits < 7 and max(map(len, groups)) < 5
    has_decimals = re.search(r"(?<![0-9.])[0-9]+\.[0-9]{1,2}(?![0-9.])", text[start:end]) is not None
    if not (has_cue or is_international) and (
        is_list or is_short or has_decimals or _QUANTITY.fullmatch(text, start, end)
    ):
        return None
    start -= is_international or (before.endswith("(") and ")" in found[0])
    is_phone = _PHONE.fullmatch(text, start, end) or (7 <= num_digits <= 13 and _PHONE_CUE.search(before))
    return Finding(start, end, Kind.PHONE if is_phone and num_digits <= 15 else Kind.NUMBER)
