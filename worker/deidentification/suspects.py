"""What may be an identifier, although no detector marks it: short numbers and unknown names. All of it is pure."""

import re
from collections.abc import Iterator, Sequence

from raflora.worker.deidentification.findings import WORD, Finding, Kind, folded
from raflora.worker.deidentification.lexicon import Lexicon
from raflora.worker.deidentification.names import is_eponym_or_drug, is_place
from raflora.worker.deidentification.numbers import is_quantity
from raflora.worker.deidentification.patterns import CAPITALIZED

_SHORT_NUMBER = re.compile(r"(?<![\w.,/-])(?<!\d:)(?!(?:1[89]|20)\d\d\b)\d{3,6}(?![\w/-]|[.,: ]\d)")
_NUMBER_WORDS = (
    "number|code|pin|id|extension|phone|account|badge|locker|chart|record|file|ticket|policy|card|order|nummer"
)
_THINGS = "room|error|status|atomic|model|product|part|flight|bus|page|area|country|version|emergency"
_NUMBER_WORD = re.compile(rf"(?:\b(?P<thing>{_THINGS}) )?\b(?:{_NUMBER_WORDS})\b", re.IGNORECASE)
_LINKING = re.compile(rf"(?: (?:of|for)(?: {CAPITALIZED}){{1,2}})?(?: is| was| no\.?)?[ :#]{{1,3}}")
_ASKS_FOR_A_PERSON = re.compile(r"\b(?:who|whom|whose|surname|last name|which (?:patient|customer))\b", re.IGNORECASE)
_LONE_WORD = re.compile(rf"^({CAPITALIZED})\.?$", re.MULTILINE)
_CAPITALIZED = re.compile(rf"\b{CAPITALIZED}")
_TWO_NAMES = re.compile(rf"\b(?=({CAPITALIZED} {CAPITALIZED})\b)")
_PRONOUN = re.compile(r"\b(?:he|she|his|her)\b", re.IGNORECASE)
_INTRODUCED = re.compile(rf"\b(?:I am|I'm|[Tt]his is) {CAPITALIZED}")
_SHORTEST = 3  # digits
_LOOK_BACK = 200  # characters


def proper_nouns(text: str, lexicon: Lexicon) -> set[str]:
    """Return the folded words that may name a person. At a sentence's start, only a known name or an owner does."""
    found = set()
    for word in _CAPITALIZED.finditer(text):
        key = folded(word[0])
        is_inside = text[word.start() - 1 : word.start()] == " " and text[word.start() - 2 : word.start() - 1].isalnum()
        is_noun = is_inside or text.startswith("'s ", word.end())
        is_name = lexicon.is_name(key) if key not in lexicon.common else is_noun and key in lexicon.last
        if (is_name or (is_noun and key not in lexicon.common)) and word[0].istitle():
            found |= set() if is_place(text, word.end()) else {key}
    return found


def may_mention_person(text: str, lexicon: Lexicon) -> bool:
    """Return whether a text has a known name or speaks of somebody."""
    names = (noun for noun in proper_nouns(text, lexicon) if noun not in lexicon.common)
    return any(map(lexicon.is_name, names)) or _PRONOUN.search(text) is not None


def speaks_of_somebody(text: str) -> bool:
    """Return whether a text has "he" or "she", or somebody introduces themselves."""
    return _PRONOUN.search(text) is not None or _INTRODUCED.search(text) is not None


def is_likely_name(name: str, text: str, lexicon: Lexicon) -> bool:
    """Return whether a possible name has a known part, or its text asks for a person or speaks of one."""
    is_known = any(lexicon.is_name(folded(word)) for word in WORD.findall(name))
    return is_known or bool(_ASKS_FOR_A_PERSON.search(text) or _PRONOUN.search(text))


def short_numbers(text: str, lexicon: Lexicon) -> Iterator[Finding]:
    """Yield the numbers that the patterns take for quantities: those called somebody's, and lone answers about one."""
    for number in _SHORT_NUMBER.finditer(text):
        start, end = number.span()
        before = text[max(0, start - _LOOK_BACK) : start]
        cues = [cue for cue in _NUMBER_WORD.finditer(before) if not cue["thing"]]
        is_lone = before.endswith("\n") and text[end : end + 2].lstrip(".")[:1] in ("", "\n")
        if not (is_lone or (cues and _LINKING.fullmatch(before, cues[-1].end()))) or is_quantity(text, start, end):
            continue
        nouns = proper_nouns(before, lexicon)
        if nouns if cues else end - start > _SHORTEST and any(map(lexicon.is_name, nouns - lexicon.common)):
            yield Finding(start, end, Kind.NUMBER)


def possible_names(text: str, taken: Sequence[Finding], lexicon: Lexicon) -> Iterator[Finding]:
    """Yield the pairs of unknown capitalized words outside of `taken`, and such a word that answers "who"."""
    covered = {place for each in taken for place in range(each.start, each.end)}
    done = 0
    lone = _LONE_WORD.finditer(text) if _ASKS_FOR_A_PERSON.search(text) else ()
    for name in sorted((*_TWO_NAMES.finditer(text), *lone), key=re.Match.start):
        start, end = name.span(1)
        is_free = start >= done and covered.isdisjoint(range(start, end))
        words = WORD.findall(name[1])
        if not is_free or not all(word.istitle() and folded(word) not in lexicon.common for word in words):
            continue
        first_end = start + len(name[1].split()[0])
        if not (is_eponym_or_drug(text, start, end) or is_place(text, first_end) or is_place(text, end)):
            done = end
            yield Finding(start, end, Kind.NAME)
