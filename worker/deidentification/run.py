"""A run of `raflora deidentify`, from file to file.

Nothing is written before the check has passed, and the result appears only when it is complete.
"""

import fcntl
import hashlib
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

from raflora.common.errors import ConfigError
from raflora.common.system.durable import durable_file, sweep_parts, write_durably
from raflora.common.version import software_version
from raflora.worker.data.columns.checks import setting
from raflora.worker.data.groups import written_groups_of
from raflora.worker.data.source import Layout
from raflora.worker.deidentification import private_folder
from raflora.worker.deidentification.columns import Columns, kept_with_identifiers
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.field_names import kind_of_field
from raflora.worker.deidentification.findings import Detector, Kind
from raflora.worker.deidentification.input_records import InputRecords, check_media, line_of
from raflora.worker.deidentification.offsets import span_columns
from raflora.worker.deidentification.page import Guide, page_of
from raflora.worker.deidentification.phrases import key_of
from raflora.worker.deidentification.prediction_cache import Classifier, PredictionCache
from raflora.worker.deidentification.private_folder import Original, RecordOriginals
from raflora.worker.deidentification.records import OpenedRecord, ReplacedRecord
from raflora.worker.deidentification.replacing import Replacer
from raflora.worker.deidentification.report import (
    DOUBTED,
    UNCLEAR_IN_A_FILE,
    UNREAD,
    UNTRUE,
    WITHOUT_CLASSIFIER,
    Report,
)
from raflora.worker.deidentification.tally import Tally
from raflora.worker.readers.folders import root_of
from raflora.worker.readers.rows import Row
from raflora.worker.readers.seal import is_sealed, seal_of

type Track = Callable[[Iterable[Row], str, int | None], Iterable[Row]]  # shows a pass, by its name and length


@dataclass(frozen=True)
class Job:
    """What to read, how to search it, and where to write."""

    records: InputRecords
    out: Path
    secret_file: Path
    search: Search = field(default_factory=Search)
    notes: Sequence[str] = ()  # for the report
    is_independent: bool = False  # as in Replacer


@dataclass(frozen=True)
class Checked:
    """What the first pass has found."""

    num_records: int
    names: Sequence[str]  # of the columns
    num_with_images: int
    unsearched: Mapping[str, int]  # the kept columns that seem to hold identifiers, and in how many records


def check(job: Job, track: Track) -> Checked:
    """Read every record, and write nothing. Raises ConfigError or DataError if the job cannot be done."""
    _check_paths(job)
    names: dict[str, None] = {}
    count = 0
    num_with_images = 0
    unsearched = Counter[str]()
    for row in track(job.records.rows(), "checking", None):
        num_with_images += check_media(row, job.records.columns, job.out)
        spans = span_columns(row, job.records.columns.config)
        names |= dict.fromkeys(name for name in row.values if name not in spans)
        unsearched.update(kept_with_identifiers(row, job.records.columns))
        count += 1
    return Checked(count, list(names), num_with_images, unsearched)


def deidentify(job: Job, checked: Checked, classifiers: Sequence[Classifier], track: Track) -> Report:
    """Write the records, the originals and the page. Raises ConfigError or DataError."""
    folder = private_folder.private_folder_of(job.out)
    with ExitStack() as stack:
        _lock(folder, job.out, stack)
        if is_new_secret := not job.secret_file.exists():
            private_folder.create_secret(job.secret_file)
        secret = private_folder.read_secret(job.secret_file)
        cache = stack.enter_context(
            closing(PredictionCache(folder / private_folder.PREDICTIONS_FILE, secret, classifiers))
        )
        tally = stack.enter_context(closing(Tally(lambda: classifiers)))
        replacer = Replacer(
            lambda _: job.records.columns,
            job.search,
            secret,
            lambda records: cache.predict([one.document.content for one in records]),
            job.is_independent,
        )
        results = replacer.results(lambda doing: track(job.records.rows(), doing, checked.num_records), tally)
        with (
            durable_file(job.out, _mode_like(job.records.source.files)) as out,
            durable_file(folder / private_folder.ORIGINALS_FILE, 0o600) as originals,
        ):
            num_written, digest = _write(job, results, out, originals)
            if tally.num_untrue and not num_written:
                raise ConfigError(f"{job.records.source.name}: all {UNTRUE.format(count=tally.num_untrue)}")
            if num_written + tally.num_untrue != checked.num_records:
                raise ConfigError(f"{job.records.source.name}: has changed while it was read; run the command again")
            out.write(seal_of(digest, is_independent=not tally.has_used_others))
        private_folder.write_kept(
            folder, [*job.search.kept.meanings, *(key_of(one.value.text) for one in tally.shared)]
        )
        report = _report(job, checked, classifiers, tally, is_new_secret=is_new_secret)
        write_durably(folder / private_folder.PAGE_FILE, page_of(tally, _guide(report)), 0o600)
        return report


