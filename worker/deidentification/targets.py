"""The identifiers for which a model can be asked: those of an example's trained texts that nothing before them holds.

An example is given as the model reads it, so every format of a record is treated alike. All of it is pure.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from raflora.worker.deidentification.dates import dates_in
from raflora.worker.deidentification.detection import Search, find_identifiers
from raflora.worker.deidentification.document import Document, document_of
from raflora.worker.deidentification.field_names import kind_of_value
from raflora.worker.deidentification.findings import WORD, Detector, Edit, Finding, Kind, folded
from raflora.worker.deidentification.labels import Prediction
from raflora.worker.deidentification.lexicon import Lexicon, lexicon_of
from raflora.worker.deidentification.names import is_eponym_or_drug, is_place, name_parts
from raflora.worker.deidentification.numbers import is_quantity
from raflora.worker.deidentification.patterns import CAPITALIZED
from raflora.worker.deidentification.phrases import Words, key_of
from raflora.worker.deidentification.record_texts import Text

_FIELD = re.compile(r"""["'](?P<key>[\w -]{2,40})["']\s{0,4}:\s{0,4}(?:(["'])(?P<text>.{1,200}?)\2|(?P<digits>\d+))""")
_SHORT_NUMBER = re.compile(r"(?<![\w.,:/-])\d(?:[ -]?\d){2,19}(?![\w/-]|[.,:]\d)")
_YEAR = re.compile(r"\b(?:in|since|of|from) (?:1[89]|20)\d\d$", re.IGNORECASE)
_NUMBER_WORD = re.compile(
    r"\b(?:number|code|pin|id|extension|phone|account|badge|locker|chart|record|file|ticket|policy|card|nummer)\b", re.I
)
_NUMBER_OF_A_THING = re.compile(
    r"\b(?:room|error|status|atomic|model|product|part|flight|bus|page|area|country|version) (?:number|code|id)\b", re.I
)
_ASKS_FOR_A_PERSON = re.compile(r"\b(?:who|whom|whose|surname|last name|which (?:patient|customer))\b", re.IGNORECASE)
_LONE_NUMBER = re.compile(r"^(?!(?:1[89]|20)\d\d$)\d{4}$", re.MULTILINE)
_LONE_WORD = re.compile(rf"^({CAPITALIZED})\.?$", re.MULTILINE)
_PROPER_NOUN = re.compile(rf"(?<=\w ){CAPITALIZED}|{CAPITALIZED}(?='s )")
_TWO_NAMES = re.compile(rf"\b(?=({CAPITALIZED} {CAPITALIZED})\b)")
_PRONOUN = re.compile(r"\b(?:he|she|his|her)\b", re.IGNORECASE)
_DIGITS = re.compile(r"\d+")
_LOCAL_DIGITS = 7  # of a phone number, whatever its prefix
_FEWEST_DIGITS = 4  # by which a code is known without its letters


@dataclass(frozen=True)
class Part:
    """A stretch of an example's text that is trained as a whole or not at all."""

    text: str
    is_trained: bool


@dataclass(frozen=True)
class Value:
    """An identifier, or with `is_unsure` a possible name that no detector has found."""

    text: str
    kind: Kind
    is_unsure: bool = False

    @property
    def key(self) -> str:
        """What all spellings of the value share."""
        digits = "".join(_DIGITS.findall(self.text))
        is_number = self.kind in (Kind.PHONE, Kind.NUMBER) and len(digits) >= _FEWEST_DIGITS
        return digits if is_number else key_of(self.text)

    def is_held_by(self, text: str) -> bool:
        """Return whether a model could copy the value from a text, perhaps in another notation."""
        if self.kind is Kind.NAME:
            return {*map(folded, name_parts(self.text))} <= {*Words(text).keys}
        if self.kind is Kind.DATE:
            own = {*map(int, _DIGITS.findall(self.text))}
            others = ({*map(int, _DIGITS.findall(date[0]))} for date in dates_in(text))
            if any(len(own & other) >= max(2, min(len(own), len(other))) for other in others):
                return True
        return (self.key[-_LOCAL_DIGITS:] if self.kind is Kind.PHONE else self.key) in key_of(text)


@dataclass(frozen=True)
class Target:
    """The place of a value in an example."""

    value: Value
    part: int
    start: int
    end: int


@dataclass(frozen=True)
class Searched:
    """What an example holds."""

    targets: Sequence[Target]
    given: Sequence[Value]  # the identifiers that are not trained, or that the text before them holds
    subjects: frozenset[str]  # its uncommon words that are capitalized or in a prompt, which say whom it is about
    lowercase: frozenset[str]  # words that are no names
    mentions_person: bool


