"""What the records reveal about each other: each person's identifiers, all full names, and the organization's values.

The tables are in a temporary database without a name, so memory hardly grows and nothing outlasts the process.
"""

import sqlite3
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from pydantic import TypeAdapter

from raflora.worker.deidentification.dates import dates_in, day_first_in
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.evidence import mentions_in, subject_of
from raflora.worker.deidentification.findings import Finding, Kind
from raflora.worker.deidentification.labels import Prediction
from raflora.worker.deidentification.lexicon import Lexicon, lexicon_of
from raflora.worker.deidentification.ownership import SEVERAL, Sighting, Usage, is_shared, looks_personal
from raflora.worker.deidentification.phrases import Phrases, Words, key_of
from raflora.worker.deidentification.records import OpenedRecord
from raflora.worker.deidentification.values import Value

_MOST_PER_PERSON = 256  # values that are searched for in the person's other records
_MOST_CANDIDATES = 20_000  # values that may be the organization's, beginning with those that it says most often
_SAMPLE = 200  # records by which a value is judged
_SIGHTING = TypeAdapter[Sighting](Sighting)
_FINDINGS = TypeAdapter(list[Finding])
_TABLES = """
    CREATE TABLE persons (person BLOB, value TEXT, kind TEXT, PRIMARY KEY (person, value, kind)) WITHOUT ROWID;
    CREATE INDEX names_first ON persons (person, kind != 'name', value);
    CREATE TABLE findings (line INTEGER PRIMARY KEY, content BLOB);
    CREATE TABLE said (key TEXT PRIMARY KEY, kind TEXT, records INTEGER) WITHOUT ROWID;
    CREATE TABLE sightings (key TEXT, lot TEXT, content BLOB);
    CREATE INDEX by_key ON sightings (key, lot);
"""


@dataclass(frozen=True)
class SharedValue:
    """A value of the organization."""

    value: Value
    num_records: int


