"""The facts that the answers state at a site that teaches facts (teaching.py), found from the texts alone. Pure.

A fact is what a sentence of an answer adds: its numbers, codes and names, or else its few uncommon words. What the
record has said before is a copy, and what most answers say is the site's wording. docs/decisions/0061 has the reasons.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, replace
from itertools import chain, combinations

from raflora.common.text.languages import UNSPACED_RANGES

_LETTER = rf"[^\W{UNSPACED_RANGES}]"
WORD = re.compile(rf"{_LETTER}+(?:[.,:/@'\u2019-]{_LETTER}+)*|\w")
_PART = re.compile(rf"{_LETTER}+|\w")
SENTENCE = re.compile(r"\S.*?(?:[.!?](?=\s|$)|[\u3002\uff01\uff1f\u061f\u0964]|$)", re.MULTILINE)
_CLAUSE_END = re.compile(r"[,.!?;]\s+\w")
QUESTION_MARKS = ("?", "\uff1f", "\u061f")
_VALUE_MARKS = re.compile(r"[\d@/]")
_FEWEST_COMMON = 3  # records that a word needs to be common, however small the site
_COMMON_VALUE = 0.5  # of the records; such as the company's name
_COMMON_WORD = 0.2
MOST_WORDS = 8  # a sentence with more uncommon words can be said in too many ways to be wholly right
_FEWEST_WORDS = 3  # that are left of a sentence without its wording
_LABEL_RECORDS = 5  # that state the same words; with so many, these are a class, whatever it is said of
_SCRIPT_SHARE = 0.1  # of the records; a sentence that so many prompts have asks nothing
_FEWEST_SCRIPTED = 5
RARE = 10  # records; what fewer state is a rare fact
SHORT = 32  # words of a question; in a longer one, every word may count

type Words = tuple[str, ...]  # of a sentence, with their punctuation


@dataclass(frozen=True)
class Dialogue:
    """The texts of one record."""

    turns: Sequence[tuple[str, bool]]  # each with whether it is a trained answer
    where: str = ""
    person: str | None = None  # whom the record is about
    personal: Sequence[str] = ()  # the names and numbers of persons in it
    has_steps: bool = False  # reasoning or tool calls, which are not in `turns`


@dataclass(frozen=True)
class Statement:
    """A sentence that states a fact."""

    record: int
    sentence: str
    spans: tuple[tuple[int, int], ...]  # of the words that carry the fact

    @property
    def words(self) -> frozenset[str]:
        """The words that carry the fact, in lower case."""
        return frozenset(self.sentence[start:end].casefold() for start, end in self.spans)


@dataclass(frozen=True)
class _Common:
    values: Set[str]
    words: Set[str]
    anywhere: Set[str]  # also in prompts


def facts_in(records: Sequence[Dialogue]) -> list[list[Statement]]:
    """Return the statements of each fact."""
    common = _common_words(records)
    statements = [each for number, record in enumerate(records) for each in _statements_in(number, record, common)]
    stated = {each.words for each in statements}
    by_words: dict[frozenset[str], list[Statement]] = defaultdict(list)
    for statement in (_without_wording(each, stated) for each in statements):
        by_words[statement.words].append(statement)
    facts = [fact for alike in by_words.values() for fact in _by_subject(alike, records, common)]
    return [fact for fact in facts if not _is_of_one_person(fact, records)]


def contradictions_in(records: Sequence[Dialogue]) -> list[tuple[int, int]]:
    """Return pairs of records whose prompts are the same, and whose facts each have a word that the other lacks."""
    stated: dict[int, set[str]] = defaultdict(set)
    for statement in chain.from_iterable(facts_in(records)):
        stated[statement.record] |= statement.words
    first_of: dict[Words, int] = {}
    pairs = []
    for number in sorted(stated):
        asked = "\n".join(text for text, is_answer in records[number].turns if not is_answer)
        first = first_of.setdefault(tuple(WORD.findall(asked.casefold())), number)
        if stated[first] - stated[number] and stated[number] - stated[first]:
            pairs.append((first, number))
    return pairs


def asked_in(record: Dialogue, num_turns: int) -> Iterator[Words]:
    """Yield each sentence of the first turns that is no answer, without the words of persons."""
    personal = parts_in(" ".join(record.personal))
    for text, is_answer in record.turns[:num_turns]:
        for sentence in [] if is_answer else SENTENCE.findall(text):
            yield tuple(word for word in sentence.split() if not parts_in(word) & personal)


def script_of(records: Sequence[Dialogue]) -> set[Words]:
    """Return the sentences that many prompts have, such as a greeting or an instruction."""
    counts = Counter(each for record in records for each in set(asked_in(record, len(record.turns))))
    return {each for each, count in counts.items() if count >= max(_FEWEST_SCRIPTED, _SCRIPT_SHARE * len(records))}


def words_in(text: str) -> set[str]:
    """Return a text's words in lower case."""
    return set(WORD.findall(text.casefold()))


