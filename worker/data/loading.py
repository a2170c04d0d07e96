"""Loading of this site's data: finding the records, splitting them and preparing them as examples.

This module sends nothing. File parsing is in worker/readers. Every error names the file, row and column.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import chain, islice
from math import ceil, lcm
from pathlib import Path
from typing import Any, Protocol, overload, runtime_checkable

import numpy as np
import structlog

from raflora.common.reports.data_summary import DataSummary
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.tasks import IMAGE_TEXT
from raflora.worker.adapter_files.prompting import PromptDefaults
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.alignment import aligned
from raflora.worker.data.columns.checks import (
    CAUSAL_LM,
    Table,
    check_class_order,
    filled_records,
    known_records,
    mapped_table,
    setting,
)
from raflora.worker.data.columns.contents import column_names
from raflora.worker.data.columns.conventions import ambiguous_answer, named_options
from raflora.worker.data.columns.detection import suggested_settings
from raflora.worker.data.columns.unread import unread_input
from raflora.worker.data.data_warnings import warn_unknown_values, warn_unread_parts
from raflora.worker.data.groups import check_groups, check_one_group_each
from raflora.worker.data.hold_out import Fingerprint, Fingerprinter, answer_fingerprints, split_rows, warn_overlap
from raflora.worker.data.progress import with_progress
from raflora.worker.data.references import References, references_of, warn_contradictions
from raflora.worker.data.site.independence import check_independent
from raflora.worker.data.site.opt_outs import without_opt_outs
from raflora.worker.data.site.privacy_units import Units, split_independently, units_of
from raflora.worker.data.site.shared_answers import warn_shared_answers
from raflora.worker.data.site.splitting import SiteHistory, SiteSplit, split_records
from raflora.worker.data.site.summary import Split, TextLengths, summary_of
from raflora.worker.data.site.used_records import UsedRecords
from raflora.worker.data.source import Role, Source
from raflora.worker.data.teaching import teaching_in_words
from raflora.worker.readers.review_status import drop_rejected
from raflora.worker.readers.rows import DataError, Row, unsaved_formulas
from raflora.worker.readers.seal import is_sealed
from raflora.worker.readers.spool import spooled
from raflora.worker.site_state.egress import has_sent_results
from raflora.worker.site_state.split_rule import SplitRule, Use

type Example = Mapping[str, Any]  # the input of the task's collator
# Returns other cells for the records, which may wait in this folder, and the lines that tell the site what it did.
type Rewrite = Callable[[SiteSplit, Path | None], tuple[SiteSplit, tuple[str, ...]]]
KEEP_BYTES = 1 << 30  # cache size for lazily prepared examples
MAX_PREFETCHED = 64  # examples that are prepared ahead of their use
_PREFETCH_THREADS = 4
_READ_BESIDE = {
    "answer_column": ("choices_column",),
    "label_column": ("text_column", "image_column", "feature_column"),
    "rejected_column": ("chosen_column",),
}
log = structlog.get_logger()


@dataclass(frozen=True)
class Reading:
    """What the federation decides about how a site's records are read."""

    task: str
    labels: tuple[str, ...]
    seed: int
    is_independent: bool  # as in `load_data`


@dataclass(frozen=True)
class PreparedExamples:
    """The examples that a task prepared from records."""

    examples: Sequence[Example]
    num_records: int  # records in the examples; a task may drop records or pack several into one example
    class_counts: tuple[int, ...] = ()  # records by class index; empty unless each record has one class
    entity_counts: tuple[int, ...] = ()  # entities by type, or records by label if a record may have several
    lengths: TextLengths = field(default_factory=TextLengths)
    fingerprints: Sequence[Fingerprint] = ()  # if they are more complete than those of `given`
    sources: Sequence[int] = ()  # the index of each example's record; empty if they correspond one to one, or if packed
    notes: tuple[str, ...] = ()  # counts of the records that were changed or lost a part, in words
    shown: tuple[tuple[str, bool], ...] = ()  # the pieces of one example's text, each with whether it is trained
    mixes_records: bool = False  # records were divided and then packed, so equal counts do not mean one to one


