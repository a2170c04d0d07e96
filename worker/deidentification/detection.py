"""The identifiers of one document, united from the site's values, the patterns and the classifiers' predictions.

What is found once is found wherever the document repeats it. All of it is pure.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from raflora.worker.deidentification.dates import dates_in
from raflora.worker.deidentification.document import Document
from raflora.worker.deidentification.findings import UNSPACED, WORD, Detector, Finding, Kind, folded, united
from raflora.worker.deidentification.labels import Prediction
from raflora.worker.deidentification.lexicon import DEFAULT_LOCALE, Lexicon, lexicon_of
from raflora.worker.deidentification.names import (
    is_eponym_or_drug,
    name_parts,
    names_after_first_names,
    without_common_end,
)
from raflora.worker.deidentification.numbers import codes_without_digits, is_quantity
from raflora.worker.deidentification.patterns import is_birth_date, pattern_findings
from raflora.worker.deidentification.phrases import Phrases, Words, key_of
from raflora.worker.deidentification.predicted import predicted_findings

THRESHOLD = 0.1  # of a token's probability; chosen by `python -m benchmarks.identifiers thresholds`
_SHORTEST_REPEAT = 4  # characters of a value that is no name
_LONGEST_REPEAT = 200
_NOT_A_NAME = re.compile(r" (?:you|I|we|it|he|she|they|the|this|that|my|[0-9]+)\b")  # after Will or May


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
) -> list[Finding]:
    """Return the identifiers in order, without overlaps.

    `known` are values that were found in the person's other records, and `fields` the texts that are an identifier.
    """
    text = document.content
    words = Words(text)
    lexicon = lexicon_of(search.locale)
    kept = _kept_ranges(words, search.kept)
    found = [*fields, *_occurrences(words, search.listed, lexicon, Detector.SITE)]
    guessed = [without_common_end(text, each, lexicon) for each in pattern_findings(text)]
    guessed += names_after_first_names(words, lexicon)
    guessed += predicted_findings(words, predictions, search.threshold, lexicon)
    guessed += codes_without_digits(text)
    guessed = [each for each in guessed if each.kind is not Kind.DATE or _is_sure_date(text, each)]
    found = list(_unkept((line for each in (*found, *guessed) for line in document.lines_of(each)), text, kept))
    values = known_values([*known, *((text[each.start : each.end], each.kind) for each in found)])
    repeats = [*_occurrences(words, Phrases(values), lexicon, Detector.REPEAT), *_user_names(words, values)]
    if found or repeats:  # a date in a record about a person is that person's
        repeats += [Finding(*date.span(), Kind.DATE) for date in dates_in(text)]
    found += _unkept((line for each in repeats for line in document.lines_of(each)), text, kept)
    return united(found)


def known_values(values: Iterable[tuple[str, Kind]]) -> dict[str, Kind]:
    """Return the keys by which these identifiers, and the parts of the names among them, are recognized."""
    found: dict[str, Kind] = {}
    for value, kind in values:
        if len(value) > _LONGEST_REPEAT:
            continue
        if kind is Kind.NAME:
            parts = name_parts(value)
            found |= {key_of(part): kind for part in parts if len(part) > 1}
            found |= {key_of(" ".join(each)): kind for each in (parts, parts[::-1]) if parts[1:]}
        elif len(key := key_of(value)) >= _SHORTEST_REPEAT:
            found[key] = kind
    return found


def kind_by_form(value: str) -> Kind:
    """Return the kind of a value that is known to be an identifier."""
    whole = (each.kind for each in united(pattern_findings(value)) if 2 * (each.end - each.start) > len(value))
    if next(dates_in(value), None):
        return Kind.DATE
    return next(whole, Kind.NUMBER if re.search(r"\d", value) else Kind.NAME)


def _is_sure_date(text: str, date: Finding) -> bool:
    """Return whether a date identifies without another identifier. "Next Friday" and "in 2019" never do."""
    if is_birth_date(text, date.start):
        return re.search(r"\d", text[date.start : date.end]) is not None
    return date.detector is Detector.CLASSIFIER and any(dates_in(text[date.start : date.end]))


def _occurrences(words: Words, values: Phrases[Kind], lexicon: Lexicon, detector: Detector) -> Iterator[Finding]:
    """Yield the known values. One word of a name must be capitalized if it is a common word too."""
    text = words.text
    for start, end, kind in values.find(words):
        value = text[start:end]
        if kind is Kind.NAME and WORD.fullmatch(value) and not UNSPACED.match(value):
            if folded(value) in lexicon.common and (value.islower() or _NOT_A_NAME.match(text, end)):
                continue
            # In a record about Mr. Quill, "Quill's disease" is his. A site's list has the names of all records.
            is_own = detector is Detector.REPEAT and text.startswith("'s ", end)
            if text.startswith("'t", end) or (not is_own and is_eponym_or_drug(text, start, end, by_ending=False)):
                continue
        if not (value.isdecimal() and len(value) <= _SHORTEST_REPEAT and is_quantity(text, start, end)):
            yield Finding(start, end, kind, detector)


def _user_names(words: Words, values: Mapping[str, Kind]) -> Iterator[Finding]:
    """Yield the words that are made of a known name, such as adalee or alee77."""
    names = [key for key, kind in values.items() if kind is Kind.NAME]
    joined = {key.replace(" ", "") for key in names if " " in key}
    for index, key in enumerate(words.keys if names else ()):
        start, end = words.found[index].span()
        if words.text[end : end + 1].isdecimal() and key.isalpha():
            if any(name in key and len(key) <= len(name) + (1 if len(name) < 4 else 12) for name in names):
                yield Finding(start, words.found[index + 1].end(), Kind.LOGIN, Detector.REPEAT)
        elif key in joined:
            yield Finding(start, end, Kind.LOGIN, Detector.REPEAT)


def _kept_ranges(words: Words, kept: Phrases[bool]) -> list[tuple[int, int]]:
    return sorted((start, end) for start, end, _ in kept.find(words))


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
