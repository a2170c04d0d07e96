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
        names = {Detector.SITE: "columns and lists", Detector.PATTERN: "patterns", Detector.REPEAT: "repetition"}
        names[Detector.CLASSIFIER] = " and ".join(self.classifiers)
        counts = (f"{names[each]} {self.found_by.get(each, 0):,}" for each in Detector if names[each])
        yield "found by", ", ".join(counts)
        scope = f"the records of one {self.group_column}" if self.group_column else "a record and its copies"
        yield "consistent", f"a value has one replacement within {scope}, and another elsewhere"
