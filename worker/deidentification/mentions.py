"""The places where a text mentions known values. A name counts in any form, but not where it is an ordinary word.

A person's own record needs less evidence than a site's list, which has the names of all records. All of it is pure.
"""

import re
from collections.abc import Iterator

from raflora.worker.deidentification.findings import UNSPACED, WORD, Detector, Finding, Kind, folded
from raflora.worker.deidentification.lexicon import Lexicon
from raflora.worker.deidentification.names import is_eponym_or_drug, is_greeted, with_last_name
from raflora.worker.deidentification.numbers import is_quantity
from raflora.worker.deidentification.phrases import Phrases, Words
from raflora.worker.deidentification.word_lists import DETERMINERS, FUNCTION_WORDS

_TITLE = re.compile(r"\b(?:mrs?|ms|miss|mx|dr|prof|herrn?|frau|mme|sra?|name is|name:)\.? $", re.IGNORECASE)
_SENTENCE_START = re.compile(r"(?:^|[.!?:|\n•-])[\s\"'(#>]*$")
_WORD_BEFORE = re.compile(r"(\w+)([ -])$")
_WORD_AFTER = re.compile(r" (\w+)")
_NOT_A_NAME = re.compile(r" (?:you|I|we|it|he|she|they|the|this|that|my|[0-9]+)\b")  # after Will or May
_AUXILIARY = "has|had|is|was|will|would|can|did|does|hat|ist|war"
_ACTS = re.compile(  # what a person does, and a rash does not
    rf"'s\b|\n|$| family\b|(?: (?:{_AUXILIARY}))?(?: been)? "
    r"(?:call|phon|ask|sa[iy]|t[eo]l|c[ao]me|wr[io]te|want|report|"
    r"complain|den[iy]|agree|arriv|visit|live|sign|admitted|discharged|paid)(?:s|e?d|es|ing)?\b"
)
_IS_SUBJECT = re.compile(rf"[,.!?:]| (?:{_AUXILIARY}|and|here|\w+ed|takes|needs|left|went|took)\b")
_GAPS = (" ", ", ")  # between a first and a last name
_LONGEST_QUANTITY = 4  # digits; a longer known number is the same one wherever it stands
_SHORTEST_JOINED = 6  # letters of a first and a last name in one word
_LOOK_BACK = 24  # characters


def mentions_of(words: Words, values: Phrases[Kind], lexicon: Lexicon, detector: Detector) -> Iterator[Finding]:
    """Yield the occurrences, which may overlap. `detector` is REPEAT for the values of the record's own person."""
    text = words.text
    is_own = detector is Detector.REPEAT
    names = []
    for start, end, kind in values.find(words):
        value = text[start:end]
        if kind is Kind.NAME and WORD.fullmatch(value) and not UNSPACED.match(value):
            names.append((start, end))
        elif not (value.isdecimal() and len(value) <= _LONGEST_QUANTITY and is_quantity(text, start, end)):
            yield Finding(start, end, kind, detector)
    names += _other_forms(words, values, lexicon, is_own)
    rare = [(start, end) for start, end in names if not lexicon.is_ordinary(folded(text[start:end]))]
    beside = {end + len(gap) for _, end in rare for gap in _GAPS if text.startswith(gap, end)}
    beside |= {start - len(gap) for start, _ in rare for gap in _GAPS if text.endswith(gap, 0, start)}
    for start, end in names:
        is_full = (start in beside or end in beside) and (
            text[start].isupper() or (is_own and "," not in text[start - 2 : end + 1])
        )
        # In its own record, a first name is the person's wherever it is capitalized, and in all places alike.
        is_first = is_own and text[start:end].istitle() and lexicon.is_given_name(folded(text[start:end]))
        if (
            is_full
            or (is_first and not _NOT_A_NAME.match(text, end))
            or is_used_as_name(text, start, end, lexicon, is_own=is_own)
        ):
            yield Finding(start, end, Kind.NAME, detector)
    yield from (Finding(*span, Kind.LOGIN, detector) for span in _user_names(words, values, is_own))


