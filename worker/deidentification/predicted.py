"""Findings from a classifier's marked tokens: whole words, without what is evidently no identifier. All is pure."""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from raflora.worker.deidentification.field_names import kind_of_field
from raflora.worker.deidentification.findings import Detector, Finding, Kind, folded
from raflora.worker.deidentification.labels import Prediction, kind_of_label
from raflora.worker.deidentification.lexicon import Lexicon
from raflora.worker.deidentification.names import is_company, is_eponym_or_drug, is_full_name, name_parts
from raflora.worker.deidentification.numbers import is_quantity
from raflora.worker.deidentification.patterns import PARTICLES, STREET_BEGINNINGS, STREET_ENDINGS, STREETS
from raflora.worker.deidentification.phrases import Words
from raflora.worker.deidentification.word_lists import FUNCTION_WORDS, ORGANIZATIONS

_LIKELY = 0.5  # the score from which a word in lower case counts
SURE = 0.9  # and a common word, or a small number
_SHORTEST = 4  # characters of a number that is not small
_BUILDINGS = frozenset({*STREETS, *STREET_BEGINNINGS, "cottage", "house", "farm", "flat", "apartment"})
_CODE = re.compile(r"(?=.{0,24}\d)(?:(?:[A-Za-z]{1,3}+(?![A-Za-z])|\d{1,6}+(?!\d)) ?){1,8}")  # such as "bq 73 n9"
_FIELD_NAME = re.compile("[a-z]{3,}(?:[A-Z][a-z]+)+")
_DECIMAL = re.compile(r"\d{1,6}\.\d{1,2}")
_JOINED = re.compile(r"[\w@]|[-._][\w]")  # follows a word that is only a part of a code or an address


def predicted_findings(
    words: Words, predictions: Sequence[Prediction], threshold: float, lexicon: Lexicon
) -> Iterator[Finding]:
    """Yield the runs of words that have a token with at least this score."""
    text = words.text
    marks = _marks(words, [each for each in predictions if each.score >= threshold])
    marks = {
        index: mark
        for index, mark in marks.items()
        if not _is_bystander(words, index, mark, lexicon) and not _adjoins_name(words, index, marks, lexicon)
    }
    runs: list[tuple[Finding, float]] = []
    for index, mark in sorted(marks.items()):
        start, end = words.found[index].span()
        kind = kind_of_label(mark.label) or Kind.NAME
        if index - 1 in marks and _goes_on(text, runs[-1][0], words.found[index], kind):
            runs[-1] = replace(runs[-1][0], end=end), max(runs[-1][1], mark.score)
        else:
            runs.append((Finding(start, end, kind, Detector.CLASSIFIER), mark.score))
    for finding, score in runs:
        yield from _plausible(text, finding, score, lexicon)


def _marks(words: Words, predictions: Sequence[Prediction]) -> dict[int, Prediction]:
    """Return the best prediction of each word that has one."""
    starts = [word.start() for word in words.found] if predictions else []
    marks = {}
    for prediction in sorted(predictions, key=lambda each: each.score):
        for index in range(max(0, bisect_right(starts, prediction.start) - 1), bisect_left(starts, prediction.end)):
            if words.found[index].end() > prediction.start:
                marks[index] = prediction
    return marks


def _is_bystander(words: Words, index: int, mark: Prediction, lexicon: Lexicon) -> bool:
    """Return whether a word only stands beside an identifier, as "MRN", "is" and "caller:" do."""
    word = words.found[index]
    key = words.keys[index]
    before = words.text[max(0, word.start() - 2) : word.start()]
    if key.isdecimal() or _JOINED.match(words.text, word.end()) or _JOINED.match(before[::-1]):
        return False
    if key == "id" or _FIELD_NAME.fullmatch(word[0]) or (kind_of_field(key) and key != "street"):
        return True
    if word[0].islower() and words.text.startswith(":", word.end()) and not lexicon.is_name(key):
        return True
    is_named = kind_of_label(mark.label) in (Kind.NAME, Kind.ADDRESS, Kind.DATE)
    if word[0] in PARTICLES:
        return not is_named
    if key in FUNCTION_WORDS and len(key) > 1 and (word[0].islower() or not lexicon.is_name(key)):
        return True
    if kind_of_label(mark.label) is Kind.NAME and key in ORGANIZATIONS:
        return True
    if key in lexicon.common and not lexicon.is_name(key) and len(key) > 1:
        return not is_named or (word[0].islower() and (mark.score < SURE or not lexicon.may_be_name(key)))
    return word[0].islower() and mark.score < _LIKELY and not lexicon.is_name(key)


