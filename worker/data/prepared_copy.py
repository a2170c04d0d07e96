"""The prepared copy of a site's text examples in its state folder, which joining and every start of the worker share.

    train.arrow, test.arrow  the examples
    *-records.arrow          each record's place, person and digests, and the cells of a language model's test records
    contents.json            the counts, the owners of the examples, and the warnings
    stamp.json               what the copy was made from; it is written last

The copy is only a cache: the same examples and split come without it.
"""

import fcntl
import hashlib
import json
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, fields, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any, NoReturn

import structlog
from pydantic import TypeAdapter

from raflora.common.system.durable import write_durably
from raflora.worker.data.arrow_files import ArrowSequence, write_arrow
from raflora.worker.data.loading import DataDescription, Example, LocalData
from raflora.worker.data.site.privacy_units import Units
from raflora.worker.data.site.record_keys import KeyedRow
from raflora.worker.data.site.splitting import SiteSplit
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.readers.source_digest import content_digest
from raflora.worker.site_state.split_rule import PREPARED_LOCK, USED_FILE, SplitRule, Use, discard_prepared

_STAMP_FILE = "stamp.json"
_CONTENTS_FILE = "contents.json"
_SIDES = ("train", "test")
_CHOSEN_OF_RULE = ("min_holdout", "max_holdout", "with_answers", "spares_facts")
_LIBRARIES = ("transformers", "tokenizers", "trl", "jinja2", "faker")
_CODE = ("common", "worker/data", "worker/deidentification", "worker/readers", "worker/trainer/tasks")
_MAX_HASHED_BYTES = 4 << 20  # a larger file is known by its size, inode and times

log = structlog.get_logger()


@dataclass(frozen=True)
class _Stamp:
    key: str
    used: str  # the digest of the site's used records, on which the split depends
    noted: frozenset[Use] = frozenset()  # the uses that are noted there for all records of the copy


_STAMP = TypeAdapter(_Stamp)
_DESCRIPTION = TypeAdapter(DataDescription)


def key_of(settings: object, files: Iterable[Path]) -> str:
    """Return a digest of the settings, the files, and the code that prepares examples. Raises OSError."""
    package = Path(__file__).parents[2]
    code = sorted(file for folder in _CODE for file in (package / folder).rglob("*.py"))
    total = hashlib.sha256(ascii([settings, *map(version, _LIBRARIES)]).encode())
    for file in (*code, *files):
        stat = file.stat()
        total.update(ascii((file.name, stat.st_size)).encode())
        times = stat.st_ino, stat.st_mtime_ns, stat.st_ctime_ns
        total.update(file.read_bytes() if stat.st_size <= _MAX_HASHED_BYTES else ascii(times).encode())
    return total.hexdigest()


