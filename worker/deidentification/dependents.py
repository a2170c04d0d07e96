"""What an answer makes of the replaced values of its prompt, so that the record stays true. All of it is pure.

What is certainly made of one follows its replacement: a quoted part, or initials. What may be made of one is no
training target: a short part, a month's name, or an offset that has moved. An answer that may have the name in another
script cannot stay true, so its record is left out.
"""

import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import date
from functools import cached_property
from itertools import groupby, pairwise

from raflora.worker.deidentification.calendar_words import asks_for_a_part, may_write_part, states_interval
from raflora.worker.deidentification.dates import calendar_parts, dates_in
from raflora.worker.deidentification.document import Document
from raflora.worker.deidentification.findings import UNSPACED, WORD, Detector, Edit, Finding, Kind, edited, folded
from raflora.worker.deidentification.lexicon import Lexicon
from raflora.worker.deidentification.names import name_parts
from raflora.worker.deidentification.numbers import has_unit, is_owned, is_quantity
from raflora.worker.deidentification.phrases import Phrases, Words, key_of
from raflora.worker.deidentification.scripts import LATIN, script_of
from raflora.worker.deidentification.spellings import consonants_of
from raflora.worker.deidentification.surrogates import Surrogates, in_case_of
from raflora.worker.deidentification.values import DEPENDENT, alone
from raflora.worker.deidentification.word_lists import FUNCTION_WORDS

_SHORTEST = 3  # characters; a shorter text equals a part of a value by chance
_LETTERS = re.compile(r"(?<![\w'])[^\W\d_](?:(?:\. ?|[ -])[^\W\d_](?![\w']))+|[^\W\d_]+")  # L. F. is one word
_NUMBER = re.compile(r"\d{1,18}")
_WORD_BEFORE = re.compile(r"([^\W\d_]+) ?$")
_WORD_AFTER = re.compile(r"(\.? ?)([^\W\d_]+)")
_LONGEST_WORD = 24  # characters
_NICKNAME_ENDING = 2  # letters, as in Laurie


@dataclass(frozen=True)
class Replacement:
    """A finding with the edits of its words."""

    finding: Finding
    edits: Sequence[Edit]

    def new_text(self, content: str) -> str:
        """Return what stands in the finding's place."""
        start = self.finding.start
        inside = [Edit(edit.start - start, edit.end - start, edit.text) for edit in self.edits]
        return edited(content[start : self.finding.end], inside)