def _adjoins_name(words: Words, index: int, marks: Mapping[int, Prediction], lexicon: Lexicon) -> bool:
    """Return whether a word is the verb before or after a marked name, as in "Play Ada Lee" and "Lee mows"."""
    key = words.keys[index]
    if kind_of_label(marks[index].label) is not Kind.NAME or lexicon.is_name(key) or key in PARTICLES or not key[1:]:
        return False
    if index - 1 not in marks:
        return index + 1 in marks and key in lexicon.common and not lexicon.may_be_name(key)
    before, word = words.found[index - 1 : index + 1]
    is_apart = words.text[before.end() : word.start()] == " "
    return is_apart and before[0].istitle() and word[0].islower() and marks[index].score < SURE


def _goes_on(text: str, run: Finding, word: re.Match[str], kind: Kind) -> bool:
    """Return whether a marked word belongs to the run before it. A name ends with its clause."""
    gap = text[run.end : word.start()]
    if not gap or (gap == " " and _CODE.fullmatch(text, run.start, word.end())):
        return True
    last = text[max(run.start, run.end - _SHORTEST - 1) : run.end].rpartition(" ")[2]
    is_abbreviated = gap == ". " and (len(last) == 1 or not name_parts(last))
    is_ended = kind is Kind.NAME and gap.strip() not in ("", "-", "'") and gap not in "._" and not is_abbreviated
    return len(gap) <= 2 and "\n" not in gap and run.kind is kind and not is_ended


def _plausible(text: str, finding: Finding, score: float, lexicon: Lexicon) -> Iterator[Finding]:
    value = text[finding.start : finding.end]
    if re.search(r"\d", value):
        is_small = len(value) < _SHORTEST and finding.kind is not Kind.DATE and score < SURE
        number = re.fullmatch(r"([\d.,]+) ?[^\W\d]*", value)
        end = finding.start + len(number[1] if number else value)
        if not (is_small or _DECIMAL.fullmatch(text, finding.start, end) or is_quantity(text, finding.start, end)):
            yield replace(finding, kind=_kind_with_digits(value, finding.kind))
        return
    if finding.kind in (Kind.NUMBER, Kind.PHONE, Kind.EMAIL) and len(value) <= _SHORTEST:
        return
    keys = list(map(folded, name_parts(value)))
    is_common = all(key in lexicon.common or len(key) == 1 for key in keys) and (value.isascii() or len(keys) == 1)
    is_named = finding.kind in (Kind.NAME, Kind.LOGIN) and (
        score >= SURE or (any(map(lexicon.is_name, keys)) and score >= _LIKELY)
    )
    if not keys or (is_common and not is_named):
        return
    if finding.kind is Kind.ADDRESS and _BUILDINGS.isdisjoint(keys) and not value.lower().endswith(STREET_ENDINGS):
        return  # a town or a company
    is_known = any(map(lexicon.is_name, keys))
    is_thing = is_eponym_or_drug(text, finding.start, finding.end, by_ending=not is_known) or (
        len(keys) == 1 and not is_known and is_company(text, finding.end)
    )
    if not is_thing or (score >= SURE and is_full_name(value)):
        yield finding


def _kind_with_digits(value: str, kind: Kind) -> Kind:
    """Correct the label by the form, so that a code is replaced by a code."""
    if kind is Kind.DATE or (kind is Kind.PHONE and not re.search("[A-Za-z]", value)):
        return kind
    if _CODE.fullmatch(value) and _BUILDINGS.isdisjoint(value.lower().split()):
        return Kind.NUMBER
    if kind is Kind.NAME and " " not in value:
        return Kind.LOGIN if value[0].isalpha() else Kind.NUMBER
    return kind
