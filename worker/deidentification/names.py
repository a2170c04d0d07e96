"""What tells a person's name from a title, an eponym and a drug. All of it is pure."""

import re
from collections.abc import Iterator
from dataclasses import replace

from raflora.worker.deidentification.findings import UNSPACED, WORD, Finding, Kind, folded
from raflora.worker.deidentification.lexicon import Lexicon
from raflora.worker.deidentification.patterns import NAME_PART, PARTICLES
from raflora.worker.deidentification.phrases import Words

_TITLE_WORDS = """
    mr mrs ms miss mx dr prof doctor sir madam jr sr md phd rn herr herrn hr frau fr med dent univ dipl mme mlle
    monsieur madame sra senor senora dott patient patientin and und kollege kollegin doktor professor oberarzt
    oberaerztin chefarzt chefaerztin wohnhaft paciente
"""
_TITLES = frozenset(_TITLE_WORDS.split()).union(PARTICLES)
_MEDICAL = (
    "disease|syndrome|disorder|palsy|lymphoma|sarcoma|tumou?r|anemia|ataxia|dystrophy|dysplasia|anomaly|malformation|"
    "thyroiditis|phenomenon|sign|reflex|criteria|score|scale|maneuver|procedure|esophagus|catheter|bod(?:y|ies)|"
    "syndrom|krankheit|zeichen"
)
_OWNED = "tumou?r|procedure|score|catheter|body"  # after a possessive, these are more often a patient's own
_EPONYM = re.compile(
    rf"(?:[- ][A-Z]\w{{1,20}}){{0,2}}(?:'|'s(?! (?i:{_OWNED})))?[- ](?i:{_MEDICAL})s?\b(?! (?:is|was) [0-9])"
)
_DOSE = re.compile(r" [0-9][0-9.,]* ?(?:mg|mcg|µg|ml|units|IU|IE)\b")
_MEDICAL_WORD = re.compile(
    r"\w{2,}(?:[uiz]mab|tinib|pril|olol|sartan|statin|mycin|cillin|floxacin|azole|azepam|oxetine|dipine|formin|parin|"
    r"farin|xaban|profen|olone|isone|gliptin|flozin|glutide|thiazide|semide|cycline|platin|triptan|"
    r"darone|corticoid|osis|itis|cele|dactyly|emia|pathy|plasia|trophy|ectomy|scopy|noma|coma|phoma|toma)",
    re.IGNORECASE,
)
_PLACE = re.compile(r"(?:'s)?(?: [A-Z]\w+)? (?:Clinic|Hospital|Medical|Health|Cent(?:er|re)|University|Institute)\b")
_SAINT = re.compile(r"\b(?:St\.?|Saint|San|Santa|Sankt) $")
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
    """Return whether a supposed name belongs to a disease or a drug."""
    if UNSPACED.match(text, start):
        return False
    last = text.rfind(" ", start, end)
    is_eponym = (
        _EPONYM.match(text, end) or (last > 0 and _EPONYM.match(text, last)) or text.endswith("Morbus ", 0, start)
    )
    return bool(is_eponym or (by_ending and (_DOSE.match(text, end) or _MEDICAL_WORD.fullmatch(text, start, end))))


def is_place(text: str, end: int) -> bool:
    """Return whether the supposed name that ends here belongs to an institution."""
    return _PLACE.match(text, end) is not None


def names_after_first_names(words: Words, lexicon: Lexicon) -> Iterator[Finding]:
    """Yield each known first name with what follows of the name. A rare or ambiguous one needs such a part."""
    text = words.text
    for word, key in zip(words.found, words.keys, strict=True):
        if (
            len(key) < 3
            or not word[0][0].isupper()
            or not lexicon.is_given_name(key)
            or text.startswith("'t", word.end())
        ):
            continue
        end = word.end()
        previous = key
        for _ in range(_MOST_PARTS):
            part = NAME_PART.match(text, end)
            if not part or (word[0].isupper() and not (part[0].isupper() and len(part[0]) > 3)):
                break
            following = folded(part[0].split()[-1])
            if not _may_follow(previous, following, lexicon):
                break
            end = part.end()
            previous = following
        is_name = end > word.end() or (
            key in lexicon.alone and word[0].istitle() and not _SAINT.search(text, max(0, end - 20), word.start())
        )
        if is_name and not is_eponym_or_drug(text, word.start(), end) and not is_place(text, end):
            yield Finding(word.start(), end, Kind.NAME)


def without_common_end(text: str, finding: Finding, lexicon: Lexicon) -> Finding:
    """Shorten a name that has run into a capitalized common word, as in "Frau Ada Lee Fieber"."""
    *rest, last = text[finding.start : finding.end].split(" ")
    is_common = folded(last) in lexicon.common and not lexicon.is_name(folded(last))
    is_complete = finding.kind is Kind.NAME and len(rest) > 1
    return replace(finding, end=finding.end - len(last) - 1) if is_complete and is_common else finding


def _may_follow(previous: str, part: str, lexicon: Lexicon) -> bool:
    is_open = lexicon.is_given_name(previous) or previous.endswith(".")
    if previous in lexicon.common or not is_open:
        return part.endswith(".") or (part in lexicon.last and part not in lexicon.common)
    return part not in lexicon.common or part in lexicon.last or len(part) == 1