class ExamplePreparer(Protocol):
    """The part of a task's preparation that turns records into examples."""

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        """Return at least one example for the records. Raises DataError for the first unusable record."""


class ExampleStore(Protocol):
    """A place on disk for a site's examples."""

    folder: Path

    def keep(self, examples: Iterable[Example], *, is_training: bool) -> Sequence[Example]:
        """Write a split's examples as they arrive, and return a view of them."""

    def note_once(self, use: Use, note: Callable[[], None]) -> None:
        """Call `note`, which notes this use of the stored records, unless that has been done."""


@runtime_checkable
class StreamsExamples(Protocol):
    """The optional interface of a preparation that need not hold its examples in memory."""

    store: ExampleStore | None  # where `examples` puts them


@runtime_checkable
class SupportsFingerprints(Protocol):
    """The optional interface of a preparation that detects duplicate records, regardless of their labels."""

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        """Return a fingerprint of each record's model input, or None for a record that has none."""


@runtime_checkable
class DescribesPreprocessing(Protocol):
    """The optional interface of a preparation whose settings a user of the trained model must repeat."""

    def preprocessing(self) -> Preprocessing:
        """Return how the records that were prepared so far became model input."""


@runtime_checkable
class DescribesPrompts(Protocol):
    """The additional interface of a language model's preparation."""

    def prompt_defaults(self) -> PromptDefaults:
        """Return what the records that were prepared so far have in common."""


@dataclass(frozen=True, kw_only=True)
class DataDescription:
    """What is known of a site's examples as a whole. A prepared copy stores it as JSON."""

    num_packed: int = 0  # the number of training records, if an example holds several
    class_counts: tuple[int, ...] = ()  # of the training split, as in PreparedExamples
    summary: DataSummary = field(default_factory=DataSummary)
    preprocessing: Preprocessing | None = None
    opt_outs: str = ""  # their count in words; empty without `data.opt_out`
    notes: tuple[str, ...] = ()  # of both splits, as in PreparedExamples
    teaches: str = ""  # whether a language model learns a task or facts, in words
    identifiers: tuple[str, ...] = ()  # what was replaced and kept, in lines that hold no value
    shown: tuple[tuple[str, bool], ...] = ()  # as in PreparedExamples
    references: References = field(default_factory=References)
    prompt_defaults: PromptDefaults | None = None  # of a language model's training records


