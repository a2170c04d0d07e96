"""The search of a site's own records, before its training and for its audit.

The patterns and the classifiers that the site names search every record. The default classifier does so once the
patterns find a person, which with a privacy budget is decided for each record by itself.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path

from raflora.worker.config import DataConfig
from raflora.worker.data.progress import with_progress
from raflora.worker.data.records.side_columns import side_columns
from raflora.worker.deidentification.columns import LABEL_KEYS, Columns
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.field_names import kind_of_field
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.labels import Prediction
from raflora.worker.deidentification.person_columns import person_columns
from raflora.worker.deidentification.prediction_cache import Classifier, PredictionCache
from raflora.worker.deidentification.records import OpenedRecord, ReplacedRecord
from raflora.worker.deidentification.replacing import Replacer
from raflora.worker.deidentification.sealed_files import SealedFiles
from raflora.worker.deidentification.tally import Tally
from raflora.worker.deidentification.values import Value
from raflora.worker.readers.decoding import leaves_of
from raflora.worker.readers.rows import Row
from raflora.worker.readers.spool import spooled

_SAMPLE = 1000  # records that decide which columns name persons
_TEXTS = ("text", "prompt", "context", "response", "reasoning", "chosen", "rejected", "messages", "choices", "answer")
_NOT_READ = "not read by the model"


@dataclass
class Found:
    """The result of a search. A record is known by its index."""

    tally: Tally
    originals: dict[int, list[Value]] = field(default_factory=dict)
    changed: dict[int, Row] = field(default_factory=dict)
    untrue: set[int] = field(default_factory=set)  # the changed records to leave out
    classified: set[str] = field(default_factory=set)  # the files that a classifier has searched


@dataclass(frozen=True)
class SiteSearch:
    """What searches a site's records."""

    config: DataConfig
    task: str
    search: Search
    secret: bytes
    sealed: SealedFiles
    classifiers: Callable[[], Sequence[Classifier]] | None  # fetches them; None: there are none
    predictions: Path | None  # their cache
    is_independent: bool = False
    classifies_all: bool = False  # the site has named a classifier
    only_finds: bool = False  # as in Replacer

    @contextmanager
    def run(self, rows: Sequence[Row], folder: Path | None = None) -> Iterator[Found]:
        """Search and replace. The changed records wait in `folder`. Raises DataError or ConfigError."""
        persons = None if self.is_independent else columns_of_persons(self.config, rows[:: len(rows) // _SAMPLE + 1])
        columns = partial(site_columns, self.config, self.task, persons)
        replacer = Replacer(
            columns, self.search, self.secret, is_independent=self.is_independent, only_finds=self.only_finds
        )
        with ExitStack() as stack:
            found = Found(stack.enter_context(closing(Tally())))
            is_needed = self.is_independent or self.classifies_all
            if not (self.classifiers and is_needed):
                self._replace(replacer, rows, found, folder)
                is_needed = not all(self.sealed.holds(rows[number]) for number in found.changed)
            if self.classifiers and is_needed:
                fetch = cache(self.classifiers)
                found = Found(stack.enter_context(closing(Tally(fetch if self.classifies_all else tuple))))
                opened = cache(
                    lambda: stack.enter_context(closing(PredictionCache(self.predictions, self.secret, fetch())))
                )
                predict = partial(self._predict, opened, found.classified)
                self._replace(replace(replacer, predict=predict), rows, found, folder)
            yield found

    def _predict(
        self,
        opened: Callable[[], PredictionCache],
        classified: set[str],
        records: Sequence[OpenedRecord],
    ) -> list[list[Prediction]]:
        wanted = [number for number, record in enumerate(records) if self._is_classified(record)]
        classified.update(records[number].row.origin for number in wanted)
        texts = [records[number].document.content for number in wanted]
        predicted = dict(zip(wanted, opened().predict(texts) if texts else [], strict=True))
        return [predicted.get(number, []) for number in range(len(records))]

    def _is_classified(self, record: OpenedRecord) -> bool:
        if self.sealed.holds(record.row):  # it is not replaced again, but is tested
            return self.classifies_all and self.only_finds
        return self.classifies_all or not self.is_independent or bool(record.findings(self.search, ()))

    def _replace(self, replacer: Replacer, rows: Sequence[Row], found: Found, folder: Path | None) -> None:
        def changed() -> Iterator[Row]:
            results = replacer.results(partial(with_progress, rows), found.tally)
            for number, (_, record, result) in enumerate(results):
                if record and result.replacements:
                    found.originals[number] = [Value(*each) for each in record.values(result.findings)]
                    if not (result.is_true or self.sealed.holds(record.row)):
                        found.untrue.add(number)
                    yield self._to_train(record, result)

        new = spooled(changed(), folder)
        found.changed = dict(zip(found.originals, new, strict=True))

    def _to_train(self, record: OpenedRecord, result: ReplacedRecord) -> Row:
        """A sealed file has invented values already, so it keeps them."""
        if self.only_finds or self.sealed.holds(record.row):
            return replace(record.row, withheld=tuple(record.values(result.findings)))
        return replace(record.row, values=result.cells, withheld=result.withheld)


def columns_of_persons(config: DataConfig, rows: Sequence[Row]) -> list[str]:
    """Return the unread columns and keys whose cells in these records are persons' names."""
    unread = [replace(row, values={name: row.values[name] for name in _unread(config, row)}) for row in rows]
    return [name for name in person_columns(unread) if name not in LABEL_KEYS]


def site_columns(config: DataConfig, task: str, persons: Collection[str] | None, row: Row) -> Columns:
    """Return the roles of a record's columns. Without `persons`, the record alone decides which name a person."""
    persons = columns_of_persons(config, [row]) if persons is None else persons
    kept: dict[str, str] = {}
    for column in _unread(config, row):
        leaves = [name for name, _ in leaves_of(column, row.values[column])]
        others = [name for name in leaves if name == config.group_column or not _identifies(name, persons)]
        kept |= dict.fromkeys([column] if others == leaves else others, _NOT_READ)
    return Columns(config, task, kept, dict.fromkeys(persons, Kind.NAME))


def _unread(config: DataConfig, row: Row) -> list[str]:
    read = {getattr(config, f"{key}_column") for key in _TEXTS}
    read |= {*config.option_columns, *side_columns(row, config).values()}
    return [name for name in row.values if name not in read]


def _identifies(name: str, persons: Collection[str]) -> bool:
    return name in persons or kind_of_field(name.rpartition(".")[2]) is not None
