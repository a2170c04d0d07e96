"""The identifiers of one document, united from the site's values, the patterns and the classifiers' predictions.

What is found once is found wherever the document repeats it. What may also be a thing's, such as a date, a code or a
name within a longer one, counts only in a document about a person. All of it is pure.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from raflora.worker.deidentification.dates import dates_in
from raflora.worker.deidentification.document import Document
from raflora.worker.deidentification.findings import UNSPACED, WORD, Detector, Finding, Kind, folded, united
from raflora.worker.deidentification.labels import Prediction
from raflora.worker.deidentification.lexicon import DEFAULT_LOCALE, Lexicon, lexicon_of
from raflora.worker.deidentification.mentions import is_used_as_name, mentions_of
from raflora.worker.deidentification.names import (
    labeled_names,
    may_name_a_thing,
    name_parts,
    names_after_first_names,
    with_last_name,
    without_common_end,
)
from raflora.worker.deidentification.numbers import codes_without_digits
from raflora.worker.deidentification.patterns import is_birth_date, numbers_and_dates, pattern_findings
from raflora.worker.deidentification.phrases import Phrases, Words, key_of
from raflora.worker.deidentification.predicted import SURE, predicted_findings
from raflora.worker.deidentification.suspects import speaks_of_somebody
from raflora.worker.deidentification.tables import quantity_cells, table_findings

THRESHOLD = 0.1  # of a token's probability; chosen by `python -m benchmarks.identifiers thresholds`
_SHORTEST_REPEAT = 4  # characters of a value that is no name
_SHORTEST_DATE = 6  # and of a date, since 03/14 and 19th are often none
_LONGEST_REPEAT = 200
_LONE_NUMBER = re.compile(r"(?<![\w.,-])(?<!\d )\d{3,}+(?![ .,-]?\d)")


@dataclass(frozen=True)
class Search:
    """What a site asks for, besides its columns."""

    listed: Phrases[Kind] = field(default_factory=lambda: Phrases({}))  # as `known_values` gives them
    kept: Phrases[bool] = field(default_factory=lambda: Phrases({}))
    locale: str = DEFAULT_LOCALE
    threshold: float = THRESHOLD


def find_identifiers(
    document: Document,
    search: Search = Search(),
    predictions: Sequence[Prediction] = (),
    known: Iterable[tuple[str, Kind]] = (),
    fields: Iterable[Finding] = (),
    *,
    is_said: Callable[[int], bool] = lambda _: False,
) -> list[Finding]:
    """Return the identifiers in order, without overlaps.

    `known` are values that were found in the person's other records, and `fields` the texts that are an identifier.
    `is_said` tells the organization's turns, in which a phone number or an e-mail address shows no person.
    """
    text = document.content
    words = Words(text)
    lexicon = lexicon_of(search.locale)
    kept = sorted((start, end) for start, end, _ in search.kept.find(words))
    quantities = quantity_cells(text)

    def unkept(findings: Iterable[Finding]) -> list[Finding]:
        others = (
            each for each in findings if each.detector is Detector.SITE or (each.start, each.end) not in quantities
        )
        return list(_unkept((line for each in others for line in document.lines_of(each)), text, kept))

    def repeats(findings: Sequence[Finding]) -> list[Finding]:
        own = [(text[each.start : each.end], each.kind) for each in findings]
        return unkept(mentions_of(words, Phrases(_repeated([*known, *own])), lexicon, Detector.REPEAT))

    known = list(known)
    lone = {number[0] for number in _LONE_NUMBER.finditer(text)}
    stated = [without_common_end(text, each, lexicon) for each in pattern_findings(text)]
    stated += [*labeled_names(text, lexicon), *table_findings(text, lexicon), *codes_without_digits(text)]
    stated = [*fields, *mentions_of(words, search.listed, lexicon, Detector.SITE), *_dated(text, stated)]
    guessed = list(_dated(text, predicted_findings(words, predictions, search.threshold, lexicon)))
    for each in names_after_first_names(words, lexicon):
        if " " in text[each.start : each.end] or is_used_as_name(text, each.start, each.end, lexicon, is_own=True):
            guessed.append(each)
    certain = (each for each in predicted_findings(words, predictions, SURE, lexicon) if each in guessed)
    sure = unkept([*stated, *certain, *_persons_among(text, guessed)])
    found = unkept([*stated, *guessed]) if sure or known or speaks_of_somebody(text) else []
    found = [part for each in found for part in _separate_numbers(text, each, lone)]
    found += repeats(found)
    personal = [each for each in found if each.kind not in (Kind.PHONE, Kind.EMAIL) or not is_said(each.start)]
    if personal or known or (found and speaks_of_somebody(text)):
        completed = [with_last_name(text, each, lexicon) for each in _first_names(text, found, lexicon)]
        values = [*known, *((text[each.start : each.end], each.kind) for each in (*personal, *completed))]
        are_first_names = (kind is Kind.NAME and lexicon.is_given_name(folded(value)) for value, kind in values)
        doubted = _in_doubt(text, found, is_anonymous=bool(values) and all(are_first_names))
        doubted = [part for each in doubted for part in _separate_numbers(text, each, lone)]
        spans = {(each.start, each.end) for each in found}
        more = unkept(each for each in (*completed, *doubted) if (each.start, each.end) not in spans)
        found += [*more, *repeats([*found, *more])] if more else []
    return united(found)


def known_values(values: Iterable[tuple[str, Kind]]) -> dict[str, Kind]:
    """Return the keys by which these identifiers, and the parts of the names among them, are recognized."""
    found: dict[str, Kind] = {}
    for value, kind in values:
        if len(value) > _LONGEST_REPEAT:
            continue
        if kind is Kind.NAME:
            found |= dict.fromkeys(_name_keys(value), kind)
        elif len(key := key_of(value)) >= _SHORTEST_REPEAT:
            found[key] = kind
    return found


def kind_by_form(value: str) -> Kind:
    """Return the kind of a value that is known to be an identifier."""
    whole = (each.kind for each in united(pattern_findings(value)) if 2 * (each.end - each.start) > len(value))
    if not value.isdecimal() and any(dates_in(value)):
        return Kind.DATE
    return next(whole, Kind.NUMBER if re.search(r"\d", value) else Kind.NAME)


def _dated(text: str, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Omit all dates but those of birth. The others are found by their form, once a person is."""
    for each in findings:
        is_birth = is_birth_date(text, each.start) and re.search(r"\d", text[each.start : each.end])
        if each.kind is not Kind.DATE or is_birth:
            yield each