@contextmanager
def preparing_alone(state_dir: Path) -> Iterator[None]:
    """Let one process of a group prepare while the others wait. The agent limits the time of a load."""
    with open(os.open(state_dir / PREPARED_LOCK, os.O_RDWR | os.O_CREAT, 0o600), "rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


class PreparedCopy:
    """The copy for one key. A folder holds one copy, so preparing another deletes it."""

    def __init__(self, state_dir: Path, key: str, folder: str, unread: Collection[str]) -> None:
        """`unread` are the notes on files that are not read. They may change, so their warnings are not stored."""
        self.folder = state_dir / folder
        self._unread = unread
        self._state_dir = state_dir
        self.key = key

    def load(self, prepare: Callable[[], LocalData], rule: SplitRule, *, needs_test_rows: bool) -> LocalData:
        """Open the copy, which `prepare` first builds unless it is current, and log what that logged."""
        with preparing_alone(self._state_dir):
            if self._current_stamp():
                with suppress(OSError, ValueError, LookupError):  # a damaged copy is built again
                    return self._open(rule)
            discard_prepared(self._state_dir, self.folder.name)
            self.folder.mkdir(0o700)
            try:
                stamp = _Stamp(self.key, self._used_digest())
                with recorded_logs() as events:
                    self._write(prepare(), events, needs_test_rows=needs_test_rows)
                self._write_stamp(stamp)
            except BaseException:
                discard_prepared(self._state_dir, self.folder.name)
                raise
            return self._open(rule)

    def keep(self, examples: Iterable[Example], *, is_training: bool) -> Sequence[Example]:
        """See ExampleStore."""
        path = self.folder / f"{_SIDES[not is_training]}.arrow"
        write_arrow(path, examples)
        return ArrowSequence(path, dict)

    def note_once(self, use: Use, note: Callable[[], None]) -> None:
        """Call `note` unless an earlier start has. Noting the copy's own records moves none, so it stays current."""
        stamp = self._current_stamp()
        if stamp is None or use not in stamp.noted:
            note()
            with preparing_alone(self._state_dir), suppress(OSError, ValueError):
                if stamp and stamp == self._read_stamp():
                    self._write_stamp(_Stamp(self.key, self._used_digest(), stamp.noted | {use}))

    def _current_stamp(self) -> _Stamp | None:
        with suppress(OSError, ValueError):
            stamp = self._read_stamp()
            return stamp if (stamp.key, stamp.used) == (self.key, self._used_digest()) else None
        return None

    def _read_stamp(self) -> _Stamp:
        return _STAMP.validate_json((self.folder / _STAMP_FILE).read_bytes())

    def _write_stamp(self, stamp: _Stamp) -> None:
        write_durably(self.folder / _STAMP_FILE, _STAMP.dump_json(stamp), 0o600)

    def _used_digest(self) -> str:
        return content_digest(str(self._state_dir / USED_FILE))

    def _write(self, data: LocalData, events: Sequence[Mapping[str, Any]], *, needs_test_rows: bool) -> None:
        split = data.split
        for side, examples, records in zip(_SIDES, (data.train, data.test), (split.train, split.test), strict=True):
            if not isinstance(examples, ArrowSequence):
                write_arrow(self.folder / f"{side}.arrow", examples)
            stored = (_stored(one, with_cells=needs_test_rows and side == "test") for one in records)
            write_arrow(self.folder / f"{side}-records.arrow", stored)
        described = {each.name: getattr(data, each.name) for each in fields(DataDescription)}
        contents = {
            "data": asdict(DataDescription(**described)),
            "units": [(units.records, units.groups) for units in (data.train_units, data.test_units)],
            "rule": {name: getattr(split.rule, name) for name in _CHOSEN_OF_RULE},
            "also_held": split.rule.also_held,
            "split": {"digest": split.digest, "is_same_file": split.is_same_file, "teaches_facts": split.teaches_facts},
            "events": [event for event in events if event["fields"].get("why") not in self._unread],
        }
        write_durably(self.folder / _CONTENTS_FILE, json.dumps(contents, default=str).encode(), 0o600)

    def _open(self, rule: SplitRule) -> LocalData:
        contents = json.loads((self.folder / _CONTENTS_FILE).read_bytes())
        rule = replace(rule, **contents["rule"], also_held=tuple(contents["also_held"]))
        records = [self.folder / f"{side}-records.arrow" for side in _SIDES]
        train, test = (ArrowSequence(path, _restored) for path in records)
        train_units, test_units = (
            Units(sources, groups, ArrowSequence(path, lambda one: _restored(one).row.where))
            for path, (sources, groups) in zip(records, contents["units"], strict=True)
        )
        data = LocalData(
            train=ArrowSequence(self.folder / "train.arrow", dict),
            test=ArrowSequence(self.folder / "test.arrow", dict),
            test_rows=ArrowSequence(records[1], lambda one: _restored(one).row),
            train_units=train_units,
            test_units=test_units,
            split=SiteSplit(train, test, rule, **contents["split"]),
            store=self,
            **vars(_DESCRIPTION.validate_python(contents["data"])),
        )
        _log_again(contents["events"])
        return data


def _stored(record: KeyedRow, *, with_cells: bool) -> dict[str, Any]:
    described = record.row.where, record.person, dict(record.row.values) if with_cells else {}
    digests = {"given": record.given, "answer": record.answer, "details": record.details}
    return {"record": json.dumps(described, default=str), **digests}


def _restored(stored: Mapping[str, Any]) -> KeyedRow:
    where, person, cells = json.loads(stored["record"])
    return KeyedRow(Row(where, Path(), cells), person, stored["given"], stored["answer"], details=stored["details"])


@contextmanager
def recorded_logs() -> Iterator[list[Mapping[str, Any]]]:
    """Hold back the log events of all levels, because every later start must give the same warnings."""
    events: list[Mapping[str, Any]] = []

    def record(_: Any, level: str, event: Mapping[str, Any]) -> NoReturn:
        events.append({"level": level, "fields": event})
        raise structlog.DropEvent

    before = structlog.get_config()
    structlog.configure(processors=[record], wrapper_class=structlog.make_filtering_bound_logger(0))
    try:
        try:
            yield events
        finally:
            structlog.configure(**before)
    except DataError:
        _log_again(events)  # they may explain it
        raise


def _log_again(events: Iterable[Mapping[str, Any]]) -> None:
    for event in events:
        getattr(log, event["level"])(**event["fields"])
