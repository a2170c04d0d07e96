"""The passes over the records that the worker and `raflora deidentify` share: search, compare and replace."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass

from raflora.worker.deidentification.columns import Columns
from raflora.worker.deidentification.comparison import Comparison
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.labels import Prediction
from raflora.worker.deidentification.records import OpenedRecord, ReplacedRecord, opened, replaced
from raflora.worker.deidentification.tally import Tally
from raflora.worker.readers.rows import Row

type Pass = Callable[[str], Iterable[Row]]  # yields all records again, and shows this name with its progress
type Predict = Callable[[Sequence[OpenedRecord]], Sequence[Sequence[Prediction]]]
_BATCH_CHARACTERS = 50_000  # which are classified and stored together; an interruption loses at most these
_BATCH_RECORDS = 256  # since a record with little text can hold an embedded image


def no_predictions(records: Sequence[OpenedRecord]) -> list[list[Prediction]]:
    """Leave the search to the patterns and the lists."""
    return [[] for _ in records]


@dataclass(frozen=True)
class Replacer:
    """How a site's records are searched, and what selects the invented values."""

    columns: Callable[[Row], Columns]
    search: Search
    secret: bytes
    predict: Predict = no_predictions
    is_independent: bool = False  # no record's treatment may depend on another person's records
    only_finds: bool = False  # the records keep their texts

    def results(self, rows: Pass, tally: Tally) -> Iterator[tuple[Row, OpenedRecord | None, ReplacedRecord]]:
        """Yield each record in order with its replaced form, and count it. Raises DataError or ConfigError.

        If nothing is found in any record, they are not opened again.
        """
        with closing(Comparison(self.search, self.is_independent)) as comparison:
            for line, (record, predictions) in enumerate(self._predicted(rows("searching for identifiers")), start=1):
                findings = record.findings(self.search, predictions)
                comparison.note(line, record, findings)
                tally.note_searched(record, findings, self.search)
            if not comparison.has_findings:
                yield from ((row, None, ReplacedRecord(row.values)) for row in rows("copying"))
                return
            if comparison.candidates.meanings:
                for line, row in enumerate(rows("comparing the records"), start=1):
                    comparison.compare(line, opened(row, self.columns(row)))
            tally.shared = list(comparison.shared.values())
            for line, (record, predictions) in enumerate(self._predicted(rows("replacing identifiers")), start=1):
                findings, known = comparison.findings(line, record, predictions)
                if self.only_finds or not findings:
                    result = ReplacedRecord(record.row.values, [(each, "") for each in findings])
                else:
                    order = comparison.is_day_first(record)
                    result = replaced(record, findings, known, self.secret, self.search.locale, is_day_first=order)
                tally.add(line, record, result, self.search)
                yield record.row, record, result
            tally.has_used_others = comparison.has_used_others

    def _predicted(self, rows: Iterable[Row]) -> Iterator[tuple[OpenedRecord, Sequence[Prediction]]]:
        batch: list[OpenedRecord] = []
        size = 0
        for row in rows:
            batch.append(opened(row, self.columns(row)))
            size += len(batch[-1].document.content) + 1
            if size >= _BATCH_CHARACTERS or len(batch) == _BATCH_RECORDS:
                yield from zip(batch, self.predict(batch), strict=True)
                batch = []
                size = 0
        yield from zip(batch, self.predict(batch), strict=True)
