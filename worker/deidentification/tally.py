"""The counts, the lists and the examples of a run's report.

The tables are in a temporary database without a name, so memory does not grow and nothing outlasts the process.
"""

import sqlite3
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b

from raflora.worker.data.hold_out import text_fingerprint
from raflora.worker.deidentification.comparison import SharedValue
from raflora.worker.deidentification.detection import Search, kind_by_form
from raflora.worker.deidentification.evidence import attributed_in, mentions_in
from raflora.worker.deidentification.findings import WORD, Detector, Edit, Finding, Kind, edited, folded
from raflora.worker.deidentification.lexicon import lexicon_of
from raflora.worker.deidentification.phrases import Words, key_of
from raflora.worker.deidentification.prediction_cache import Classifier
from raflora.worker.deidentification.records import OpenedRecord, ReplacedRecord
from raflora.worker.deidentification.scripts import unread_words
from raflora.worker.deidentification.suspects import possible_names
from raflora.worker.deidentification.values import DEPENDENT

_EXAMPLES_PER_KIND = 4
_UNCHANGED_EXAMPLES = 8
_AROUND = 50  # characters on each side of a listed value
_TABLES = """
    CREATE TABLE listed (list TEXT, key TEXT, value TEXT, kind TEXT, passage TEXT, records INTEGER,
        PRIMARY KEY (list, key)) WITHOUT ROWID;
    CREATE TABLE forms (form BLOB, scope BLOB, line INTEGER);
"""
# The lists of values.
REPLACED = "replaced"
UNCLEAR = "unclear"
SUSPECTED = "suspected"
PUBLIC = "public"  # by the site's list


@dataclass(frozen=True)
class Listed:
    """A value in one of the lists."""

    value: str
    kind: str
    passage: str  # around its first occurrence
    num_records: int


@dataclass(frozen=True)
class Example:
    """A record for the page."""

    where: str
    lines: Sequence[tuple[str, int, int]]  # each text's name, and its range in `content`
    content: str
    replacements: Sequence[tuple[Finding, str]]