@dataclass(frozen=True)
class LocalData(DataDescription):
    """The examples of this site, ready for the model."""

    train: Sequence[Example]  # empty on an evaluator
    test: Sequence[Example]
    test_rows: Sequence[Row] = ()  # the source rows of `test`, for evaluation by generation or multiple choice
    train_units: Units = field(default_factory=Units)
    test_units: Units = field(default_factory=Units)
    split: SiteSplit = field(default_factory=SiteSplit, compare=False)  # the records behind `train` and `test`
    store: ExampleStore | None = field(default=None, compare=False)  # None: the examples are in memory

    @property
    def num_examples(self) -> int:
        """The number of training records, which is this site's aggregation weight."""
        return self.num_packed or len(self.train)

    def examples_per_batch(self, num_records: int, *, processes: int) -> int:
        """Return the size of a batch that holds at least the examples of so many average records.

        The site's policy and the clipping limits derive an epoch's steps from the records, so it must not take more.
        """
        if len(self.train) <= self.num_examples:
            return num_records
        unit = lcm(processes, max(1, num_records // 4))  # a prime size would allow only micro-batches of one
        return unit * ceil(num_records * len(self.train) / (self.num_examples * unit))

    def scored_items(self, task: str) -> list[list[int]]:
        """Return the indices of the test examples that an evaluation counts as one, such as a conversation's."""
        return (self.test_units if task in (CAUSAL_LM, IMAGE_TEXT) else Units()).of(len(self.test), per_person=False)

    def count_units(self, *, per_person: bool) -> tuple[int, int]:
        """Return the numbers of records or of persons in the training and the test split."""
        return (
            self.train_units.count(len(self.train), per_person=per_person),
            self.test_units.count(len(self.test), per_person=per_person),
        )


class LazyExamples(Sequence[Example]):
    """A sequence of examples that are prepared on access and cached up to a size limit.

    `check` runs a cheap validation of every record up front. Errors that only `prepare` detects are raised on access.
    """

    def __init__(
        self,
        rows: Sequence[Any],
        *,
        check: Callable[[Any], None],
        prepare: Callable[[Any], Example],
        keep_bytes: int = KEEP_BYTES,
    ) -> None:
        for row in rows:
            check(row)
        self._rows = rows
        self._prepare = prepare
        self._free_bytes = keep_bytes
        self._cache: dict[int, Example] = {}
        self._expected: deque[int] = deque()
        self._prefetched: dict[int, Future[Example]] = {}

    def expect(self, order: Iterable[int]) -> None:
        """Announce the order of the next accesses, so that threads prepare those examples ahead of their use."""
        for pending in self._prefetched.values():
            pending.cancel()
        self._expected = deque(order)
        self._prefetched = {}
        self._prefetch()

    def __len__(self) -> int:
        """Return the number of records."""
        return len(self._rows)

    @overload
    def __getitem__(self, index: int) -> Example: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Example]: ...
    def __getitem__(self, index: int | slice) -> Example | Sequence[Example]:
        """Return one example or a slice. Raises DataError if a record turns out to be unusable."""
        if isinstance(index, slice):
            return [self[number] for number in range(*index.indices(len(self)))]
        number = range(len(self))[index]  # resolves negative indices and raises IndexError
        if number in self._cache:
            return self._cache[number]
        pending = self._prefetched.pop(number, None)
        self._prefetch()
        example = self._prepare(self._rows[number]) if pending is None else pending.result()
        size = sum(getattr(value, "nbytes", 0) for value in example.values())
        if size <= self._free_bytes:
            self._free_bytes -= size
            self._cache[number] = example
        return example

    def _prefetch(self) -> None:
        while self._expected and len(self._prefetched) < MAX_PREFETCHED:
            number = self._expected.popleft()
            if number not in self._cache and number not in self._prefetched:
                self._prefetched[number] = self._threads.submit(self._prepare, self._rows[number])

    @cached_property
    def _threads(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(_PREFETCH_THREADS, "prefetch")


def load_data(
    config: DataConfig,
    preparation: ExamplePreparer,
    *,
    seed: int,
    offline: bool,
    task: str = "",
    labels: Sequence[str] = (),
    is_independent: bool = False,
    history: SiteHistory | None = None,
    store: ExampleStore | None = None,
    rewrite: Rewrite | None = None,
) -> LocalData:
    """Read and prepare all data. Without `config.test`, a test split is held out by the rule in the site's `history`.

    Without `config.train`, the training split is empty. With the federation's `task` and `labels`, the columns are
    checked as when a site joins. With `is_independent`, as a privacy budget needs it, no person's records affect how
    another's are read or split. With a `store`, records and examples wait on disk. `rewrite` changes the records
    once they are split. Raises DataError for the first unusable row.
    """
    if isinstance(preparation, StreamsExamples):
        preparation.store = store
    reading = Reading(task, tuple(labels), seed, is_independent)
    split, opt_outs, notes = load_split(
        config, preparation, reading, history or SiteHistory(), offline=offline, store=store
    )
    split, identifiers = rewrite(split, store.folder if store else None) if rewrite else (split, ())
    data = _prepared(split, Table(task, labels, (), config), preparation)
    has_cards = history is not None and history.trains_all_facts and not is_independent
    references = references_of(split, preparation, config, with_flashcards=has_cards)
    if task == CAUSAL_LM and split.train:
        teaches = teaching_in_words(config.teaches, has_facts=split.teaches_facts, counts_facts=has_cards)
        log.info("teaches", what=teaches)
        data = replace(data, teaches=teaches)
    notes += warn_contradictions(split, config)
    data = replace(data, opt_outs=opt_outs, notes=data.notes + notes, identifiers=identifiers, references=references)
    if is_independent and data.preprocessing and data.preprocessing.image_range and config.image_range is None:
        raise DataError(
            "data.image_range: with a range that is measured, one image changes all others, which no noise covers; set "
            "it to the range of your modality, such as [-1000, 1000] for CT"
        )
    return data


def load_split(
    config: DataConfig,
    preparation: ExamplePreparer | None,
    reading: Reading,
    history: SiteHistory,
    *,
    offline: bool,
    store: ExampleStore | None = None,
) -> tuple[SiteSplit, str, tuple[str, ...]]:
    """Return the records that `load_data` prepares, the count of the opt-outs, and any notes. Raises DataError."""
    if not config.train and config.test is None:
        raise DataError("data.train and data.test: neither is set, so there is nothing to train or evaluate on")
    nothing = Table(reading.task, reading.labels, (), config)
    has_budget = reading.is_independent
    split_as_before = partial(_legacy_split, given=_fingerprinter(preparation), reading=reading)
    sources = sources_of(config, reading.task, history.rule)

    train, test = (_read(source, reading, history, store, offline=offline) if source else nothing for source in sources)
    _check_splits(*sources)
    # From here on, a record is a KeyedRow, which has its person and its digests.
    split = split_records(train, test, history, split_as_before, has_budget=has_budget)
    if split.train and split.test:
        given = _fingerprinter_for(split, nothing, preparation)
        warn_overlap(*split.rows, config, given, has_classes=nothing.has_classes or not reading.task)
    replaced = _warn_replaced_after_training(split, history, sources[0])
    trained, tested, opt_outs = without_opt_outs(*split.rows, config, state_dir=history.state_dir)
    return split.only([*trained, *tested]), opt_outs, replaced


def _read(found: Source, reading: Reading, history: SiteHistory, store: ExampleStore | None, *, offline: bool) -> Table:
    """Return a source's usable records. Raises DataError."""
    config = found.config
    source = found.name
    stored = with_progress(found.rows(columns_of(config), offline=offline), "reading")
    rows = _some(found, spooled(stored, store.folder if store else None))
    warn_unread_parts(source, found.notes)
    for why in found.warnings:
        log.warning("test records may be trained on", data=source, why=why)
    content_columns = _columns_with_content(config, column_names(rows))
    table = Table(reading.task, reading.labels, drop_rejected(rows, content_columns, config.ignore_columns), config)
    if source == config.train or reading.is_independent or config.opt_out:  # a public test set may have no IDs
        check_groups(table.rows, config, source)
    if reading.is_independent and not history.rule.is_legacy:
        check_independent(table, content_columns)
    _check_answers(table, source, history)
    return replace(table, rows=_checked_sample(table, source, reading.seed))


def _legacy_split(
    rows: list[Row], test: list[Row], config: DataConfig, *, given: Fingerprinter, reading: Reading
) -> tuple[list[Row], list[Row]]:
    if reading.is_independent:
        return split_independently(rows, test, config, columns_of(config))
    if config.test is None:
        return split_rows(rows, config, given, _permutation(len(rows), reading.seed).tolist())
    return rows, test


def _prepared(split: SiteSplit, table: Table, preparation: ExamplePreparer) -> LocalData:
    """Turn the records into examples, which the preparation tokenizes and stores. Raises DataError."""
    given = _fingerprinter_for(split, table, preparation)
    config = table.config
    rows, test = split.rows
    shared = () if split.is_same_file else warn_shared_answers(replace(table, rows=rows), test)
    train = preparation.examples(rows, is_training=True) if rows else PreparedExamples((), 0)
    defaults = preparation.prompt_defaults() if rows and isinstance(preparation, DescribesPrompts) else None
    tested = preparation.examples(test, is_training=False) if test else PreparedExamples((), 0)
    return LocalData(
        train=train.examples,
        test=tested.examples,
        test_rows=test,
        num_packed=train.num_records if train.mixes_records or train.num_records != len(train.examples) else 0,
        class_counts=train.class_counts,
        summary=summary_of(_split(rows, train, given), _split(test, tested, given)),
        preprocessing=preparation.preprocessing() if isinstance(preparation, DescribesPreprocessing) else None,
        train_units=units_of(rows, train.sources, config),
        test_units=units_of(test, tested.sources, config),
        split=split,
        notes=train.notes + tested.notes + shared,
        shown=train.shown or tested.shown,
        prompt_defaults=defaults,
    )


def _fingerprinter(preparation: ExamplePreparer | None) -> Fingerprinter:
    return preparation.given if isinstance(preparation, SupportsFingerprints) else lambda rows: [None] * len(rows)


def _fingerprinter_for(split: SiteSplit, table: Table, preparation: ExamplePreparer | None) -> Fingerprinter:
    """Return a fingerprinter for some of the split's records, in order."""
    # A language model's fingerprints are the digests that the records have already, unless they include a template.
    if table.task != CAUSAL_LM or table.config.prompt_template != DataConfig().prompt_template:
        return _fingerprinter(preparation)

    def given(rows: Sequence[Row]) -> Sequence[Fingerprint]:
        records = chain(split.train, split.test)
        found = (next(one for one in records if one.row is row) for row in rows)
        return answer_fingerprints([(one.given, one.answer) if one.given else None for one in found])

    return given


def _check_answers(table: Table, source: str, history: SiteHistory) -> None:
    """Raise DataError for an answer with two meanings. A site that has trained goes on as before, with a warning."""
    if problem := ambiguous_answer(table):
        if history.state_dir is None or not has_sent_results(history.state_dir):
            raise DataError(problem)
        warn_unknown_values(source, f"{problem}; until then it is read as the text")


def _checked_sample(table: Table, source: str, seed: int) -> list[Row]:
    """Check the table's columns, and return the records to use. Raises DataError."""
    config = table.config
    warn_unknown_values(source, unsaved_formulas(table.rows))
    if flags := suggested_settings(table):
        raise DataError(
            f"{source}: the columns are {', '.join(table.names)}, not those that [data] names; use: {flags}"
        )
    for key in ("text_pair_column", "context_column", "reasoning_column") if source == config.train else ():
        if (column := getattr(config, key)) is not None and column not in table.names:
            raise DataError(f"{source}: data.{key}: column {column!r} {table.rows[0].why_missing(column)}")
    if missing := [name for name in config.option_columns if name not in table.names and source == config.train]:
        raise DataError(f"{source}: data.option_columns: column {missing[0]!r} {table.rows[0].why_missing(missing[0])}")
    if table.spec.is_vision_language:
        check_one_group_each(table.rows, config)
        if not config.option_columns and {"A", "B"} <= {*(options := named_options(table))}:  # as in MMBench
            raise DataError(f"{source}: the model would not see the options; use: {setting('option_columns', options)}")
    table = mapped_table(table)
    known, unknown = known_records(table)
    warn_unknown_values(source, unknown)
    table = replace(table, rows=known)
    check_class_order(table)
    if problem := unread_input(table):
        log.warning("columns that look like model input are not read", data=source, why=problem)
    if not config.skip_empty:  # an empty record outside the sample does no harm
        return filled_records(replace(table, rows=_sample(list(table.rows), config.max_examples, seed)))
    kept = filled_records(table)
    if skipped := len(table.rows) - len(kept):
        log.warning("empty records skipped", data=source, records=skipped, of=len(table.rows), why="data.skip_empty")
    return _sample(kept, config.max_examples, seed)


def _split(rows: Sequence[Row], prepared: PreparedExamples, given: Fingerprinter) -> Split:
    fingerprints = prepared.fingerprints or given(rows)
    return Split(fingerprints, prepared.class_counts or prepared.entity_counts, prepared.lengths)


def read_first(config: DataConfig, *, offline: bool) -> Row:
    """Return the first training record, or an evaluator's first test record. Raises DataError."""
    # A rule without `reads_marks` refuses no name and no column, so it finds a record at any site.
    source = next(filter(None, sources_of(config, rule=SplitRule(reads_marks=False))))
    first = _some(source, list(islice(source.rows(columns_of(config), offline=offline), 1)))[0]
    return aligned(first, config) if source.listing else first


def sources_of(config: DataConfig, task: str = "", rule: SplitRule | None = None) -> list[Source | None]:
    """Return the training and the test data, or None for one that is not set."""
    rule = rule or SplitRule()
    by_line = not (rule.reads_documents if config.documents is None else config.documents)
    named = (config.train, config.train_split, Role.TRAINING), (config.test, config.test_split, Role.TEST)
    return [
        Source(name, config.subset, split, task, by_line, role, config, rule) if name else None
        for name, split, role in named
    ]


def _check_splits(train: Source | None, test: Source | None) -> None:
    """Raise DataError if two splits of a folder are the same files, because it has no splits."""
    if not (train and test and train.path.is_dir()) or train.split == test.split or "[" in train.split + test.split:
        return
    if train.files and train.files == test.files and not train.has_marked_records:
        raise DataError(
            f"{test.name}: has no split {test.split!r}, so the training records would be tested; set data.test to the "
            "test file itself, or remove it to hold out a part"
        )


def columns_of(config: DataConfig) -> frozenset[str]:
    """Return the columns that any task type may read with these settings."""
    return frozenset(str(value) for key, value in config if key.endswith("_column") and value).union(
        config.option_columns
    )


def read_source(
    source: str, subset: str | None, split: str, *, offline: bool, asked: Collection[str] = ()
) -> list[Row]:
    """Return all records of a `Source`. Raises DataError if there are none."""
    found = Source(source, subset, split)
    return _some(found, list(found.rows(asked, offline=offline)))


def _some(source: Source, rows: list[Row]) -> list[Row]:
    if not rows:
        raise DataError(
            f"{source.name}: holds no records, so there is nothing to train or evaluate on; add records, or set "
            "data.train and data.test to another file or dataset"
        )
    return rows


def _columns_with_content(config: DataConfig, present: Collection[str]) -> frozenset[str]:
    """Return the columns in [data] that hold content, as opposed to a review status.

    Some count only if their companion columns exist, because Prodigy stores its review status in "answer", trl stores
    the rating of a response in "label", and "rejected" may mark a record.
    """
    named = {str(value) for key, value in config if key.endswith("_column") and key not in _READ_BESIDE}
    return frozenset(named).union(
        str(getattr(config, key))
        for key, others in _READ_BESIDE.items()
        if any(getattr(config, other) in present for other in others)
    )


def _sample(rows: list[Row], most: int | None, seed: int) -> list[Row]:
    if most is None or len(rows) <= most:
        return rows
    # Sample at random instead of taking the first rows, because files are often sorted by label.
    return [rows[i] for i in np.sort(_permutation(len(rows), seed)[:most])]


def _permutation(count: int, seed: int) -> np.ndarray[Any, np.dtype[np.int64]]:
    return np.random.Generator(np.random.PCG64(seed)).permutation(count)


def _warn_replaced_after_training(split: SiteSplit, history: SiteHistory, train: Source | None) -> tuple[str, ...]:
    """Warn if trained records are missing from a file of `raflora deidentify`, and return that as a line."""
    if train is None or not any(map(is_sealed, train.files)):
        return ()
    if not UsedRecords(split.rule, history.state_dir).num_missing([*split.train, *split.test]):
        return ()
    why = "this site has trained on records that are not in it as they were, so the adapter can still repeat those"
    if train.config.test is None and not train.config.has_groups:
        why += "; the test split follows the text, so it may now hold trained records, and its scores may be too good"
    why += "; only a new federation starts without the original identifiers"
    log.warning("the data was de-identified after training", file=train.name, why=why)
    return (f"{train.name} was de-identified after training: {why}",)
