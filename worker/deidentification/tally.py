"""What a run remembers across records: each person's identifiers, and the counts and examples of its report.

The tables are in a temporary database without a name, so memory does not grow and nothing outlasts the process.
"""

import sqlite3
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b

from raflora.worker.data.hold_out import text_fingerprint
from raflora.worker.data.records.turns import in_standard_form, turns_in
from raflora.worker.deidentification.findings import Detector, Edit, Finding, Kind, edited
from raflora.worker.deidentification.phrases import key_of
from raflora.worker.deidentification.record_texts import Text
from raflora.worker.deidentification.records import OpenedRecord, ReplacedRecord, Value

_MOST_PER_PERSON = 256  # values that are searched for in the person's other records
_MOST_FREQUENT = 50
_MOST_SINGLE = 15  # a value of one record is listed only so far down, since it is rarely one to keep
_EXAMPLES_PER_KIND = 4
_UNCHANGED_EXAMPLES = 8
_TABLES = """
    CREATE TABLE persons (person BLOB, value TEXT, kind TEXT, PRIMARY KEY (person, value, kind)) WITHOUT ROWID;
    CREATE INDEX names_first ON persons (person, kind != 'name', value);
    CREATE TABLE counts (kind TEXT, key TEXT, value TEXT, records INTEGER, PRIMARY KEY (kind, key)) WITHOUT ROWID;
    CREATE TABLE forms (form BLOB, scope BLOB, line INTEGER);
"""


@dataclass(frozen=True)
class Example:
    """A record for the page."""

    line: int
    lines: Sequence[tuple[str, int, int]]  # each text's name, and its range in `content`
    content: str
    replacements: Sequence[tuple[Finding, str]]


class Tally:
    """The memory of one run."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.executescript(_TABLES)
        self._samples: dict[Kind | None, dict[bytes, Example]] = {}
        self.num_changed = 0
        self.by_kind = Counter[Kind]()
        self.by_detector = Counter[Detector]()

    def note_person(self, person: str, values: Sequence[Value]) -> None:
        """Remember identifiers of a person."""
        rows = [(_key(person), *value) for value in values]
        self._database.executemany("INSERT OR IGNORE INTO persons VALUES (?, ?, ?)", rows)

    def values_of(self, person: str | None) -> list[Value]:
        """Return the identifiers of a person, names first."""
        query = "SELECT value, kind FROM persons WHERE person = ? ORDER BY kind != 'name', value LIMIT ?"
        rows = self._database.execute(query, (_key(person), _MOST_PER_PERSON)) if person else ()
        return [(value, Kind(kind)) for value, kind in rows]

    def add(self, line: int, record: OpenedRecord, result: ReplacedRecord) -> None:
        """Count a written record."""
        findings = [finding for finding, _ in result.replacements]
        self._sample(line, record, result)
        if not findings:
            return
        self.num_changed += 1
        self.by_kind.update(finding.kind for finding in findings)
        self.by_detector.update(finding.detector for finding in findings)
        values = {(kind, key_of(value)): value for value, kind in record.values(findings)}
        self._database.executemany(
            "INSERT INTO counts VALUES (?, ?, ?, 1) ON CONFLICT (kind, key) DO UPDATE SET records = records + 1",
            [(*key, value) for key, value in values.items()],
        )
        form = edited(record.document.content, [Edit(each.start, each.end, "\0") for each in findings])
        self._database.execute("INSERT INTO forms VALUES (?, ?, ?)", (text_fingerprint(form), result.scope, line))

    def most_frequent(self) -> list[tuple[str, Kind, int]]:
        """Return the values that were replaced in the most records."""
        query = "SELECT value, kind, records FROM counts ORDER BY records DESC, kind, key LIMIT ?"
        rows = enumerate(self._database.execute(query, (_MOST_FREQUENT,)))
        return [(value, Kind(kind), count) for place, (value, kind, count) in rows if count > 1 or place < _MOST_SINGLE]

    def look_alikes(self) -> tuple[int, int]:
        """Return how many records differ from another only in their identifiers, and the first one's line."""
        groups = "SELECT COUNT(*) AS size, MIN(line) AS line FROM forms GROUP BY form HAVING MIN(scope) < MAX(scope)"
        count, first = self._database.execute(f"SELECT SUM(size), MIN(line) FROM ({groups})").fetchone()  # noqa: S608
        return count or 0, first or 0

    def examples(self) -> list[Example]:
        """Return a random few records with each kind, and a few without any, in the order of the file."""
        by_line = {each.line: each for sample in self._samples.values() for each in sample.values()}
        return [by_line[line] for line in sorted(by_line)]

    def close(self) -> None:
        """Delete the tables."""
        self._database.close()

    def _sample(self, line: int, record: OpenedRecord, result: ReplacedRecord) -> None:
        document = record.document
        lot = blake2b(document.content.encode(), digest_size=8).digest()
        kinds: set[Kind | None] = {finding.kind for finding, _ in result.replacements}
        for kind in kinds or {None}:
            sample = self._samples.setdefault(kind, {})
            size = _EXAMPLES_PER_KIND if kind else _UNCHANGED_EXAMPLES
            if lot not in sample and (len(sample) < size or lot < max(sample)):
                lines = [
                    (_heading(record, text), *document.range_of(index)) for index, text in enumerate(document.texts)
                ]
                sample[lot] = Example(line, lines, document.content, result.replacements)
                self._samples[kind] = dict(sorted(sample.items())[:size])


def _heading(record: OpenedRecord, text: Text) -> str:
    """Return the role of a message's content, or else the text's column and keys."""
    match text.place:
        case (str(column), int(index), "content" | "value") if turns := turns_in(record.cells[column]):
            return str(in_standard_form(turns[index]).get("role", text.name))
    return text.name


def _key(person: str) -> bytes:
    return person.encode(errors="surrogatepass")
