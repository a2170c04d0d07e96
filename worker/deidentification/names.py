"""What tells a person's name from a title, an eponym and a drug. All of it is pure."""

import re
from collections.abc import Iterator
from dataclasses import replace

from raflora.worker.deidentification.field_names import ROLES
from raflora.worker.deidentification.findings import UNSPACED, WORD, Finding, Kind, folded
from raflora.worker.deidentification.lexicon import Lexicon
from raflora.worker.deidentification.patterns import CAPITALIZED, NAME_PART, PARTICLES
from raflora.worker.deidentification.phrases import Words
from raflora.worker.deidentification.word_lists import ALSO_NAMES, FUNCTION_WORDS, GREETED_NAMES, ORGANIZATIONS, PLACES

_TITLE_WORDS = """
    mr mrs ms miss mx dr prof doctor sir madam jr sr md phd rn herr herrn hr frau fr med dent univ dipl mme mlle
    monsieur madame sra senor senora dott patient patientin and und kollege kollegin doktor professor oberarzt
    oberarztin chefarzt chefarztin wohnhaft paciente nee geb
"""
_TITLES = frozenset(_TITLE_WORDS.split()).union(PARTICLES)
_ILLNESS = (
    "disease|syndrome|disorder|palsy|paralysis|lymphoma|sarcoma|anemia|ataxia|dystrophy|dysplasia|anomaly|malformation|"
    "thyroiditis|phenomenon|reflex|criteria|maneuver|esophagus|syndrom|krankheit|zeichen"
)
_OWNED = "tumou?r|procedure|score|scale|catheter|bod(?:y|ies)"  # after a possessive or a full name, a patient's own
_SIGN = "sign(?!s? (?:the|an?|this|that|it|his|her|their|here|up|in|off|for)\\b)"
_EPONYM = re.compile(
    rf"(?:[- ][A-Z]\w{{1,20}}){{0,2}}(?:'|'s(?! (?i:{_OWNED})))?[- ](?i:(?P<illness>{_ILLNESS})|{_OWNED}|{_SIGN})s?\b"
    r"(?! (?:is|was) [0-9])"
)
_DOSE = re.compile(r" [0-9][0-9.,]* ?(?:mg|mcg|µg|ml|units|IU|IE)\b")
_MEDICAL_WORD = re.compile(
    r"\w{2,}(?:[uiz]mab|tinib|pril|olol|sartan|statin|mycin|cillin|floxacin|azole|azepam|oxetine|dipine|formin|parin|"
    r"farin|xaban|profen|olone|isone|gliptin|flozin|glutide|thiazide|semide|cycline|platin|triptan|"
    r"darone|corticoid|osis|itis|cele|dactyly|emia|pathy|plasia|trophy|ectomy|scopy|noma|coma|phoma|toma)",
    re.IGNORECASE,
)
_ORGANIZATION = "|".join(sorted(map(str.title, ORGANIZATIONS)))
_PLACE = re.compile(r"(?:'s)?(?: [A-Z]\w+)? (?:Clinic|Hospital|Medical|Health|Cent(?:er|re)|University|Institute)\b")
_COMPANY_END = re.compile(rf" (?:{_ORGANIZATION})\b(?!:| (?i:id|no|number))")
_LABEL = rf"\b(?:(?i:{ROLES})|(?<![a-z] )Name|(?i:(?:{ROLES}|full) name))\"?(?::| \|) \"?"
_ROLE_WORD = re.compile(rf"\b(?:{ROLES})\b", re.IGNORECASE)
_QUESTION = r"\b(?:your|full|last) name\b[^\n]{0,60}\n ?"
_LABELED = re.compile(rf"(?:{_LABEL}|{_QUESTION})(?P<name>{CAPITALIZED},?(?:{NAME_PART.pattern}){{1,3}})(?! ?\w)")
_NEAR_LABELED = re.compile(rf'(?:[:|] "?|\n ?){CAPITALIZED},? \w')  # a part of every match, and much faster to find
_INTRODUCTION = re.compile(
    r"(?:\b(?:name is|name's|name:|this is|it'?s|i'?m|i am|mrs?\.?|ms\.?|dr\.?) |(?P<line>^|\n))$", re.I
)
_LOWER_PARTS = re.compile(
    r"(?: [^\W\d_]{2,30}(?:[-'][^\W\d_]{2,30})?){1,3}?(?= ?(?:[-,.;!(\n\d]|$)| (?:here|and|from|my)\b)"
)
_BEFORE_A_PLACE = re.compile(r"\b(?:the|near|in|at)[ \[]$", re.IGNORECASE)
_IN_A_TITLE = re.compile(rf"(?:\b(?:St\.?|Saint|San|Santa|Sankt) |[a-z] The (?:{CAPITALIZED} (?:of )?){{0,3}})$")
_WORDS_BEFORE = re.compile(rf"(?:{CAPITALIZED} ){{1,3}}$")
_WORDS_AFTER = re.compile(rf"(?: {CAPITALIZED}\b(?!:)){{1,3}}")
_GREETING = re.compile(r"\b(?:dear|hi|hello|thanks|thank you|sorry|sure|welcome|regards),? $", re.IGNORECASE)
_LOOK_BACK = 12  # characters
_MOST_WORDS = 6  # of a name with its titles
_MOST_PARTS = 2  # after the first name