@dataclass
class Comparison:
    """The memory of a run. Give all records to `note`, then all to `compare`, and only then ask for `findings`."""

    search: Search
    is_independent: bool  # no record may depend on another person's, so only `note` is called
    has_findings: bool = False
    has_used_others: bool = False  # a record was treated as it would not be without the other persons' records
    _usage: Usage = field(default_factory=Usage)
    _names: dict[str, Kind] = field(default_factory=dict)
    _day_orders: defaultdict[str, set[bool]] = field(default_factory=lambda: defaultdict(set))  # by file
    _database: sqlite3.Connection = field(default_factory=lambda: sqlite3.connect(""))

    def __post_init__(self) -> None:
        """Create the tables."""
        self._database.executescript(_TABLES)

    def note(self, line: int, record: OpenedRecord, findings: list[Finding]) -> None:
        """Remember what the detectors find in a record by itself."""
        if findings:
            self.has_findings = True
            self._database.execute("INSERT INTO findings VALUES (?, ?)", (line, _FINDINGS.dump_json(findings)))
        if record.person:
            rows = [(_key(record.person), *value) for value in record.values(findings)]
            self._database.executemany("INSERT OR IGNORE INTO persons VALUES (?, ?, ?)", rows)
        if self.is_independent:
            return
        if (is_day_first := day_first_in(record.document.content)) is not None:
            self._day_orders[record.row.origin].add(is_day_first)
        if not (mentions := mentions_in(record, findings, self._lexicon)):
            return
        self._database.executemany(
            "INSERT INTO said VALUES (?, ?, 1) ON CONFLICT (key) DO UPDATE SET records = records + 1",
            [(each.key, each.kind) for each in mentions if not each.is_given],
        )
        names = (each.key for each in mentions if each.kind is Kind.NAME and " " in each.key)
        self._names |= {name: Kind.NAME for name in names if looks_personal(name, self._lexicon)}

    @cached_property
    def candidates(self) -> Phrases[Kind]:
        """The identifiers that the organization has said."""
        query = "SELECT key, kind FROM said ORDER BY records DESC, key LIMIT ?"
        return Phrases({key: Kind(kind) for key, kind in self._database.execute(query, (_MOST_CANDIDATES,))})

    def compare(self, line: int, record: OpenedRecord) -> None:
        """Remember how a record mentions the candidates, also where no detector finds them."""
        text = record.document.content
        findings = self._noted(line)
        others = [Finding(*each) for each in self.candidates.find(Words(text)) if not _is_inside(*each[:2], findings)]
        others += [Finding(*date.span(), Kind.DATE) for date in dates_in(text)]
        mentions = mentions_in(record, findings, self._lexicon, others)
        subject = subject_of(record, mentions, self._lexicon)
        self._usage.add(mentions, subject)
        kinds = self.candidates.meanings
        rows = [
            (each.key, subject.asked, _SIGHTING.dump_json((replace(each, kind=kinds[each.key]), subject)))
            for each in mentions
            if each.key in kinds
        ]
        self._database.executemany("INSERT INTO sightings VALUES (?, ?, ?)", rows)

    @cached_property
    def shared(self) -> dict[str, SharedValue]:
        """The organization's values by their keys."""
        found = {}
        query = "SELECT key, COUNT(*) AS records FROM sightings GROUP BY key HAVING records >= ?"
        frequent = self._database.execute(query, (SEVERAL,)).fetchall()
        for key, count in sorted(frequent, key=lambda each: self.candidates.meanings[each[0]] is not Kind.NAME):
            query = "SELECT content FROM sightings WHERE key = ? ORDER BY lot LIMIT ?"
            sample = [_SIGHTING.validate_json(row[0]) for row in self._database.execute(query, (key, _SAMPLE))]
            if is_shared(sample, count, self._usage, self._lexicon):
                found[key] = SharedValue(Value(sample[0][0].text, sample[0][0].kind), count)
                self._usage.shared.add(key)
        self.has_used_others |= bool(found)
        return found

    def findings(
        self, line: int, record: OpenedRecord, predictions: Sequence[Prediction]
    ) -> tuple[list[Finding], list[tuple[str, Kind]]]:
        """Return a record's identifiers without the organization's values, and those of all of its person's records."""
        text = record.document.content
        own = [(value, kind) for value, kind in self._values_of(record.person) if key_of(value) not in self.shared]
        words = Words(text)
        names = [(text[start:end], kind) for start, end, kind in self._full_names.find(words)]
        noted = self._noted(line)
        if {*own, *names} <= {*record.values(noted)} and not any(self._keeping_shared.kept.find(words)):
            return noted, record.values(noted)
        found = record.findings(self._keeping_shared, predictions, [*own, *names])
        if namesakes := self._namesakes(record, found):
            kept = {key: True for key in self._keeping_shared.kept.meanings if key not in namesakes}
            found = record.findings(replace(self.search, kept=Phrases(kept)), predictions, [*own, *names])
        if names and not self.has_used_others:
            self.has_used_others = found != record.findings(self.search, predictions, own)
        return found, list(dict.fromkeys([*own, *record.values(found)]))

    def is_day_first(self, record: OpenedRecord) -> bool | None:
        """Return the order of day and month that the record's file shows, if it shows exactly one."""
        orders = self._day_orders[record.row.origin]
        if len(orders) != 1:
            return None
        text = record.document.content
        self.has_used_others |= day_first_in(text) is None and any(each["month"].isdecimal() for each in dates_in(text))
        return next(iter(orders))

    def close(self) -> None:
        """Delete the tables."""
        self._database.close()

    @property
    def _lexicon(self) -> Lexicon:
        return lexicon_of(self.search.locale)

    def _noted(self, line: int) -> list[Finding]:
        row = self._database.execute("SELECT content FROM findings WHERE line = ?", (line,)).fetchone()
        return _FINDINGS.validate_json(row[0]) if row else []

    @cached_property
    def _full_names(self) -> Phrases[Kind]:
        return Phrases({key: kind for key, kind in self._names.items() if key not in self.shared})

    @cached_property
    def _keeping_shared(self) -> Search:
        return replace(self.search, kept=Phrases({**self.search.kept.meanings, **dict.fromkeys(self.shared, True)}))

    @cached_property
    def _shared_names(self) -> Phrases[str]:
        keys = (key for key, each in self.shared.items() if each.value.kind is Kind.NAME)
        return Phrases({key: key for key in keys if key not in self.search.kept.meanings})

    def _namesakes(self, record: OpenedRecord, found: Sequence[Finding]) -> set[str]:
        """Return the shared names that this record's person has too, as a customer may have an agent's first name."""
        text = record.document.content
        lexicon = self._lexicon
        places = [Finding(start, end, Kind.NAME) for start, end, _ in self._shared_names.find(Words(text))]
        first_names = (
            each for each in mentions_in(record, places, lexicon) if lexicon.is_given_name(each.key.split()[0])
        )
        names = (key_of(value) for value, kind in record.values(found) if kind is Kind.NAME)
        parts = {part for name in names for part in name.split()} & self._shared_names.meanings.keys()
        return parts | {each.key for each in first_names if each.is_given and each.key in self._usage.speakers}

    def _values_of(self, person: str | None) -> list[tuple[str, Kind]]:
        query = "SELECT value, kind FROM persons WHERE person = ? ORDER BY kind != 'name', value LIMIT ?"
        rows = self._database.execute(query, (_key(person), _MOST_PER_PERSON)) if person else ()
        return [(value, Kind(kind)) for value, kind in rows]


def _is_inside(start: int, end: int, findings: Sequence[Finding]) -> bool:
    """Return whether a range is a part of a finding that is no name, as a town is of an address."""
    index = bisect_right(findings, start, key=lambda each: each.start) - 1
    return index >= 0 and end <= findings[index].end and findings[index].kind is not Kind.NAME


def _key(person: str) -> bytes:
    return person.encode(errors="surrogatepass")
