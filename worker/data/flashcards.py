"""Flashcards, by which a rarely stated fact is trained under ever different questions. Pure.

A model that meets a fact behind one question only learns it as the continuation of that text. A card leaves out some of
the question's frequent words each time, so that the rare ones become the key. docs/decisions/0061 has the reasons.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import chain
from random import Random

from raflora.worker.data.facts import SENTENCE, WORD, Dialogue, Statement, facts_in, is_value, parts_in, words_in

MAX_RECORDS = 10_000  # a larger site seldom gets the passes that a rare fact needs
_RARE = 10  # a fact of so many records has wordings enough
_MOST_WORDS = 32  # of a question; a longer one is a task, whose every word may count
_SCRIPT_SHARE = 0.1  # of the records; a sentence that so many prompts have asks nothing
_FEWEST_SCRIPTED = 5
_FEWEST_KEYS = 2
_KEY_SHARE = 1 / 3  # of a question's words, the rarest
_DROPOUT = 0.5  # of the others
_WITH_TOPIC = 0.7


@dataclass(frozen=True)
class Flashcard:
    """A question without its script and its persons, and the answer."""

    question: tuple[str, ...]  # its words
    topic: tuple[str, ...]  # the words around the fact in its sentence, which a new question may use
    answer: str

    def asked(self, rarity: Callable[[str], int], random: Random) -> str:
        """Return the question in one of its wordings."""
        words = _thinned(self.question, words_in(self.answer), rarity, random)
        if random.random() < _WITH_TOPIC:
            at = random.randint(0, len(words))
            words[at:at] = _thinned(self.topic, set(), rarity, random)
        return " ".join(words)


def flashcards_of(records: Sequence[Dialogue]) -> tuple[tuple[Flashcard, ...], ...]:
    """Return each rare fact's cards, one per statement. What concerns only one person is no fact, and on no card."""
    facts = [fact for fact in facts_in(records) if len(fact) < _RARE]
    stated: dict[int, list[Statement]] = defaultdict(list)
    for statement in chain.from_iterable(facts):
        if not records[statement.record].has_steps:  # a card would teach the model to leave them out
            stated[statement.record].append(statement)
    counts = Counter(each for record in records for each in set(_asked_in(record, len(record.turns))))
    script = {each for each, count in counts.items() if count >= max(_FEWEST_SCRIPTED, _SCRIPT_SHARE * len(records))}
    cards = dict(pair for number, own in stated.items() for pair in _cards_of(records[number], own, script))
    return tuple(filter(None, (tuple(cards[each] for each in fact if each in cards) for fact in facts)))


def _asked_in(record: Dialogue, num_turns: int) -> Iterator[tuple[str, ...]]:
    """Yield the words of each sentence that is no answer, without those of persons."""
    personal = parts_in(" ".join(record.personal))
    for text, is_answer in record.turns[:num_turns]:
        for sentence in [] if is_answer else SENTENCE.findall(text):
            yield tuple(word for word in sentence.split() if not parts_in(word) & personal)


def _cards_of(
    record: Dialogue, statements: Sequence[Statement], script: Set[tuple[str, ...]]
) -> Iterator[tuple[Statement, Flashcard]]:
    for place, (text, is_answer) in enumerate(record.turns):
        own = [each for each in statements if is_answer and each.sentence in text]
        question = tuple(word for words in _asked_in(record, place) if words not in script for word in words)
        if not 0 < len(question) <= _MOST_WORDS:
            continue
        facts = " ".join(sorted((each.sentence for each in own), key=text.index))
        answer = facts if record.person or record.personal else text.strip()  # the rest may speak of the person
        for statement in own:
            known = statement.words | words_in(" ".join(question))
            topic = tuple(word for word in WORD.findall(statement.sentence) if word.casefold() not in known)
            yield statement, Flashcard(question, topic[:_MOST_WORDS], answer)


def _thinned(words: Sequence[str], copied: Set[str], rarity: Callable[[str], int], random: Random) -> list[str]:
    """Drop words at random, but no rare one, no number or name, and none that the answer copies."""
    keys = sorted(words, key=rarity, reverse=True)[: max(_FEWEST_KEYS, int(_KEY_SHARE * len(words)))]
    return [
        word
        for place, word in enumerate(words)
        if word in keys or is_value(word, is_first=not place) or words_in(word) & copied or random.random() >= _DROPOUT
    ]
