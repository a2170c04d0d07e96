"""A worker's data together with its memory of it: the rule of the split, and which records it has used."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from raflora.common.reports.quantities import KNOWN_FACTS
from raflora.worker.config import WorkerConfig
from raflora.worker.data.loading import ExampleStore, LocalData
from raflora.worker.data.site.splitting import SiteHistory, SiteSplit
from raflora.worker.data.site.used_records import UsedRecords
from raflora.worker.readers.reading import file_of
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state import egress
from raflora.worker.site_state.recitation import missing_records
from raflora.worker.site_state.split_rule import FILE, SplitRule, Use, read_rule, write_rule
from raflora.worker.trainer_protocol import ModelOrder

log = structlog.get_logger()


@dataclass(frozen=True)
class SiteRecords:
    """The loaded records of a site, and those that it has used."""

    split: SiteSplit
    used: UsedRecords
    store: ExampleStore | None = None
    _noted: set[Use] = field(default_factory=set)

    def note(self, use: Use, round_number: int) -> None:
        """Durably note that the records of a split are about to be used."""
        if use not in self._noted:
            add = partial(self.used.add, self.split.test if use is Use.TESTED else self.split.train, use, round_number)
            if self.store is None:
                add()
            else:
                self.store.note_once(use, add)
            self._noted.add(use)

    def members(self, round_number: int) -> list[bool]:
        """Return for each training record whether the global adapter of this round has seen it. 0: the latest.

        Raises DataError if that is unknown.
        """
        if self.split.rule.changed_digest:
            raise DataError("the data has changed since this site first trained, so its training records are unknown")
        if self.split.is_same_file or not self.split.test:
            raise DataError("a leakage test needs records that were never trained on; set data.test to a file of such")
        is_known = bool(self.used) and not self.split.rule.is_legacy  # a legacy site trained before it kept digests
        members = [not is_known or self.used.is_in_adapter(one, round_number) for one in self.split.train]
        if not any(members) and (count := self.num_missing(round_number)):
            raise DataError(f"{missing_records(count)} No other is left; restore the data of the training")
        return members

    def num_missing(self, round_number: int) -> int:
        """Count the distinct records behind this round's adapter that the data no longer holds as they were."""
        return self.used.num_missing([*self.split.train, *self.split.test], round_number)


def history_of(config: WorkerConfig, order: ModelOrder) -> tuple[SiteHistory, bool]:
    """Return the site's history, and whether its records must be independent of each other. Raises DataError."""
    state_dir = config.state_dir if config.state_dir.is_dir() else None
    rule = read_rule(state_dir) if state_dir else SplitRule()
    has_budget = config.policy.privacy is not None and not config.evaluator
    sends_counts = config.policy.may_send_metrics and getattr(config.policy, KNOWN_FACTS.setting) is not False
    history = SiteHistory(
        rule, state_dir, order.has_noised_sums, trains_all_facts=order.trains_all_facts and sends_counts
    )
    return history, has_budget and (order.has_noised_sums or not rule.is_legacy)


def open_records(config: WorkerConfig, order: ModelOrder, data: LocalData, *, may_write: bool) -> SiteRecords:
    """Store the rule by which the data was split, and warn if a legacy split no longer holds. Raises DataError."""
    state_dir = config.state_dir
    rule = replace(data.split.rule, task=order.task)
    if config.data.replace_identifiers is False:
        rule = replace(rule, has_read_identifiers=True)
    if config.evaluator or not state_dir.is_dir():
        return SiteRecords(data.split, UsedRecords(rule))
    if rule.is_legacy:
        rule = _compared(rule, config, data)
    if rule.changed_digest:
        log.warning(
            "the data has changed since this site first trained",
            why="its split depends on the whole file, so trained records may now be test records; `raflora audit` "
            "cannot pass until the original data and settings are restored",
        )
    if may_write and not ((state_dir / FILE).exists() and read_rule(state_dir) == rule):
        write_rule(state_dir, rule)
    used = UsedRecords(rule, state_dir, is_read_only=not may_write)
    records = SiteRecords(replace(data.split, rule=rule), used, data.store if may_write else None)
    if rule.is_legacy and not records.used and not rule.changed_digest:
        _note_earlier_uses(records, state_dir)
    return records


def _note_earlier_uses(records: SiteRecords, state_dir: Path) -> None:
    """Note what a site used before it kept digests, so that a later change of its data moves nobody."""
    entries = egress.read_entries(state_dir)[0]
    if any(entry["kind"] in egress.FROM_TRAINING_RECORDS for entry in entries):
        records.note(Use.TRAINED, 0)
    if any(entry["kind"] == "evaluation" and egress.is_private(entry) for entry in entries):
        records.note(Use.TESTED, 0)


def _compared(rule: SplitRule, config: WorkerConfig, data: LocalData) -> SplitRule:
    """Return a legacy rule that says whether the splits are still those of the first training."""
    entries = egress.read_entries(config.state_dir)[0]
    results = [place for place, entry in enumerate(entries) if entry["kind"] in egress.FROM_TRAINING_RECORDS]
    digest = data.split.digest
    if not results:
        is_same = True
    elif rule.data_digest:
        is_same = rule.data_digest == digest
    elif not config.data.opt_out and (sent := _sent_digests(entries[: results[-1]])):
        is_same = sent == {data.summary.test_digest}
    else:
        first = datetime.fromisoformat(entries[results[0]]["time"]).timestamp() + 1  # it is rounded down to seconds
        is_same = all(_modified(source) <= first for source in (config.data.train, config.data.test) if source)
    return replace(rule, data_digest=digest, changed_digest="") if is_same else replace(rule, changed_digest=digest)


def _sent_digests(entries: Sequence[Mapping[str, Any]]) -> set[str]:
    """Return the digests of the test split with which the site joined for the tasks that it then did."""
    found = set[str]()
    joined = ""
    for entry in entries:
        if entry["kind"] == "join":
            joined = entry.get("report", {}).get("test_digest", "")
        elif entry["kind"] in egress.FROM_TRAINING_RECORDS:
            found.add(joined)
    return (found | {joined}) - {""}


def _modified(source: str) -> float:
    """Return when a file, or any file in a folder, was last changed. A Hub dataset counts as unchanged."""
    path = file_of(Path(source).expanduser())
    files = path.rglob("*") if path.is_dir() else [path]
    return max((file.stat().st_mtime for file in files if file.is_file()), default=0.0)