class Tally:
    """The memory of one run."""

    def __init__(self, classifiers: Callable[[], Sequence[Classifier]] = tuple) -> None:
        """`classifiers` fetches those that search every record."""
        self._classifiers = classifiers
        self._database = sqlite3.connect("")
        self._database.executescript(_TABLES)
        self._samples: dict[Kind | None, dict[bytes, Example]] = {}
        self._lowercase = set[str]()  # words that are no names
        self.num_records = 0
        self.num_changed = 0
        self.num_doubted = 0  # records with words in an answer that may follow from a replaced value
        self.num_untrue = 0  # records whose answer may have a replaced value in another script
        self.num_unread = 0  # records with a script that no detector reads
        self.by_kind = Counter[Kind]()
        self.by_detector = Counter[Detector]()
        self.shared: Sequence[SharedValue] = ()
        self.has_used_others = False  # as in Comparison

    @property
    def kept_by_kind(self) -> Counter[Kind]:
        """The numbers of the organization's values."""
        return Counter(each.value.kind for each in self.shared)

    @property
    def num_unclear(self) -> int:
        """The number of replaced values that may be the organization's."""
        return int(self._database.execute("SELECT COUNT(*) FROM listed WHERE list = ?", (UNCLEAR,)).fetchone()[0])

    def note_searched(self, record: OpenedRecord, findings: Sequence[Finding], search: Search) -> None:
        """Count a record of the first pass, and note what the detectors may have missed."""
        self.num_records += 1
        text = record.document.content
        self._lowercase.update(folded(word) for word in set(WORD.findall(text)) if word.islower())
        if unread := unread_words(text, search.locale):
            self.num_unread += not any(each.reads(" ".join(unread)) for each in self._classifiers())
        places = search.kept.find(Words(text)) if search.kept.meanings else ()
        kept = [Finding(start, end, kind_by_form(text[start:end])) for start, end, _ in places]
        self._list(PUBLIC, text, kept)
        self._list(SUSPECTED, text, list(possible_names(text, [*findings, *kept], lexicon_of(search.locale))))
        if not findings:
            self._sample(record, ReplacedRecord(record.row.values))

    def add(self, line: int, record: OpenedRecord, result: ReplacedRecord, search: Search) -> None:
        """Count a record of the last pass."""
        if not (findings := result.findings):
            return
        text = record.document.content
        self._sample(record, result)
        self.num_changed += 1
        self.by_kind.update(finding.kind for finding in findings)
        self.by_detector.update(finding.detector for finding in findings)
        is_derived = any(each.kind is Kind.NAME and each.detector is Detector.DERIVED for each in findings)
        self.num_doubted += result.is_true and (is_derived or any(kind == DEPENDENT for _, kind in result.withheld))
        self.num_untrue += not result.is_true
        findings = [each for each in findings if each.detector is not Detector.DERIVED]
        self._list(REPLACED, text, findings)
        mentions = mentions_in(record, findings, lexicon_of(search.locale))
        unclear = {each.key for each in mentions if not (each.is_given or each.is_listed or each.is_theirs)}
        unclear -= {key_of(text[each.start : each.end]) for each in attributed_in(text, findings)}
        self._list(UNCLEAR, text, [each for each in findings if key_of(text[each.start : each.end]) in unclear])
        form = edited(text, [Edit(each.start, each.end, "\0") for each in result.findings])
        self._database.execute("INSERT INTO forms VALUES (?, ?, ?)", (text_fingerprint(form), result.scope, line))

    def listed(self, name: str, most: int = -1) -> list[Listed]:
        """Return the values of a list, beginning with those of the most records."""
        query = "SELECT value, kind, passage, records FROM listed WHERE list = ? ORDER BY records DESC, key LIMIT ?"
        return [Listed(*row) for row in self._database.execute(query, (name, most))]

    def suspects(self) -> list[Listed]:
        """Return the possible names that were neither replaced nor kept, and whose words are never in lower case."""
        query = """SELECT key, value, kind, passage, records FROM listed WHERE list = ?
            AND key NOT IN (SELECT key FROM listed WHERE list = ?) ORDER BY records, key"""
        known = self._lowercase.union(*(key_of(each.value.text).split() for each in self.shared))
        rows = self._database.execute(query, (SUSPECTED, REPLACED))
        return [Listed(*row) for key, *row in rows if known.isdisjoint(key.split())]

    def look_alikes(self) -> tuple[int, int]:
        """Return how many records differ from another only in their identifiers, and the first one's line."""
        groups = "SELECT COUNT(*) AS size, MIN(line) AS line FROM forms GROUP BY form HAVING MIN(scope) < MAX(scope)"
        count, first = self._database.execute(f"SELECT SUM(size), MIN(line) FROM ({groups})").fetchone()  # noqa: S608
        return count or 0, first or 0

    def examples(self) -> list[Example]:
        """Return a random few records with each kind, and a few without any."""
        return list({lot: each for sample in self._samples.values() for lot, each in sample.items()}.values())

    def close(self) -> None:
        """Delete the tables."""
        self._database.close()

    def _list(self, name: str, text: str, findings: Sequence[Finding]) -> None:
        first = {key_of(text[each.start : each.end]): each for each in reversed(findings)}
        self._database.executemany(
            "INSERT INTO listed VALUES (?, ?, ?, ?, ?, 1) ON CONFLICT (list, key) DO UPDATE SET records = records + 1",
            [
                (name, key, text[one.start : one.end], one.kind, text[max(0, one.start - _AROUND) : one.end + _AROUND])
                for key, one in first.items()
            ],
        )

    def _sample(self, record: OpenedRecord, result: ReplacedRecord) -> None:
        document = record.document
        lot = blake2b(document.content.encode(), digest_size=8).digest()
        kinds: set[Kind | None] = {finding.kind for finding in result.findings}
        self._samples.get(None, {}).pop(lot, None)  # another record may have revealed an identifier in it
        for kind in kinds or {None}:
            sample = self._samples.setdefault(kind, {})
            size = _EXAMPLES_PER_KIND if kind else _UNCHANGED_EXAMPLES
            if lot not in sample and (len(sample) < size or lot < max(sample)):
                lines = [(turn.role, *document.range_of(index)) for index, turn in enumerate(record.turns)]
                sample[lot] = Example(record.row.where, lines, document.content, result.replacements)
                self._samples[kind] = dict(sorted(sample.items())[:size])