@dataclass(frozen=True)
class Exchange:
    """A record's document, divided into prompts and answers, with its replacements in order."""

    document: Document
    is_answer: Sequence[bool]  # for each text
    replacements: Sequence[Replacement]
    surrogates: Surrogates
    lexicon: Lexicon
    is_true: bool = True  # False: words of an answer were replaced that may be no name

    @cached_property
    def words(self) -> Words:
        """The words of the document."""
        return Words(self.document.content)

    @cached_property
    def given(self) -> list[Replacement]:
        """The replacements in the prompts."""
        return [each for each in self.replacements if not self.is_said(each.finding.start)]

    @cached_property
    def given_keys(self) -> set[str]:
        """The words of the prompts that stay. An answer that holds one has copied it."""
        found = (word for word in self.words.found if not self.is_said(word.start()) and not self.at(word.start()))
        return {folded(word[0]) for word in found}

    @cached_property
    def given_days(self) -> set[date]:
        """The days of the prompts that move."""
        dates = (self.text_of(each) for each in self.given if each.finding.kind is Kind.DATE)
        return set(filter(None, map(self.surrogates.shift.day_of, dates)))

    @cached_property
    def prompt(self) -> str:
        """The folded text of the prompts, without the replaced values."""
        text = edited(self.document.content, [Edit(*_span_of(each), _blank(each)) for each in self.given])
        ranges = (self.document.range_of(index) for index, is_answer in enumerate(self.is_answer) if not is_answer)
        return folded("\n".join(text[start:end] for start, end in ranges))

    @cached_property
    def date_parts(self) -> set[int]:
        """The days, months and years of the prompts' dates that move."""
        dates = (self.text_of(each) for each in self.given if each.finding.kind is Kind.DATE)
        return {part for value in dates for reading in calendar_parts(value) for _, part in reading}

    @cached_property
    def own_words(self) -> list[re.Match[str]]:
        """The words of the answers that are neither replaced nor copied."""
        found = (word for word in self.words.found if self.is_said(word.start()) and not self.at(word.start()))
        in_texts = (word for word in found if word.end() <= self._range_at(word.start())[1])  # and in no key
        return [word for word in in_texts if folded(word[0]) not in self.given_keys]

    @cached_property
    def changed_words(self) -> dict[str, tuple[str, Kind]]:
        """The new text and the kind of each replaced word of the prompts, by its key."""
        text = self.document.content
        found = ((edit, each.finding.kind) for each in self.given for edit in each.edits)
        return {folded(text[edit.start : edit.end]): (edit.text, kind) for edit, kind in found}

    def is_said(self, position: int) -> bool:
        """Return whether a position is in an answer."""
        return self.is_answer[self.document.index_at(position)]

    def at(self, position: int) -> Replacement | None:
        """Return the replacement that covers a position."""
        index = bisect_right(self.replacements, position, key=lambda each: each.finding.start)
        return self.replacements[index - 1] if index and position < self.replacements[index - 1].finding.end else None

    def text_of(self, each: Replacement) -> str:
        """Return the original value."""
        return self.document.content[each.finding.start : each.finding.end]

    def new_word(self, word: re.Match[str]) -> str:
        """Return a word as it is after the replacements."""
        covering = self.at(word.start()) or self.at(word.end() - 1)
        edits = [edit for edit in covering.edits if word.start() <= edit.start < word.end()] if covering else []
        return Replacement(Finding(*word.span(), Kind.NAME), edits).new_text(self.document.content)

    def _range_at(self, position: int) -> tuple[int, int]:
        return self.document.range_of(self.document.index_at(position))


def completed(exchange: Exchange) -> Exchange:
    """Add the replacements of all that is made of a replaced value."""
    for derive in (_quotations, _parts, _initials, _respellings, _other_scripts):
        if new := sorted(set(derive(exchange)), key=lambda each: each.finding):
            new = [new[0], *(each for before, each in pairwise(new) if before.finding.end <= each.finding.start)]
            covered = {at for each in new for at in range(each.finding.start, each.finding.end)}
            old = [each for each in exchange.replacements if covered.isdisjoint(range(*_span_of(each)))]
            exchange = replace(exchange, replacements=sorted([*old, *new], key=lambda each: each.finding))
            exchange = replace(exchange, is_true=derive is not _other_scripts)
    return exchange


def withheld_in(exchange: Exchange, written: str) -> list[tuple[str, str]]:
    """Return the record's `Row.withheld`. `written` has all of its new cells, also the numbers that no text holds."""
    text = exchange.document.content
    answered = (each for each in exchange.replacements if exchange.is_said(each.finding.start))
    taught = [
        each for each in answered if each.finding.kind is Kind.DATE and _follows(exchange, exchange.text_of(each))
    ]
    invented = [
        (each.new_text(text), each.finding.kind) for each in exchange.replacements if each.edits and each not in taught
    ]
    rest = written
    for new in sorted({each.new_text(text) for each in exchange.replacements}, key=len, reverse=True):
        rest = alone(new).sub(" ", rest) if _NUMBER.search(new) else rest
    numbers = _NUMBER.findall(rest)
    doubted = {*_doubted_words(exchange), *_doubted_numbers(exchange, numbers), *_moved_offsets(exchange, written)}
    doubted.update(_doubted_calendar(exchange, rest))
    return [*invented, *((each, DEPENDENT) for each in sorted(doubted) if alone(each).search(written))]


