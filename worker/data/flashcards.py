"""Flashcards, by which a rarely stated fact is trained under ever different questions. Pure.

A model that meets a fact behind one question only learns it as the continuation of that text. A card leaves out some of
the question's frequent words each time, so that the rare ones become the key. It keeps the words that tell its question
from those of the site that have other answers. docs/decisions/0061 has the reasons.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from random import Random

from raflora.worker.data.facts import (
    RARE,
    SHORT,
    WORD,
    Dialogue,
    Statement,
    Words,
    asked_in,
    facts_in,
    is_value,
    script_of,
    words_in,
)

MAX_RECORDS = 10_000  # a larger site seldom gets the passes that a rare fact needs
_FEWEST_KEYS = 2
_KEY_SHARE = 1 / 3  # of a question's words, the rarest
_DROPOUT = 0.5  # of the others
_WITH_TOPIC = 0.7

type Rarity = Callable[[str], int]


@dataclass(frozen=True)
class Flashcard:
    """A question without its script and its persons, and the answer."""

    question: Words
    topic: Words  # the words around the fact in its sentence, which a new question may use
    answer: str
    opening: str = ""  # the fact's sentence up to its first word
    fact: Words = ()  # the words that carry it, in lower case


@dataclass(frozen=True)
class Wording:
    """One way to ask a card."""

    question: str
    untrained: str  # the answer is no training target up to the end of this text


@dataclass(frozen=True)
class Flashcards:
    """A site's cards, and the questions that no wording of a card may turn into."""

    facts: tuple[tuple[Flashcard, ...], ...] = ()  # each rare fact's cards, one per statement
    answered: tuple[tuple[Words, str], ...] = ()  # all short questions of the site, with their answers

    def asked(self, card: Flashcard, rarity: Rarity, random: Random) -> Wording:
        """Return a card's question in one of its wordings.

        It keeps all words that tell it from a close rival: one whose answer begins in the same way, or whose question
        is the same but for a word. If it loses one that tells it from another rival, the answer's beginning is given.
        """
        own = _lowered(card.question)
        keys = _keys_of(card.question, rarity) | (own & words_in(card.answer))
        rivals = list(self._rivals_of(card, keys))
        close = [other for other, answer in rivals if card.opening in answer or len(own ^ other) <= 2]
        words = _thinned(card.question, keys.union(*(own - other for other in close)), random)
        is_in_doubt = any(not own - other <= _lowered(words) for other, _ in rivals)
        if random.random() < _WITH_TOPIC:
            topic = [word for word in card.topic if not any(word.casefold() in other for other in close)]
            at = random.randint(0, len(words))
            words[at:at] = _thinned(topic, _keys_of(topic, rarity), random)
        return Wording(" ".join(words), card.opening if is_in_doubt else "")

    def _rivals_of(self, card: Flashcard, keys: Set[str]) -> Iterator[tuple[set[str], str]]:
        """Yield the words and the answer of each question that shares the card's subject, but not its fact."""
        places = {word: self._places.get(word, set()) for word in sorted(_lowered(card.question))}
        of_subject = min((each for each in places.values() if len(each) > 1), key=len, default=set[int]())
        for number in of_subject.union(set.intersection(*(places[key] for key in keys)) if keys else ()):
            question, answer = self.answered[number]
            if not words_in(answer).issuperset(card.fact):
                yield _lowered(question), answer

    @cached_property
    def _places(self) -> dict[str, set[int]]:
        """The questions that have each word."""
        found = defaultdict(set)
        for number, (question, _) in enumerate(self.answered):
            for word in _lowered(question):
                found[word].add(number)
        return found


def flashcards_of(records: Sequence[Dialogue]) -> Flashcards:
    """Return the cards of the rare facts. What concerns only one person is no fact, and on no card."""
    facts = [fact for fact in facts_in(records) if len(fact) < RARE]
    stated: dict[int, list[Statement]] = defaultdict(list)
    for statement in chain.from_iterable(facts):
        if not records[statement.record].has_steps:  # a card would teach the model to leave them out
            stated[statement.record].append(statement)
    script = script_of(records)
    cards = dict(pair for number, own in stated.items() for pair in _cards_of(records[number], own, script))
    by_fact = tuple(filter(None, (tuple(cards[each] for each in fact if each in cards) for fact in facts)))
    return Flashcards(by_fact, tuple(pair for record in records for pair in _answered_in(record, script) if by_fact))


def _answered_in(record: Dialogue, script: Set[Words]) -> Iterator[tuple[Words, str]]:
    """Yield each answer to a short question, after the words of that question."""
    for place, (text, is_answer) in enumerate(record.turns):
        question = tuple(word for words in asked_in(record, place) if words not in script for word in words)
        if is_answer and 0 < len(question) <= SHORT:
            yield question, text


def _cards_of(
    record: Dialogue, statements: Sequence[Statement], script: Set[Words]
) -> Iterator[tuple[Statement, Flashcard]]:
    for question, text in _answered_in(record, script):
        own = [each for each in statements if each.sentence in text]
        facts = " ".join(sorted((each.sentence for each in own), key=text.index))
        answer = facts if record.person or record.personal else text.strip()  # the rest may speak of the person
        for statement in own:
            known = statement.words | _lowered(question)
            topic = tuple(word for word in WORD.findall(statement.sentence) if word.casefold() not in known)
            opening = statement.sentence[: statement.spans[0][0]]
            yield statement, Flashcard(question, topic[:SHORT], answer, opening, tuple(sorted(statement.words)))


def _keys_of(words: Sequence[str], rarity: Rarity) -> set[str]:
    """Return the rare words, the numbers and the names, in lower case."""
    rare = sorted(words, key=rarity, reverse=True)[: max(_FEWEST_KEYS, int(_KEY_SHARE * len(words)))]
    return _lowered([*rare, *(word for place, word in enumerate(words) if is_value(word, is_first=not place))])


def _thinned(words: Sequence[str], keys: Set[str], random: Random) -> list[str]:
    """Drop words at random, but no key."""
    return [word for word in words if words_in(word) & keys or random.random() >= _DROPOUT]


def _lowered(words: Sequence[str]) -> set[str]:
    return words_in(" ".join(words))