def is_filler(name: str, word: re.Match[str]) -> bool:
    """Return whether a word of a name is a title, a particle, O' or a possessive s. "Le" and "Al" may be names."""
    key = folded(word[0])
    if key in ("o", "d"):
        return name[word.end() : word.end() + 1] == "'"
    if key == "s":
        return name[word.start() - 1 : word.start()] == "'"
    return key in _TITLES and (key not in PARTICLES or word[0].islower())


def name_parts(name: str) -> list[str]:
    """Return the words of a name that are the person's own."""
    return [word[0] for word in WORD.finditer(name) if not word[0].isdecimal() and not is_filler(name, word)]


def is_eponym_or_drug(text: str, start: int, end: int, *, by_ending: bool = True) -> bool:
    """Return whether a supposed name belongs to a disease or a drug. A full name does so only before an illness."""
    if UNSPACED.match(text, start):
        return False
    last = text.rfind(" ", start, end)
    if (last > 0 and _EPONYM.match(text, last)) or text.endswith("Morbus ", 0, start):
        return True
    if eponym := _EPONYM.match(text, end):
        return last < 0 or bool(eponym["illness"])
    return by_ending and bool(_DOSE.match(text, end) or _MEDICAL_WORD.fullmatch(text, start, end))


def is_full_name(name: str) -> bool:
    """Return whether a supposed name has two words, of which the last is no word for an illness."""
    return " " in name and len(name_parts(name)) > 1 and not _EPONYM.match(name, name.rfind(" "))


def looks_like_name(value: str, lexicon: Lexicon) -> bool:
    """Return whether a whole cell can be a person's name, and is no phrase, drug or company."""
    keys = list(map(folded, name_parts(value)))
    if not keys or len(value.split()) > _MOST_WORDS or re.search(r"[\d!?:/@_&]", value):
        return False
    if any(key in ORGANIZATIONS or (_MEDICAL_WORD.fullmatch(key) and not lexicon.is_name(key)) for key in keys):
        return False
    return all(len(key) == 1 or lexicon.may_be_name(key) for key in keys)


def is_place(text: str, end: int) -> bool:
    """Return whether the supposed name that ends here belongs to an institution."""
    return _PLACE.match(text, end) is not None


def may_name_a_thing(text: str, start: int, end: int) -> bool:
    """Return whether a supposed name is a saint's, is in a title, or runs up to a word for a place or a company.

    Many of those are surnames too, so two words such as "Clare Hall" must also follow "near", "in", "at" or "the".
    """
    before = _WORDS_BEFORE.search(text, max(0, start - 4 * _LOOK_BACK), start)
    after = _WORDS_AFTER.match(text, end)
    first = before.start() if before else start
    keys = list(map(folded, name_parts(text[start : after.end() if after else end])))
    if not keys or _ROLE_WORD.search(text, first, start) or any(len(key) == 1 for key in keys):
        return False
    is_placed = any(_BEFORE_A_PLACE.search(text, max(0, at - _LOOK_BACK), at) for at in (first, start))
    is_site = keys[-1] in ORGANIZATIONS or (keys[-1] in PLACES and (is_placed or len(keys) > 2))
    return (is_site and len(keys) > 1) or _IN_A_TITLE.search(text, max(0, start - 4 * _LOOK_BACK), start) is not None


def is_greeted(text: str, start: int, end: int) -> bool:
    """Return whether somebody is addressed by this word, as in "Thanks Will,"."""
    return bool(_GREETING.search(text, max(0, start - _LOOK_BACK), start)) and text[end : end + 1] in ",.!\n"


def is_company(text: str, end: int) -> bool:
    """Return whether a word such as Ltd or Energy follows the word that ends here."""
    return _COMPANY_END.match(text, end) is not None