def _quotations(exchange: Exchange) -> Iterator[Replacement]:
    """Treat an answer's field that quotes the prompt like the quoted words, whichever of them a detector has marked."""
    document = exchange.document
    text = document.content
    fields = defaultdict[str, list[tuple[int, int]]](list)
    for index in (index for index, is_answer in enumerate(exchange.is_answer) if is_answer):
        fields[key_of(document.text_at(index))].append(document.range_of(index))
    places = defaultdict[str, list[list[re.Match[str]]]](list)
    for start, end, key in Phrases({key: key for key in fields if len(key) >= _SHORTEST}).find(exchange.words):
        if not exchange.is_said(start):
            places[key].append(list(WORD.finditer(text, start, end)))
    for key, quoted in places.items():
        changed = [words for words in quoted if any(exchange.at(word.start()) for word in words)]
        for field in (list(WORD.finditer(text, *span)) for span in fields[key]):
            if changed == quoted:
                yield from _copied(exchange, quoted[0], field)
            elif not changed and all(exchange.at(word.start()) for word in field):
                yield from (each for words in quoted for each in _copied(exchange, field, words))


def _copied(
    exchange: Exchange, source: Sequence[re.Match[str]], target: Sequence[re.Match[str]]
) -> Iterator[Replacement]:
    """Yield the replacement that makes some words read like the same ones elsewhere, unless they do already."""
    if len(source) != len(target):
        return
    new = [in_case_of(word[0], exchange.new_word(other)) for word, other in zip(target, source, strict=True)]
    edits = tuple(Edit(*word.span(), text) for word, text in zip(target, new, strict=True) if text != word[0])
    if edits and list(map(folded, new)) != [folded(exchange.new_word(word)) for word in target]:
        kind = next(each.finding.kind for word in source if (each := exchange.at(word.start())))
        yield Replacement(Finding(target[0].start(), target[-1].end(), kind, Detector.DERIVED), edits)


def _parts(exchange: Exchange) -> Iterator[Replacement]:
    """Replace the town of an address and the digits of a number where an answer has them alone."""
    text = exchange.document.content
    numbers = [key_of(exchange.text_of(each)) for each in exchange.given if each.finding.kind is not Kind.DATE]
    for word in (word for word in exchange.own_words if len(word[0]) > _SHORTEST):
        new, kind = exchange.changed_words.get(folded(word[0]), ("", Kind.NUMBER))
        finding = Finding(*word.span(), kind, Detector.DERIVED)
        if word[0].isdecimal():
            if any(word[0] in number for number in numbers) and not is_quantity(text, *word.span()):
                edits = [Edit(*word.span(), new)] if new else exchange.surrogates.edits(text, finding)
                yield Replacement(finding, tuple(edits))
        elif kind is Kind.ADDRESS and (word[0].istitle() or not exchange.lexicon.is_ordinary(folded(word[0]))):
            yield Replacement(finding, (Edit(*word.span(), in_case_of(word[0], new)),))


def _initials(exchange: Exchange) -> Iterator[Replacement]:
    """Replace L.F., LF, lfinch and F-I-N-C-H, and the initial in L. Finch."""
    text = exchange.document.content
    forms = dict(
        form for each in exchange.replacements if each.finding.kind is Kind.NAME for form in _forms(each, text)
    )
    own = {word.start() for word in exchange.own_words}
    for word in _LETTERS.finditer(text) if forms else ():
        parts = list(WORD.finditer(text, *word.span()))
        if any(exchange.at(part.start()) for part in parts):
            continue
        key = folded("".join(part[0] for part in parts))
        finding = Finding(*word.span(), Kind.NAME, Detector.DERIVED)
        if len(word[0]) == 1:
            near = (exchange.at(word.end() + 2), exchange.at(word.start() - 2), exchange.at(word.start() - 3))
            is_initial = word[0].isupper() and text.startswith(".", word.end()) and key in {form[0] for form in forms}
            if is_initial and any(each and each.finding.kind is Kind.NAME for each in near):
                yield Replacement(finding, tuple(exchange.surrogates.edits(text, finding)))
        elif len(new := forms.get(key, "")) == len(key) and not own.isdisjoint(part.start() for part in parts):
            if parts[1:]:
                pairs = zip(parts, new, strict=False)
                yield Replacement(finding, tuple(Edit(*part.span(), in_case_of(part[0], own)) for part, own in pairs))
            elif word[0].isupper() or (len(key) > _SHORTEST and not exchange.lexicon.is_ordinary(key)):
                yield Replacement(finding, (Edit(*word.span(), in_case_of(word[0], new)),))


