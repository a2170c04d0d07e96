"""What one record shows of whose a value is: who says it first, in which words, and to whom. All of it is pure."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from raflora.worker.data.hold_out import text_fingerprint
from raflora.worker.data.records.turns import SYSTEM
from raflora.worker.deidentification.findings import WORD, Detector, Finding, Kind, folded
from raflora.worker.deidentification.lexicon import Lexicon
from raflora.worker.deidentification.names import is_place
from raflora.worker.deidentification.patterns import is_birth_date
from raflora.worker.deidentification.phrases import key_of
from raflora.worker.deidentification.records import OpenedRecord, Side, Turn
from raflora.worker.deidentification.suspects import proper_nouns
from raflora.worker.deidentification.values import Earlier, Value

_THEIRS = re.compile(
    r"\b(?:her|his|their|she|he|mrn|patient (?:id|no|number)|(?:patient|customer|client)'s)\b[^.!?\n]{0,30}$",
    re.IGNORECASE,
)
_DETAIL = "phone|mobile|number|address|e-?mail|contact|details|account|card|order|booking|reference|policy|file"
_YOURS = re.compile(
    rf"\b(?:your (?:\w+ )?(?:{_DETAIL})\b(?:(?! to )[^.!?\n]){{0,20}}|your(?: \w+){{1,2}} (?:is|was|as)(?: on| at)?|"
    r"you (?:on|at)|(?:sent|shipped|delivered) to)\W{0,3}$",
    re.IGNORECASE,
)
_OF_A_NAME = re.compile(rf"(?:'s)?[ ,(]+(?:(?:{_DETAIL}|tel|no|is)[ .:]+)*\(?", re.IGNORECASE)
_ASKS_FOR_DETAILS = re.compile(
    rf"\b(?:(?:{_DETAIL}) (?:of|for)|reach) (?:the )?(\w+)|(\w+)'s (?:{_DETAIL})\b", re.IGNORECASE
)
_ASKS_FOR_A_PERSON = re.compile(
    r"\bwho(?:se|'s| is| was| has| had)\b|\bbed \w|\bwhich (?:patient|customer)", re.IGNORECASE
)
_PERSON_WORDS = frozenset({"mr", "mrs", "ms", "miss", "patient", "customer", "client", "mrn"})
_SPEAKER = re.compile(
    r"(?:\b(?:i'm|i am|my name is|through to|(?:speak|talk|chatt)ing (?:to|with))|"
    r"\b(?:hi|hello|hey|morning|afternoon|evening)\b[^.?\n]{0,20}\bthis is|\b(?:regards|wishes|sincerely),?)\s+$",
    re.IGNORECASE,
)
_IS_HERE = re.compile(r"(?: (?:from|at) [^.!?\n]{1,40})? (?:here|speaking)\b")
_PROFESSION = re.compile(r"\b(?:dr|prof|doctor|professor|nurse)\.? $", re.IGNORECASE)
_NEAR = 60  # characters on each side
_QUESTION = 300  # characters at its end
_MOST_MARKS = 32


@dataclass(frozen=True)
class Mention:
    """The first place of a value in a record."""

    key: str
    text: str
    kind: Kind
    is_given: bool  # the person or a tool has said it before the organization
    is_found: bool  # by a detector, and not only because another record has it
    is_listed: bool  # a column or a list of the site names it
    is_theirs: bool  # the text calls it a third person's or a date of birth, or the question asks for a person's
    is_general: bool  # an answer states it, and does not call it the asker's own
    is_preset: bool  # it stands in the system message
    is_speaker: bool  # the name with which an answer introduces or signs itself
    has_profession: bool
    context: tuple[str, ...]  # the words around it


@dataclass(frozen=True)
class Subject:
    """Whom a record is about."""

    group: str | None
    is_person: bool  # whether the group is one
    asked: str  # a digest that the copies of a question share
    names: tuple[tuple[str, bool], ...]  # their keys, each with `is_given`
    given: tuple[str, ...]  # the keys of the other given identifiers, without dates
    nouns: tuple[str, ...]  # the question's words that may be names


def mentions_in(
    record: OpenedRecord, findings: Sequence[Finding], lexicon: Lexicon, others: Sequence[Finding] = ()
) -> list[Mention]:
    """Return one mention per value. `others` are the places of values that only other records have revealed."""
    text = record.document.content
    found = {key_of(text[each.start : each.end]) for each in findings}
    listed = {key_of(text[each.start : each.end]) for each in findings if each.detector is Detector.SITE}
    given = Earlier()
    mentions: dict[str, Mention] = {}
    for each in sorted((*findings, *others), key=lambda each: (record.turn_at(each.start), each.start)):
        value = Value(text[each.start : each.end], each.kind)
        turn = record.turn_at(each.start)
        is_answer = turn.is_answer
        if turn.side is Side.PERSON:
            given.add(value)
        if (key := key_of(value.text)) in mentions or not key:
            continue
        before = text[max(0, each.start - _NEAR) : each.start]
        after = text[each.end : each.end + _NEAR]
        mentions[key] = Mention(
            key,
            value.text,
            value.kind,
            is_given=given.holds(value),
            is_found=key in found,
            is_listed=key in listed,
            is_theirs=bool(_THEIRS.search(before))
            or (value.kind is Kind.DATE and is_birth_date(text, each.start))
            or (is_answer and _asks_about_somebody(_question_before(record, turn), lexicon)),
            is_general=is_answer and not _YOURS.search(before),
            is_preset=turn.role == SYSTEM,
            is_speaker=is_answer and bool(_SPEAKER.search(before) or _IS_HERE.match(after)),
            has_profession=bool(_PROFESSION.search(before) or _PROFESSION.match(value.text.partition(" ")[0] + " ")),
            context=tuple({folded(word) for word in WORD.findall(f"{before} {after}") if word.isalpha()}),
        )
    return list(mentions.values())


def attributed_in(text: str, findings: Sequence[Finding]) -> Iterator[Finding]:
    """Yield each name that is followed by its details, and those, as in "Ada Lee, phone number 555-0142"."""
    is_owned = False
    for before, each in pairwise(findings):
        is_owned = (is_owned or before.kind is Kind.NAME) and bool(_OF_A_NAME.fullmatch(text, before.end, each.start))
        yield from (before, each) * is_owned


def subject_of(record: OpenedRecord, mentions: Sequence[Mention], lexicon: Lexicon) -> Subject:
    """Return the marks by which two records can be told to be about one person."""
    said = (record.document.text_at(index) for index, turn in enumerate(record.turns) if turn.side is Side.PERSON)
    asked = "\n".join(said) or record.document.content
    found = [each for each in mentions if each.is_found]
    given = [each.key for each in found if each.is_given and each.kind not in (Kind.NAME, Kind.DATE)]
    return Subject(
        record.person,
        record.has_person_id,
        text_fingerprint(asked).hex(),
        tuple((each.key, each.is_given) for each in found if each.kind is Kind.NAME)[:_MOST_MARKS],
        tuple(given[:_MOST_MARKS]),
        tuple(sorted(proper_nouns(asked, lexicon))[:_MOST_MARKS]),
    )


def _question_before(record: OpenedRecord, answer: Turn) -> str:
    asked = [(turn, index) for index, turn in enumerate(record.turns) if turn.side is Side.PERSON and turn < answer]
    return record.document.text_at(max(asked)[1])[-_QUESTION:] if asked else ""


def _asks_about_somebody(question: str, lexicon: Lexicon) -> bool:
    """Return whether a question asks who somebody is, or for the details of a person or of an unknown name."""
    for asked in _ASKS_FOR_DETAILS.finditer(question):
        key = folded(asked[1] or asked[2])
        is_unknown = key.isalpha() and not lexicon.is_ordinary(key) and not is_place(question, asked.end())
        if key in _PERSON_WORDS or is_unknown:
            return True
    return _ASKS_FOR_A_PERSON.search(question) is not None
