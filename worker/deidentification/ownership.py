"""Which values are the organization's own: those that it says to several different persons. All of it is pure.

Only the organization's statements count, so no number becomes public because many persons ask about it. Records that
share an ID, a surname or a number are one person's, however many they are.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from raflora.worker.deidentification.evidence import Mention, Subject
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.lexicon import Lexicon

SEVERAL = 3  # persons
_LARGE_FILE = 20  # records; in a smaller file, most records may be about one person
_SHORT = 5  # characters of a number that different persons have by chance
_PRODUCT_WORDS = frozenset({"plus", "premium", "pro", "basic", "deluxe"})

type Sighting = tuple[Mention, Subject]


@dataclass
class Usage:
    """What all records show together. It grows with their vocabulary."""

    num_records: int = 0
    nouns: Counter[str] = field(default_factory=Counter)  # the records in which each is one of `Subject.nouns`
    contexts: Counter[tuple[Kind, str]] = field(default_factory=Counter)  # the mentions near each word; "" is near all
    speakers: set[str] = field(default_factory=set)  # the keys of the names with which answers introduce themselves
    shared: set[str] = field(default_factory=set)  # the keys of the organization's values, as far as they are known

    def add(self, mentions: Iterable[Mention], subject: Subject) -> None:
        """Count a record."""
        self.num_records += 1
        self.nouns.update(subject.nouns)
        for each in mentions:
            if each.kind is Kind.NAME and each.is_speaker and not each.is_given:
                self.speakers.add(each.key)
            if _may_coincide(each):
                self.contexts.update((each.kind, word) for word in ("", *each.context))

    def is_widespread(self, count: int) -> bool:
        """Return whether so many records are most of a large file."""
        return self.num_records >= _LARGE_FILE and 2 * count > self.num_records


@dataclass(frozen=True)
class _Person:
    """Two records are one person's if the marks of either are among the words of the other."""

    marks: frozenset[str]
    words: frozenset[str]  # the marks, and the first names, which different persons share


def is_shared(sample: Sequence[Sighting], num_records: int, usage: Usage, lexicon: Lexicon) -> bool:
    """Decide on a value by a sample of the records that hold it. The shared names must be in `usage.shared`."""
    if any(mention.is_listed for mention, _ in sample):
        return False
    said = [(mention, subject) for mention, subject in sample if not (mention.is_given or mention.is_theirs)]
    if len(said) < SEVERAL:
        return False
    if said[0][0].kind is Kind.NAME:
        return _is_shared_name(said, num_records, usage, lexicon)
    if _may_coincide(said[0][0]) and not _has_own_context(said, num_records / len(sample), usage):
        return False
    persons = [_person_in(subject, mention, usage) for mention, subject in said]
    return _num_persons(said, persons, usage, usage.is_widespread(num_records)) >= SEVERAL


def looks_personal(key: str, lexicon: Lexicon) -> bool:
    """Return whether a name has a known part or several unknown ones, unlike most names of companies and products."""
    parts = [part for part in key.split() if part not in lexicon.common]
    return any(map(lexicon.is_name, parts)) or len(parts) == len(key.split()) > 1


def _is_shared_name(said: Sequence[Sighting], num_records: int, usage: Usage, lexicon: Lexicon) -> bool:
    """A patient can be named to several nurses, so a name must also be a company's, a product's or an employee's."""
    key = said[0][0].key
    first, *rest = key.split()
    is_rarely_found = 2 * sum(mention.is_found for mention, _ in said) < len(said) and not lexicon.is_given_name(first)
    is_thing = is_rarely_found or bool(rest and (rest[-1] in _PRODUCT_WORDS or not lexicon.may_be_name(rest[-1])))
    is_professional = any(mention.has_profession for mention, _ in said)
    is_speaker = key in usage.speakers
    is_widespread = usage.is_widespread(num_records)
    strangers = [(mention, subject) for mention, subject in said if not _has_namesake(key, subject)]
    persons = [_named_person_in(subject) for _, subject in strangers]
    if is_thing or is_professional or (is_speaker and not rest):
        return _num_persons(strangers, persons, usage, is_widespread) >= SEVERAL
    may_be_shared = is_speaker or is_widespread or not looks_personal(key, lexicon)
    return may_be_shared and _num_different(filter(None, persons)) >= SEVERAL


def _has_namesake(key: str, subject: Subject) -> bool:
    """Return whether the record's person has the name's last word too, as a relative does."""
    return any(key.rsplit(maxsplit=1)[-1] in name.split() for name, is_given in subject.names if is_given)


def _may_coincide(mention: Mention) -> bool:
    return mention.kind is Kind.DATE or (mention.key.isdecimal() and len(mention.key) <= _SHORT)


def _has_own_context(said: Sequence[Sighting], scale: float, usage: Usage) -> bool:
    """Return whether most mentions have a word that mostly goes with this value, as "prices" but not "admitted"."""
    kind = said[0][0].kind
    counts = Counter(word for mention, _ in said for word in ("", *mention.context))
    own = {word for word, count in counts.items() if count > 1 and 2 * scale * count > usage.contexts[kind, word]}
    return 2 * sum(not own.isdisjoint(("", *mention.context)) for mention, _ in said) > len(said)


def _person_in(subject: Subject, mention: Mention, usage: Usage) -> _Person | None:
    names = [name for name, is_given in subject.names if is_given or name not in usage.speakers]
    names = [name for name in names if name not in usage.shared]
    given = [key for key in subject.given if key != mention.key]
    return _person(subject, names, given) if names or given or subject.is_person else None


def _named_person_in(subject: Subject) -> _Person | None:
    names = [name for name, is_given in subject.names if is_given]
    return _person(subject, names, subject.given) if names or subject.is_person else None


def _person(subject: Subject, names: Sequence[str], others: Iterable[str]) -> _Person:
    words = {word for name in names for word in name.split()}
    first_names = {name.split()[0] for name in names if " " in name}
    marks = {name.split()[-1] for name in names} - first_names
    marks |= {*others, *([f"group {subject.group}"] if subject.group else [])}
    return _Person(frozenset(marks or words), frozenset(marks | words))


def _num_persons(said: Sequence[Sighting], persons: Sequence[_Person | None], usage: Usage, is_widespread: bool) -> int:
    """Count the persons. A question without one counts as another, unless most records are about one person.

    A plain text without one does not, since it may be any person's note. Nor does a system message, which may
    describe the customer, unless most of the file has it.
    """
    known = list(filter(None, persons))
    frequency = Counter(mark for person in known for mark in person.marks)
    if 2 * max(frequency.values(), default=0) > len(said):
        return _num_different(known)
    unknown = [
        _person(
            subject, [noun for noun in subject.nouns if not usage.is_widespread(usage.nouns[noun])], [subject.asked]
        )
        for (mention, subject), person in zip(said, persons, strict=True)
        if person is None and (mention.is_general or (mention.is_preset and is_widespread))
    ]
    return _num_different([*known, *unknown])


def _num_different(persons: Iterable[_Person]) -> int:
    """Count greedily. The best known come first, since they tie the others together."""
    count = 0
    marks = set[str]()
    words = set[str]()
    for person in sorted(persons, key=lambda each: len(each.words), reverse=True):
        if person.marks.isdisjoint(words) and person.words.isdisjoint(marks):
            count += 1
            marks |= person.marks
            words |= person.words
    return count
