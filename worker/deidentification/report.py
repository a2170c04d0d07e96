"""What a run has done and has not done, in the words that the terminal, the JSON output and the page share."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from raflora.worker.deidentification.findings import Detector, Kind

NOT_ANONYMOUS = (
    "The records are still personal data. A rare illness or an unusual story can identify a person, and every "
    "detector misses some identifiers, far more in real notes than in benchmarks."
)
WITHOUT_CLASSIFIER = (
    "No classifier was used. The patterns miss a name unless it is listed, follows a title or begins with a common "
    "first name, and they miss most user names, passwords and addresses without a house number."
)
UNCLEAR_IN_A_FILE = (
    "{count:,} replaced value(s) may be your organization's; the page lists them. The worker does not teach their "
    "replacements, but a custom training script would."
)
DOUBTED = (
    "in {count:,} record(s), a part of the answer is not taught, since it may follow from a replaced value, as "
    "initials or the name of a month do"
)
UNTRUE = "{count:,} record(s) are left out, since their answers may have a replaced name or address in another script"
UNREAD = "{count:,} record(s) have text in a script in which the detectors find no names, so these may stay"


@dataclass(frozen=True)
class Report:
    """The outcome of a run. It holds no original value."""

    time: str  # in ISO 8601
    version: str
    source: str
    out: str
    page: str
    originals: str
    secret: str
    is_new_secret: bool
    records: int
    changed_records: int
    replaced: Mapping[Kind, int]
    kept: Mapping[Kind, int]  # the organization's distinct values
    unclear: int  # distinct replaced values that may be the organization's
    found_by: Mapping[Detector, int]
    classifiers: Sequence[str]
    searched_columns: Sequence[str]
    kept_columns: Mapping[str, str]  # with what each holds
    group_column: str | None
    look_alikes: int  # records that differ from another only in their identifiers
    notes: Sequence[str]

    def method(self) -> Iterator[tuple[str, str]]:
        """Yield headings with sentences on how the records were treated."""
        yield "searched", ", ".join(self.searched_columns) or "no column"
        if self.kept_columns:
            yield "unchanged", ", ".join(f"{name} ({what})" for name, what in self.kept_columns.items())
        yield "found by", found_by_in_words(self.found_by, self.classifiers)
        scope = f"the records of one {self.group_column}" if self.group_column else "a record and its copies"
        yield "consistent", f"a value has one replacement within {scope}, and another elsewhere"


def found_by_in_words(counts: Mapping[Detector, int], classifiers: Sequence[str]) -> str:
    """Say how many identifiers each detector has found."""
    names = {Detector.SITE: "columns and lists", Detector.PATTERN: "patterns", Detector.REPEAT: "repetition"}
    names[Detector.DERIVED] = "their parts and forms" * (Detector.DERIVED in counts)
    names[Detector.CLASSIFIER] = " and ".join(classifiers)
    return ", ".join(f"{names[each]} {counts.get(each, 0):,}" for each in Detector if names[each])


def kinds_in_words(counts: Mapping[Kind, int]) -> str:
    """List the counts, beginning with the largest."""
    ranked = sorted(counts.items(), key=lambda each: -each[1])
    return ", ".join(f"{kind.plural}: {count:,}" for kind, count in ranked if count)