def _persons_among(text: str, guessed: Sequence[Finding]) -> list[Finding]:
    """Return the findings that show a person by themselves. A name that may be a thing's in one place may be in all."""
    names = [each for each in guessed if each.kind is Kind.NAME]
    things = [text[each.start : each.end] for each in names if may_name_a_thing(text, each.start, each.end)]
    words = {word for thing in things for word in thing.split()}
    return [each for each in guessed if words.isdisjoint(text[each.start : each.end].split())]


def _separate_numbers(text: str, finding: Finding, lone: Collection[str]) -> list[Finding]:
    """Divide "4821 7730" into two numbers if the text has the first of them alone too."""
    parts = text[finding.start : finding.end].split(" ")
    if len(parts) == 1 or parts[0] not in lone or not all(map(str.isdecimal, parts)):
        return [finding]
    return [
        replace(finding, start=each.start(), end=each.end()) for each in WORD.finditer(text, finding.start, finding.end)
    ]


def _first_names(text: str, found: Sequence[Finding], lexicon: Lexicon) -> Iterator[Finding]:
    """Yield the lone words that are a first name: a usual one, or a marked one that ends no name of the record."""
    names = [(each, folded(text[each.start : each.end])) for each in found if each.kind is Kind.NAME]
    marked = {key for each, key in names if each.detector is Detector.CLASSIFIER and not key.endswith("s")}
    marked -= {key.rpartition(" ")[2] for _, key in names if " " in key}
    for each in united(each for each, _ in names):
        key = folded(text[each.start : each.end])
        if WORD.fullmatch(key) and (key in marked or lexicon.is_given_name(key)):
            yield each


def _in_doubt(text: str, found: Sequence[Finding], *, is_anonymous: bool) -> list[Finding]:
    """Return the dates, codes and short numbers of a text about a person. A known number is no date.

    Beside first names alone, only a date with its year is somebody's.
    """
    numbers = {
        text[each.start : each.end]
        for each in found
        if each.kind is Kind.NUMBER and each.detector is not Detector.CLASSIFIER
    }
    has_dates = not is_anonymous or any(dates_in(text))
    doubted = numbers_and_dates(text, is_personal=True)
    dates = [each for each in doubted if each.kind is Kind.DATE and text[each.start : each.end] not in numbers]
    return dates * has_dates + [each for each in doubted if each.kind is not Kind.DATE and not is_anonymous]


def _repeated(values: Sequence[tuple[str, Kind]]) -> dict[str, Kind]:
    """Return the keys that are searched for in a person's own record, where even three digits tell something."""
    keys: dict[str, Kind] = {
        key_of(value): kind for value, kind in values if kind is Kind.NUMBER and len(key_of(value)) == 3
    }
    keys |= known_values(values)
    return {key: kind for key, kind in keys.items() if kind is not Kind.DATE or len(key) >= _SHORTEST_DATE}


def _name_keys(name: str) -> Iterator[str]:
    """Yield a name's parts, the whole in both orders, and O'Neil or Al-Amin as one word."""
    if UNSPACED.match(name):
        parts = name.replace("・", " ").split()
        if len(parts) == 1 and len(name) in (3, 4) and name >= "\u3400":  # a family name, and two characters
            parts = [name[:-2], name[-2:]]
        singles = [part for part in parts if len(WORD.findall(part)) > 1]
    else:
        parts = name_parts(name)
        singles = [part for part in parts if len(part) > 1]
        singles += [re.sub("['-]", "", each) for each in name.split() if re.fullmatch(r"\w+['-]\w\w+", each)]
    yield from map(key_of, singles)
    yield from (key_of(" ".join(each)) for each in (parts, parts[::-1]) if parts[1:])


def _unkept(findings: Iterable[Finding], text: str, kept: Sequence[tuple[int, int]]) -> Iterator[Finding]:
    """Cut the kept values out. One kept word does not protect a longer identifier, as Parkinson in Ada Parkinson."""
    for finding in findings:
        start = finding.start
        for first, last in kept:
            is_inside = finding.start <= first and last <= finding.end and last - first < finding.end - finding.start
            if last <= start or first >= finding.end or (is_inside and _is_part(text, finding, text[first:last])):
                continue
            if _is_left(text[start:first], finding):
                yield replace(finding, start=start, end=first)
            start = last
        if start == finding.start or _is_left(text[start : finding.end], finding):
            yield replace(finding, start=start)


def _is_part(text: str, finding: Finding, kept: str) -> bool:
    if finding.kind is Kind.NAME:
        return WORD.fullmatch(kept) is not None and len(name_parts(text[finding.start : finding.end])) > 1
    return len(key_of(kept)) < 7


def _is_left(rest: str, finding: Finding) -> bool:
    """Return whether something identifying is left beside a kept value, and not only a title or an area code."""
    if finding.kind is Kind.PHONE:
        return len(key_of(rest)) > 5
    return bool(name_parts(rest) or re.search(r"\d", rest))