def _other_forms(words: Words, values: Phrases[Kind], lexicon: Lexicon, is_own: bool) -> Iterator[tuple[int, int]]:
    """Yield the words that are a known name in another spelling or with an ending."""
    for word, key in zip(words.found, words.keys, strict=True) if values.meanings else ():
        if len(key) < 3 or key in values.meanings or key.isdecimal():
            continue
        is_lower = word[0].islower()
        base = values.spellings.base_of(key, shortest_stem=(3 if is_own or not key.isascii() else 5) + 3 * is_lower)
        if values.meanings.get(base) is not Kind.NAME:
            continue
        if lexicon.is_ordinary(base) and key.isascii() == base.isascii():
            is_form = (key.startswith(base) and key.endswith("s")) or not (is_lower or lexicon.is_ordinary(key))
        else:
            is_form = not lexicon.is_ordinary(key) and (not is_lower or len(key) >= (5 if is_own else 7))
        if is_form:
            yield word.span()


def is_used_as_name(text: str, start: int, end: int, lexicon: Lexicon, *, is_own: bool) -> bool:
    """Return whether one word of a known name stands for the person here."""
    word = text[start:end]
    before = text[max(0, start - _LOOK_BACK) : start]
    if _TITLE.search(before) and word not in FUNCTION_WORDS:
        return True
    # In a record about Mr. Quill, "Quill's disease" is his.
    is_his = is_own and (text.startswith("'s ", end) or not lexicon.is_name(folded(word)))
    if text.startswith("'t", end) or (not is_his and is_eponym_or_drug(text, start, end, by_ending=False)):
        return False
    previous = _WORD_BEFORE.search(before)
    has_article = previous is not None and previous[1].lower() in DETERMINERS - {"this", "that", "its"}
    if not lexicon.is_ordinary(folded(word)):
        return is_own or not (word.islower() and has_article) or _ACTS.match(text, end) is not None
    if _NOT_A_NAME.match(text, end) and (_SENTENCE_START.search(before) or not is_own):
        return False
    if word.islower():
        is_full = is_own and with_last_name(text, Finding(start, end, Kind.NAME), lexicon).end > end
        return is_full or is_greeted(text, start, end)
    if previous and previous[2] == "-":
        return len(previous[1]) > 1 and previous[1].istitle()  # a double name, and no X-Ray
    following = _WORD_AFTER.match(text, end)
    if is_own and following and following[1].istitle() and lexicon.may_be_name(folded(following[1])):
        return True
    if _SENTENCE_START.search(before):
        return bool(_ACTS.match(text, end) or (is_own and _IS_SUBJECT.match(text, end)))
    if is_own or text.startswith((" family", "'s "), end):
        return True
    neighbors = [following[1]] if following else []
    neighbors += [previous[1]] if previous and not _SENTENCE_START.search(before[: previous.start()]) else []
    is_heading = any(len(each) > 1 and each[0].isupper() and not lexicon.is_name(folded(each)) for each in neighbors)
    return not has_article and not is_heading


def _user_names(words: Words, values: Phrases[Kind], is_own: bool) -> Iterator[tuple[int, int]]:
    """Yield the words that are made of a known name, such as adalee, aquillfeld or alee77."""
    names = {key for key, kind in values.meanings.items() if kind is Kind.NAME} if is_own else set()
    for index, key in enumerate(words.keys if values.meanings else ()):
        start, end = words.found[index].span()
        if len(key) < _SHORTEST_JOINED or key in values.meanings:
            is_joined = False
        else:
            halves = (f"{key[:cut]} {key[cut:]}" for cut in range(2, min(len(key), _LOOK_BACK) - 1))
            is_joined = any(values.meanings.get(each) is Kind.NAME for each in halves) or (
                len(key) > 7 and key[1:] in names
            )
        if words.text[end : end + 1].isdecimal() and key.isalpha():
            if is_joined or any(name in key and len(key) <= len(name) + (1 if len(name) < 4 else 12) for name in names):
                yield start, words.found[index + 1].end()
        elif is_joined:
            yield start, end