def document_in(parts: Sequence[Part]) -> Document:
    """Return the document that the detectors search. Its texts' places name their parts."""
    return document_of([Text(("content", n), part.text.strip()) for n, part in enumerate(parts) if part.text.strip()])


def search_example(
    parts: Sequence[Part],
    search: Search = Search(),
    predictions: Sequence[Prediction] = (),
    known: Iterable[tuple[str, Kind]] = (),
) -> Searched:
    """Search an example. `predictions` are those for `document_in`, and `known` is as in `find_identifiers`."""
    document = document_in(parts)
    text = document.content
    lexicon = lexicon_of(search.locale)
    nouns = [folded(noun[0]) for noun in _PROPER_NOUN.finditer(text) if not is_place(text, noun.end())]
    nouns = [noun for noun in nouns if noun not in lexicon.common or noun in lexicon.last]
    numbers = _short_numbers(text, nouns, lexicon)
    findings = find_identifiers(document, search, predictions, known, [*_fields(text), *numbers])
    kept = [each[:2] for each in search.kept.find(Words(text))]
    taken = [(each.start, each.end) for each in findings] + kept
    unsure = list(_possible_names(text, taken, lexicon))
    targets = []
    given = []
    for finding in (*findings, *unsure):
        if not (words := list(WORD.finditer(text, finding.start, finding.end))):
            continue
        start = words[0].start()
        value = Value(text[start : words[-1].end()], finding.kind, finding in unsure)
        target = _located(value, start, document, parts)
        if parts[target.part].is_trained and not value.is_held_by(text[:start]):
            targets.append(target)
        elif not value.is_unsure:
            given.append(value)
    public = {folded(word) for start, end in kept for word in WORD.findall(text[start:end])}
    has_name = any(lexicon.is_name(noun) and noun not in lexicon.common and noun not in public for noun in nouns)
    has_person = bool(findings or unsure or has_name or _PRONOUN.search(text))
    lowercase = frozenset(folded(word) for word in WORD.findall(text) if word.islower())
    return Searched(targets, given, _subjects(parts, lexicon), lowercase, has_person)


def _short_numbers(text: str, nouns: Sequence[str], lexicon: Lexicon) -> Iterator[Finding]:
    """Yield the numbers that are too short for the patterns: those called somebody's, and lone ones beside a name."""
    if nouns and _NUMBER_WORD.search(_NUMBER_OF_A_THING.sub("", text)):
        numbers = list(_SHORT_NUMBER.finditer(text))
    else:
        words = (folded(word) for word in WORD.findall(text) if word.istitle())
        has_name = any(lexicon.is_name(word) and word not in lexicon.common for word in words)
        numbers = list(_LONE_NUMBER.finditer(text)) if has_name else []
    for number in numbers:
        is_year = _YEAR.search(text, max(0, number.start() - len("since ")), number.end())
        if not is_year and not is_quantity(text, *number.span()):
            yield Finding(*number.span(), Kind.NUMBER)


def _fields(text: str) -> Iterator[Finding]:
    """Yield the values of JSON keys such as `last_name`."""
    for field in _FIELD.finditer(text):
        group = "text" if field["text"] else "digits"
        if kind := kind_of_value(field["key"], field[group]):
            yield Finding(*field.span(group), kind, Detector.SITE)


def _possible_names(text: str, taken: Sequence[tuple[int, int]], lexicon: Lexicon) -> Iterator[Finding]:
    done = 0
    lone = _LONE_WORD.finditer(text) if _ASKS_FOR_A_PERSON.search(text) else ()
    for name in sorted((*_TWO_NAMES.finditer(text), *lone), key=re.Match.start):
        start, end = name.span(1)
        is_free = start >= done and not any(first < end and start < last for first, last in taken)
        if not is_free or not all(word.istitle() and folded(word) not in lexicon.common for word in name[1].split()):
            continue
        first_end = start + len(name[1].split()[0])
        if not (is_eponym_or_drug(text, start, end) or is_place(text, first_end) or is_place(text, end)):
            done = end
            yield Finding(start, end, Kind.NAME)


def _located(value: Value, start: int, document: Document, parts: Sequence[Part]) -> Target:
    index = document.index_at(start)
    end = min(start + len(value.text), document.range_of(index)[1])
    [edit] = document.edits_by_text([Edit(start, end, "")])[index]
    part = int(document.texts[index].place[1])
    indent = len(parts[part].text) - len(parts[part].text.lstrip())
    return Target(replace(value, text=document.content[start:end]), part, indent + edit.start, indent + edit.end)


def _subjects(parts: Sequence[Part], lexicon: Lexicon) -> frozenset[str]:
    words = (word for part in parts for word in WORD.findall(part.text) if not part.is_trained or word.istitle())
    return frozenset(map(folded, words)) - lexicon.common