def labeled_names(text: str, lexicon: Lexicon) -> Iterator[Finding]:
    """Yield the full names after a label such as "Patient:", or in reply to a question for a name."""
    for found in _LABELED.finditer(text) if _NEAR_LABELED.search(text) else ():
        if looks_like_name(found["name"], lexicon) and not all(map(lexicon.is_ordinary, folded(found["name"]).split())):
            yield Finding(*found.span("name"), Kind.NAME)


def names_after_first_names(words: Words, lexicon: Lexicon) -> Iterator[Finding]:
    """Yield each known first name with what follows of the name. A rare or ambiguous one needs such a part."""
    text = words.text
    for word, key in zip(words.found, words.keys, strict=True):
        if key in GREETED_NAMES and word[0].istitle() and is_greeted(text, *word.span()):
            yield Finding(*word.span(), Kind.NAME)
        if len(key) < 3 or not lexicon.is_given_name(key) or text.startswith("'t", word.end()):
            continue
        if not word[0][0].isupper():
            is_rare = key in lexicon.alone and not lexicon.is_ordinary(key)
            rest = _LOWER_PARTS.match(text, word.end())
            is_full = rest is not None and key not in lexicon.common and folded(rest[0][1:]) in lexicon.last
            if (is_rare or is_full) and _introduction(text, word.start()) == "words":
                yield Finding(*word.span(), Kind.NAME)
            continue
        end = word.end()
        previous = key
        for _ in range(_MOST_PARTS):
            part = NAME_PART.match(text, end)
            if not part or (word[0].isupper() and not (part[0].isupper() and len(part[0]) > 3)):
                break
            following = folded(part[0].split()[-1])
            if not _may_follow(previous, following, lexicon) or (end > word.end() and is_company(text, part.end())):
                break
            end = part.end()
            previous = following
        is_alone = key in lexicon.alone or (key not in FUNCTION_WORDS and is_greeted(text, *word.span()))
        is_name = end > word.end() or (is_alone and word[0].istitle())
        is_medical = is_name and is_eponym_or_drug(text, word.start(), end, by_ending=end == word.end())
        if is_name and not is_medical and not is_place(text, end):
            yield Finding(word.start(), end, Kind.NAME)


def with_last_name(text: str, finding: Finding, lexicon: Lexicon) -> Finding:
    """Extend a lone first name by the rest of the name. In lower case, it must be one with which somebody begins."""
    first = text[finding.start : finding.end]
    introduction = _introduction(text, finding.start)
    rest = None if first.islower() else NAME_PART.match(text, finding.end)
    if rest and rest[0].isupper() != first.isupper():
        return finding
    if rest is None and (introduction == "words" or (introduction and first.islower())):
        rest = _LOWER_PARTS.match(text, finding.end)
    if rest is None or is_company(text, rest.end()):
        return finding
    is_name = looks_like_name(rest[0], lexicon) and not is_eponym_or_drug(text, finding.start, rest.end())
    return replace(finding, end=rest.end()) if is_name and len(rest[0]) > 2 else finding


def without_common_end(text: str, finding: Finding, lexicon: Lexicon) -> Finding:
    """Shorten a name that has run into a capitalized common word, as in "Frau Ada Lee Fieber"."""
    *rest, last = text[finding.start : finding.end].split(" ")
    is_common = not lexicon.may_be_name(folded(last)) or folded(last) in ORGANIZATIONS
    is_complete = finding.kind is Kind.NAME and len(rest) > 1
    return replace(finding, end=finding.end - len(last) - 1) if is_complete and is_common else finding


def _introduction(text: str, start: int) -> str:
    """Return "words" after words such as "this is", "line" at the start of a line, and otherwise ""."""
    found = _INTRODUCTION.search(text, max(0, start - _LOOK_BACK), start)
    return "" if found is None else "words" if found["line"] is None else "line"


def _may_follow(previous: str, part: str, lexicon: Lexicon) -> bool:
    is_open = lexicon.is_given_name(previous) or previous.endswith(".")
    is_word = previous in lexicon.common or (previous in ALSO_NAMES and previous not in lexicon.alone)
    if is_word or not is_open:
        return part.endswith(".") or (part in lexicon.last and part not in lexicon.common)
    is_word = part in ORGANIZATIONS or part in FUNCTION_WORDS or (part in lexicon.common and part not in ALSO_NAMES)
    return not is_word or part in lexicon.last or len(part) == 1
