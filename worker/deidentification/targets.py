"""The places at which a model can be asked for an identifier: those that it cannot copy from the text before them.

An example is given as the model reads it, so every format of a record is treated alike. All of it is pure.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from raflora.worker.deidentification.detection import Search, find_identifiers
from raflora.worker.deidentification.document import document_of
from raflora.worker.deidentification.findings import Edit, Finding, Kind, edited, united
from raflora.worker.deidentification.lexicon import lexicon_of
from raflora.worker.deidentification.phrases import Words
from raflora.worker.deidentification.record_texts import Text
from raflora.worker.deidentification.suspects import may_mention_person, possible_names, short_numbers
from raflora.worker.deidentification.values import Earlier, Value, occurrences_in, phrases_of


@dataclass(frozen=True)
class Part:
    """A stretch of an example's text that is trained as a whole or not at all."""

    text: str
    is_trained: bool


@dataclass(frozen=True)
class Target:
    """The place of a value in an example."""

    value: Value
    part: int
    start: int
    end: int


def targets_in(parts: Sequence[Part], values: Iterable[Value]) -> Iterator[Target]:
    """Yield the first place of each value, in a prompt or in an answer."""
    phrases = phrases_of(values)
    earlier = Earlier()
    for number, part in enumerate(parts):
        for start, end, value in occurrences_in(part.text, phrases):
            if not earlier.holds(value):
                yield Target(value, number, start, end)
            earlier.add(value)


def without_values(part: Part, values: Iterable[Value]) -> str:
    """Return a prompt's text without these values, so that an answer cannot copy them. An answer stays as it is."""
    found = () if part.is_trained else occurrences_in(part.text, phrases_of(values))
    return edited(part.text, [Edit(start, end, "") for start, end, _ in found])


def mentions_person(parts: Sequence[Part], search: Search) -> bool:
    """Return whether an example may be about a person. The kept values are nobody's."""
    document = document_of([Text(("content", n), part.text.strip()) for n, part in enumerate(parts)])
    text = document.content
    lexicon = lexicon_of(search.locale)
    if find_identifiers(document, search, fields=short_numbers(text, lexicon)):
        return True
    kept = united(Finding(start, end, Kind.NAME) for start, end, _ in search.kept.find(Words(text)))
    rest = edited(text, [Edit(each.start, each.end, ";") for each in kept])
    return any(possible_names(rest, (), lexicon)) or may_mention_person(rest, lexicon)
