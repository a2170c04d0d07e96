"""Privacy units: which examples belong to one record or person, and a private site's legacy split."""

from collections import defaultdict
from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass
from hashlib import blake2b

import structlog

from raflora.worker.config import DataConfig
from raflora.worker.data.groups import persons_of, written_groups_of
from raflora.worker.readers.rows import DataError, Row

log = structlog.get_logger()


@dataclass(frozen=True)
class Units:
    """The owners of a split's examples."""

    records: Sequence[int] = ()  # the record of each example; empty: each example is one
    groups: Sequence[str | None] = ()  # the group of each record; empty: there are none
    places: Sequence[str] = ()  # the file and row of each record

    def of(self, num_examples: int, *, per_person: bool) -> list[list[int]]:
        """Return the indices of each unit's examples. A record without a group is a person of its own."""
        found = defaultdict[Hashable, list[int]](list)
        for number, record in enumerate(self.records or range(num_examples)):
            found[(per_person and self.groups and self.groups[record]) or record].append(number)
        return list(found.values())

    def count(self, num_examples: int, *, per_person: bool) -> int:
        """Return the number of units that `of` finds."""
        records = self.records or range(num_examples)
        return len({self.groups[each] or each for each in records} if per_person and self.groups else set(records))


def units_of(rows: Sequence[Row], sources: Sequence[int], config: DataConfig) -> Units:
    """Return the owners of the examples that were prepared from these records."""
    return Units(sources, persons_of(rows, config) if config.has_groups else (), [row.where for row in rows])


def split_independently(
    rows: Sequence[Row], test: Sequence[Row], config: DataConfig, columns: Collection[str]
) -> tuple[list[Row], list[Row]]:
    """Return the legacy split of a site in a private federation. Raises DataError.

    A hash of the group, or else of the record's content, holds it out. No seed enters, so the split is the same in
    every federation. From a test file, the records and groups that are trained on are left out.
    """
    if config.max_examples is not None:
        raise DataError(
            "data.max_examples: in a sample, one record displaces another, which no noise covers; remove it"
        )
    groups = written_groups_of(rows, config)
    names = sorted(columns)

    def key_of(row: Row, group: str | None) -> bytes:
        return repr(group or [row.values.get(name) for name in names]).encode(errors="backslashreplace")

    if config.test is not None:
        # Two files of the same name in different folders are different records.
        trained = {(group or row.folder, key_of(row, group)) for row, group in zip(rows, groups, strict=True)}
        pairs = zip(test, written_groups_of(test, config), strict=True)
        kept = [row for row, group in pairs if (group or row.folder, key_of(row, group)) not in trained]
        if len(kept) < len(test):
            why = "they or their groups are in the training data, and would spend the privacy budget twice"
            log.warning("test records left out", left_out=len(test) - len(kept), of=len(test), why=why)
        return list(rows), kept
    splits: tuple[list[Row], list[Row]] = [], []
    for row, group in zip(rows, groups, strict=True):
        splits[
            int.from_bytes(blake2b(key_of(row, group), digest_size=8).digest()) < config.holdout_share * 2**64
        ].append(row)
    if not splits[0]:
        raise DataError(f"{config.train}: all {len(rows)} records were held out; add records, or set data.test")
    return splits