def _forms(name: Replacement, text: str) -> Iterator[tuple[str, str]]:
    """Yield what is made of a name's parts and their first letters, before and after the replacement."""
    parts = [(folded(text[edit.start : edit.end]), folded(edit.text)) for edit in name.edits]
    initials = [(old[0], new[0]) for old, new in parts]
    joined = [[part] for part in parts]
    if parts[1:]:
        joined += [initials, [initials[0], initials[-1]], [initials[0], parts[-1]], [parts[0], initials[-1]]]
    for pieces in (*joined, *(each[::-1] for each in joined)):
        yield "".join(old for old, _ in pieces), "".join(new for _, new in pieces)


def _respellings(exchange: Exchange) -> Iterator[Replacement]:
    """Replace the unknown capitalized words that have the consonants of a replaced name.

    One word may have them by chance, so it needs another such word beside it, or a letter outside of ASCII.
    """
    text = exchange.document.content
    names = {consonants_of(key) for key, (_, kind) in exchange.changed_words.items() if kind is Kind.NAME}
    own = {word.start() for word in exchange.own_words}

    def is_alike(word: re.Match[str]) -> bool:
        if not (word.start() in own and word[0].istitle() and script_of(word[0][0]) == LATIN):
            return False
        consonants = consonants_of(word[0])
        return len(consonants) > 1 and consonants in names and not _is_known(exchange, folded(word[0]))

    for is_name, run in groupby(exchange.words.found, is_alike):
        words = list(run)
        if is_name and (words[1:] or not words[0][0].isascii()):
            for finding in (Finding(*word.span(), Kind.NAME, Detector.DERIVED) for word in words):
                yield Replacement(finding, tuple(exchange.surrogates.edits(text, finding)))


def _other_scripts(exchange: Exchange) -> Iterator[Replacement]:
    """Replace every word of the answers that may be a name or an address of the prompts in another script.

    In a script without capitals, that is every word.
    """
    text = exchange.document.content
    named = [each for each in exchange.replacements if each.finding.kind in (Kind.NAME, Kind.ADDRESS)]
    uncopied = Counter[str]()
    for each in named:
        count = -_is_in_running_text(text, each.finding) if exchange.is_said(each.finding.start) else 1
        for part in name_parts(exchange.text_of(each)):
            uncopied[folded(part)] += count
    scripts = {script_of(key[0]) for key in +uncopied}
    own = {word.start() for word in exchange.own_words}

    def may_be_name(word: re.Match[str]) -> bool:
        if not word[0][0].isalpha() or scripts <= {script_of(word[0][0])} or exchange.at(word.start()):
            return False
        if word[0].lower() == word[0].upper():
            return exchange.is_said(word.start())
        return (
            word.start() in own
            and word[0].istitle()
            and len(word[0]) > 1
            and exchange.lexicon.may_be_name(folded(word[0]))
        )

    for is_doubted, run in groupby(exchange.words.found, may_be_name):
        words = list(run)
        whole = Finding(words[0].start(), words[-1].end(), Kind.NAME, Detector.DERIVED)
        for finding in exchange.document.lines_of(whole) if is_doubted else ():
            yield Replacement(finding, tuple(exchange.surrogates.edits(text, finding)))


def _is_in_running_text(text: str, copy: Finding) -> bool:
    """Return whether a copy is joined to a script without spaces. One that is set off may explain a transliteration."""
    before = text[copy.start - 1 : copy.start]
    is_joined = bool(UNSPACED.match(text, copy.end)) and (before in "\n。" or bool(UNSPACED.match(before)))
    return is_joined and not re.search("[·・]", text)  # which divide a transliterated name


def _follows(exchange: Exchange, value: str) -> bool:
    """Return whether a date is a stated number of days from one of the prompt, so that it stays right as both move."""
    day = exchange.surrogates.shift.day_of(value)
    return day is not None and any(states_interval(exchange.prompt, given=one, day=day) for one in exchange.given_days)