def _check_paths(job: Job) -> None:
    out = job.out
    source = job.records.source
    if out.suffix.lower() not in (".jsonl", ".ndjson") or out.is_dir():
        raise ConfigError(f"--out {out}: a file that ends in .jsonl is expected, which trains like the input")
    if not out.parent.is_dir():
        raise ConfigError(f"--out {out}: the folder {out.parent} does not exist")
    is_inside = source.path.is_dir() and out.resolve().is_relative_to(source.path.resolve())
    is_matched = (
        source.listing and out.absolute().is_relative_to(root_of(source.path).absolute()) and out.match(source.name)
    )
    if is_inside or is_matched or (out.exists() and any(map(out.samefile, source.files))):
        raise ConfigError(f"--out {out}: would be a part of the input {source.name}; choose another place")
    if out.exists() and out.stat().st_size and not is_sealed(out):
        raise ConfigError(f"--out {out}: exists, and is not as this command wrote it; delete it or choose another name")
    if job.secret_file.exists():
        private_folder.read_secret(job.secret_file)


def _lock(folder: Path, out: Path, stack: ExitStack) -> None:
    """Create the private folder, and keep other runs out of it until `stack` closes, which leaves no partial file."""
    folder.mkdir(0o700, exist_ok=True)
    folder.chmod(0o700)
    descriptor = os.open(folder, os.O_RDONLY)
    stack.callback(os.close, descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise ConfigError(f"--out {out}: another `raflora deidentify` is writing it") from None
    stack.callback(sweep_parts, out.parent, out.name)
    stack.callback(sweep_parts, folder)


def _mode_like(files: Iterable[Path]) -> int:
    """Return the permissions that all input files grant, because the result is still personal data."""
    mode = 0o666
    for file in files:
        mode &= file.stat().st_mode
    return mode | 0o600


def _write(
    job: Job, results: Iterable[tuple[Row, OpenedRecord | None, ReplacedRecord]], out: BinaryIO, originals: BinaryIO
) -> tuple[int, bytes]:
    """Write both files, and return the number of records and the digest of what `out` holds."""
    columns = job.records.columns
    originals.write(private_folder.header_line(columns.config.group_column))
    total = hashlib.sha256()
    line = 0
    for line, (row, record, result) in enumerate((each for each in results if each[2].is_true), start=1):
        content = b"\n" * (line > 1) + line_of(result.cells, columns)
        total.update(content)
        out.write(content)
        identifiers = tuple(_originals(record, result)) if record else ()
        person = written_groups_of([row], columns.config)[0]
        originals.write(RecordOriginals(line, person, identifiers, result.withheld).encoded())
    return line, total.digest()


def _originals(record: OpenedRecord, result: ReplacedRecord) -> Iterator[Original]:
    document = record.document
    for each, new in (pair for pair in result.replacements if pair[0].detector is not Detector.DERIVED):
        place = document.texts[document.index_at(each.start)].place
        yield Original(each.kind, each.detector, place, document.content[each.start : each.end], new)


def _guide(report: Report) -> Guide:
    with_id = f", and with the original {report.group_column}, which is not trained" * bool(report.group_column)
    return Guide(
        source=report.source,
        method=list(report.method()),
        notes=report.notes,
        keeping="run the command again with --keep FILE",
        listing="run the command again with --list FILE",
        places=[
            (report.source, "The input, which is unchanged."),
            (report.out, f"The records to train on, with whatever was missed{with_id}."),
            (report.originals, "Each original value with its replacement. `raflora delete-texts` deletes it."),
            (report.secret, "The secret that selects the replacements. Its holder can test a guess of an original."),
        ],
    )


def _report(
    job: Job, checked: Checked, classifiers: Sequence[Classifier], tally: Tally, *, is_new_secret: bool
) -> Report:
    folder = private_folder.private_folder_of(job.out)
    columns = job.records.columns
    num_alike, first = tally.look_alikes()
    notes = [*job.notes, *_notes(job.records, classifiers), *_notes_on_kept(columns, checked)]
    if checked.num_with_images:
        notes.append(f"The images of {checked.num_with_images:,} records and their file names were not searched.")
    if tally.num_unclear:
        notes.append(UNCLEAR_IN_A_FILE.format(count=tally.num_unclear))
    if tally.num_doubted:
        notes.append(f"For the worker, {DOUBTED.format(count=tally.num_doubted)}. A custom script would train it.")
    if tally.num_untrue:
        notes.append(f"{UNTRUE.format(count=tally.num_untrue)}. To keep a name that is nobody's: --keep FILE")
    if tally.num_unread:
        notes.append(f"{UNREAD.format(count=tally.num_unread)}. Name a classifier for it with --classifier.")
    if num_alike:
        notes.append(
            f"{num_alike:,} records differ from another only in their identifiers (first: line {first}). They can be "
            "in both the training and the test split, which makes the scores look better than they are."
        )
    return Report(
        time=datetime.now(UTC).isoformat(timespec="seconds"),
        version=software_version(),
        source=job.records.source.name,
        out=str(job.out),
        page=str(folder / private_folder.PAGE_FILE),
        originals=str(folder / private_folder.ORIGINALS_FILE),
        secret=str(job.secret_file),
        is_new_secret=is_new_secret,
        records=checked.num_records,
        changed_records=tally.num_changed,
        replaced={kind: tally.by_kind[kind] for kind in sorted(Kind, key=lambda kind: -tally.by_kind[kind])},
        kept=dict(tally.kept_by_kind),
        unclear=tally.num_unclear,
        found_by=dict(tally.by_detector),
        classifiers=[each.name for each in classifiers],
        searched_columns=[name for name in checked.names if name not in columns.kept],
        kept_columns=columns.kept,
        group_column=columns.config.group_column,
        look_alikes=num_alike,
        notes=notes,
    )


def _notes(records: InputRecords, classifiers: Sequence[Classifier]) -> Iterator[str]:
    config = records.columns.config
    if not classifiers:
        yield WITHOUT_CLASSIFIER
    for each in classifiers:
        if each.ignored_labels:
            yield f"What {each.name} labels {', '.join(each.ignored_labels)} is not replaced."
    yield from (f"Not read: {note}" for note in records.source.notes)
    if config.ignore_columns:
        yield f"These columns were left out: {', '.join(config.ignore_columns)}."
    if records.source.layout is Layout.DOCUMENTS:
        yield "The documents' file names were left out."


def _notes_on_kept(columns: Columns, checked: Checked) -> Iterator[str]:
    group = columns.config.group_column or ""
    if kind_of_field(group) in (Kind.NAME, Kind.EMAIL) or group in columns.named or group in checked.unsearched:
        yield (
            f"The column {group} identifies the persons for the test split and for opt-outs, so it stays "
            "as it is. It is not trained. To replace it too: --set data.group_by=none"
        )
    for name, count in checked.unsearched.items():
        if name != group:
            yield (
                f"The column {name} was taken for {columns.kept[name]} and is unchanged, but it seems to hold "
                f"identifiers in {count:,} record(s). To leave it out: {setting('ignore_columns', [name])}"
            )