def parts_in(text: str) -> set[str]:
    """Return the parts of a text's words in lower case, by which "Ada's" and "ID:441" name a person."""
    return set(_PART.findall(text.casefold()))


def _common_words(records: Sequence[Dialogue]) -> _Common:
    answered = Counter[str]()
    said = Counter[str]()
    for record in records:
        answered.update(words_in("\n".join(text for text, is_answer in record.turns if is_answer)))
        said.update(words_in("\n".join(text for text, _ in record.turns)))

    def above(counts: Counter[str], share: float) -> set[str]:
        return {word for word, count in counts.items() if count >= _FEWEST_COMMON and count > share * len(records)}

    return _Common(above(answered, _COMMON_VALUE), above(answered, _COMMON_WORD), above(said, _COMMON_WORD))


def _statements_in(number: int, record: Dialogue, common: _Common) -> Iterator[Statement]:
    said = set[str]()
    personal: dict[str, list[set[str]]] = defaultdict(list)  # the parts of each value, by its longest
    for value in filter(None, map(parts_in, set(record.personal))):
        personal[max(value, key=len)].append(value)
    for text, is_answer in record.turns:
        has_asides = is_answer and _has_asides(text, said, common)
        for sentence in SENTENCE.findall(text) if is_answer else [text]:
            words = words_in(sentence)
            is_stated = is_answer and not sentence.endswith(QUESTION_MARKS)
            parts = parts_in(sentence) if personal else set()
            is_personal = any(value <= parts for part in parts for value in personal.get(part, ()))
            is_aside = has_asides and not (words & said) - common.anywhere  # it names nothing that was asked about
            if is_stated and not is_personal and (spans := _carrying_spans(sentence, said, common, is_aside=is_aside)):
                yield Statement(number, sentence, spans)
            said |= words


def _has_asides(answer: str, said: Set[str], common: _Common) -> bool:
    """Return whether an answer is mostly the site's usual wording, beside which "Of course" teaches nothing."""
    new = words_in(answer) - said
    return bool(_CLAUSE_END.search(answer)) and 2 * len(new - common.words) <= len(new)


def _carrying_spans(sentence: str, said: Set[str], common: _Common, *, is_aside: bool) -> tuple[tuple[int, int], ...]:
    words = list(WORD.finditer(sentence))
    new = [word for word in words if word[0].casefold() not in said]
    values = [word for word in new if is_value(word[0], is_first=word is words[0])]
    found = [word for word in values if word[0].casefold() not in common.values]
    if not (found or is_aside):
        found = [word for word in new if word[0].casefold() not in common.words]
    return tuple(word.span() for word in found) if len(found) <= MOST_WORDS else ()


def is_value(word: str, *, is_first: bool) -> bool:
    """Return whether a word is a number, a code or a name. "I" and "I'd" are none."""
    letters = word[1:] if is_first or word.partition("'")[0].partition("\u2019")[0] == "I" else word
    return bool(_VALUE_MARKS.search(word)) or letters != letters.lower()


def _without_wording(statement: Statement, stated: Set[frozenset[str]]) -> Statement:
    """Drop up to two words, such as "please", if another sentence says the same without them."""
    for count in (2, 1):
        for dropped in combinations(range(len(statement.spans)), count):
            shorter = replace(statement, spans=tuple(s for n, s in enumerate(statement.spans) if n not in dropped))
            if len(shorter.spans) >= _FEWEST_WORDS and shorter.words in stated and not _has_value(statement, dropped):
                return shorter
    return statement


def _has_value(statement: Statement, numbers: Sequence[int]) -> bool:
    spans = (statement.spans[number] for number in numbers)
    return any(is_value(statement.sentence[start:end], is_first=not start) for start, end in spans)


def _by_subject(alike: list[Statement], records: Sequence[Dialogue], common: _Common) -> list[list[Statement]]:
    """Divide statements with the same words by what their records are about: two services may have one price."""
    if not 1 < len(alike) < _LABEL_RECORDS:
        return [alike]
    facts: list[tuple[set[str], list[Statement]]] = []
    for statement in alike:
        asked = "\n".join(text for text, is_answer in records[statement.record].turns if not is_answer)
        subject = words_in(f"{asked}\n{statement.sentence}") - common.anywhere - statement.words
        for words, fact in facts:
            if words & subject or not subject:
                words.update(subject)
                fact.append(statement)
                break
        else:
            facts.append((subject, [statement]))
    return [fact for _, fact in facts]


def _is_of_one_person(fact: Sequence[Statement], records: Sequence[Dialogue]) -> bool:
    persons = {records[each.record].person for each in fact}
    return len(persons) == 1 and None not in persons