def _doubted_words(exchange: Exchange) -> Iterator[str]:
    """Yield a replaced word or its short form, as Chris is of Christopher, and a kept date that may follow too."""
    names = [key for key, (_, kind) in exchange.changed_words.items() if kind is Kind.NAME]
    for word in exchange.own_words:
        key = folded(word[0])
        is_rare = not exchange.lexicon.is_ordinary(key)
        stem = key[: max(_SHORTEST, len(key) - _NICKNAME_ENDING)]
        is_form = any(name.startswith(stem) or (len(name) > _SHORTEST and key.startswith(name)) for name in names)
        if (is_form and is_rare and word[0].istitle()) or (
            key in exchange.changed_words and (is_rare or word[0].istitle())
        ):
            yield word[0]
    for written in dates_in(exchange.document.content, with_partial=True):
        if exchange.given_days and not exchange.at(written.start()) and folded(written[0]) not in exchange.prompt:
            yield written[0]


def _doubted_numbers(exchange: Exchange, numbers: Sequence[str]) -> Iterator[str]:
    """Yield the parts of replaced numbers. Any number may be computed from one without an owner."""
    text = exchange.document.content
    is_operand = bool(exchange.given) and all(
        each.finding.kind is Kind.NUMBER and not is_owned(text, each.finding.start) for each in exchange.given
    )
    digits = [key for key, (_, kind) in exchange.changed_words.items() if key.isdecimal() and kind is not Kind.DATE]
    for number in set(numbers) - exchange.given_keys:
        is_part = number in digits or (len(number) >= _SHORTEST and any(number in each for each in digits))
        if is_operand or is_part:
            yield number


def _doubted_calendar(exchange: Exchange, rest: str) -> Iterator[str]:
    """Yield what may write a part of a moved date. `rest` has the new cells without the replaced values.

    That is a month's name, an ordinal, and a number that counts nothing, with the unknown words beside it, which may
    name the month in any language. If the prompt asks for such a part, it is every word that is not copied.
    """
    if not (parts := exchange.date_parts):
        return
    is_asked = asks_for_a_part(exchange.prompt)
    for word in exchange.own_words:
        key = folded(word[0])
        if (is_asked and key not in FUNCTION_WORDS) or (may_write_part(key, parts) and word[0] != "may"):
            yield from (word[0], *re.findall(rf"\b{re.escape(word[0])}\d+", rest))
    for number in _NUMBER.finditer(rest):
        if number[0] in exchange.given_keys or not (is_asked or int(number[0]) in parts):
            continue
        after = _WORD_AFTER.match(rest, number.end())
        if is_asked or not (has_unit(rest, number.end()) or (after and _is_counted(exchange, after))):
            before = _WORD_BEFORE.search(rest, max(0, number.start() - _LONGEST_WORD), number.start())
            beside = [found[found.re.groups] for found in (before, after) if found]
            yield from (number[0], *(word for word in beside if not _is_known(exchange, folded(word))))
            yield from (number[0] + after[2],) if after and not after[1] else ()  # as 3rd is


def _is_counted(exchange: Exchange, after: re.Match[str]) -> bool:
    """Return whether the word after a number is a thing that it counts."""
    word = after[2]
    is_noun = _is_known(exchange, word) or (word.isascii() and word.endswith("s"))
    return after[1] == " " and word.islower() and is_noun and word not in FUNCTION_WORDS


def _is_known(exchange: Exchange, key: str) -> bool:
    return key in exchange.given_keys or key in FUNCTION_WORDS or exchange.lexicon.is_ordinary(key)


def _moved_offsets(exchange: Exchange, written: str) -> Iterator[str]:
    """Yield the pairs of numbers that enclose words of a prompt, after a replacement of another length."""
    document = exchange.document
    by_text = document.edits_by_text(edit for each in exchange.given for edit in each.edits)
    for text, edits in zip(document.texts, by_text, strict=True):
        if moved := [edit.start for edit in edits if len(edit.text) != edit.end - edit.start]:
            words = [*WORD.finditer(text.value), *re.finditer(r"\S+", text.value)]
            starts = {word.start() for word in words}
            ends = {word.end() for word in words}
            for start, end in map(sorted, pairwise(map(int, _NUMBER.findall(written)))):
                if start in starts and end in ends:
                    yield from (str(offset) for offset in (start, end) if offset > moved[0])


def _blank(each: Replacement) -> str:
    return ";" * (each.finding.end - each.finding.start)


def _span_of(each: Replacement) -> tuple[int, int]:
    return each.finding.start, each.finding.end
