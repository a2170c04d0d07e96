"""The fingerprints of records, the warnings about overlapping splits, and the legacy split (`SplitMethod.LEGACY`).

That split keeps duplicates and groups together, but depends on the order and the number of the records. All other
sites use `stable_split.py`.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from hashlib import blake2b
from unicodedata import normalize

import numpy as np
import structlog
from numpy.typing import NDArray

from raflora.worker.config import DataConfig
from raflora.worker.data.groups import likely_grouping, persons_of, written_groups_of
from raflora.worker.readers.rows import DataError, Row

# A key that two records share if one leaks information about the other; None if unknown.
type Fingerprint = Hashable | None
type SplitMask = NDArray[np.bool_]  # [rows], whether a record is in the test split
# Fingerprints the model input of each record.
type Fingerprinter = Callable[[Sequence[Row]], Sequence[Fingerprint]]

_INVISIBLE = dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u200e\u200f\u2060\ufeff"))
_MOST_ANSWERS = 16  # per question; a prompt with more answers is treated as a shared instruction

log = structlog.get_logger()


def text_fingerprint(*texts: str) -> bytes:
    """Return a fingerprint of the texts that ignores whitespace differences, letter case and invisible characters."""
    found = blake2b(digest_size=16)
    for text in texts:
        plain = text if text.isascii() else normalize("NFKC", text).translate(_INVISIBLE)
        found.update(" ".join(plain.split()).casefold().encode(errors="surrogatepass") + b"\0")
    return found.digest()


def row_fingerprints[FingerprintT: Hashable](
    rows: Sequence[Row], mark: Callable[[Row], FingerprintT]
) -> list[FingerprintT | None]:
    """Return the fingerprint of each record, or None for an unusable one. Its error is reported during preparation."""
    found = list[FingerprintT | None]()
    for row in rows:
        try:
            found.append(mark(row))
        except DataError:
            found.append(None)
    return found


def answer_fingerprints(asked: Sequence[tuple[bytes, bytes] | None]) -> list[Fingerprint]:
    """Fingerprint question-answer pairs by the question, or by both if the question is a widely shared instruction."""
    count = Counter(pair[0] for pair in asked if pair is not None)
    most = min(_MOST_ANSWERS, len(asked) // 5)
    return [pair if pair is None or count[pair[0]] > most else pair[0] for pair in asked]


def split_rows(
    rows: list[Row], config: DataConfig, given: Fingerprinter, order: Sequence[int]
) -> tuple[list[Row], list[Row]]:
    """Return the training and test splits, holding out the first eligible records in `order`. Raises DataError."""
    wanted = max(1, round(len(rows) * config.holdout_share))
    if wanted >= len(rows):
        raise DataError(
            f"{config.train}: {len(rows)} record(s) are too few to hold out {config.holdout_share:.0%} for evaluation; "
            "provide more data or a test file"
        )
    copies = given(rows)
    groups = written_groups_of(rows, config)
    by_group = _components(groups)
    components = _components(copies, groups)
    if any(groups) and _largest(components) > max(2 * wanted, _largest(by_group)):
        components = by_group  # a text that many groups share would merge those groups
    held = _choose(components, order, wanted)
    most = min(len(rows) - 1, max(wanted + wanted // 2, len(rows) // 3))
    if len(held) > most:  # with a few often repeated texts, too little would be left for training
        held = _choose(by_group, order, wanted)
    if len(held) == len(rows):
        by = f"data.group_column {config.group_column!r}" if config.group_column else "data.group_by"
        raise DataError(
            f"{config.train}: {by} has the same group for all {len(rows)} records, so none can be held out; set "
            "data.test to a test file"
        )
    is_held = np.zeros(len(rows), dtype=bool)
    is_held[held] = True
    return [row for row, out in zip(rows, is_held, strict=True) if not out], [rows[n] for n in np.flatnonzero(is_held)]


def warn_overlap(
    train: Sequence[Row], test: Sequence[Row], config: DataConfig, given: Fingerprinter, *, has_classes: bool = True
) -> None:
    """Warn about what the two splits share, and about records without a group."""
    rows = [*train, *test]
    is_test = np.arange(len(rows)) >= len(train)
    copies = given(rows)
    if config.test is None:
        _log_split(copies, is_test, max(1, round(len(rows) * config.holdout_share)))
    elif shared := _on_both_sides(copies, is_test):
        log.warning(
            "test records are copies of training records",
            copies=shared,
            of=len(test),
            why="the evaluation measures memorization; remove them from data.train or data.test",
        )
    _suggest_grouping(rows, is_test, config, has_classes=has_classes)
    column = config.group_column or config.group_by
    groups = persons_of(rows, config)
    if config.has_groups and (missing := groups.count(None)):
        log.warning(
            "records without a group", column=column, records=missing, of=len(rows), why="each is a separate group"
        )
    if shared := _on_both_sides(groups, is_test):
        log.warning("test records are of groups that are trained on", records=shared, of=len(test), column=column)


def _largest(components: Sequence[int]) -> int:
    return max(Counter(components).values())


def _choose(components: Sequence[int], order: Sequence[int], wanted: int) -> list[int]:
    """Hold out whole components, in `order`, as long as each brings the count closer to `wanted`. Take at least one."""
    size = Counter(components)
    held = set[int]()
    number = 0
    for record in order:
        component = components[record]
        if (
            component not in held
            and size[component] < 2 * (wanted - number)
            and number + size[component] < len(components)
        ):
            held.add(component)
            number += size[component]
        if number >= wanted:
            break
    if not held:
        held = {min((components[record] for record in order), key=size.__getitem__)}
    return [record for record, component in enumerate(components) if component in held]


def _components(*key_lists: Sequence[Fingerprint]) -> list[int]:
    """Return a component ID for each record. Records that share a key, directly or transitively, get the same ID."""
    parent = list(range(len(key_lists[0])))

    def root(record: int) -> int:
        while parent[record] != record:
            parent[record] = record = parent[parent[record]]
        return record

    for keys in key_lists:
        first: dict[Fingerprint, int] = {}
        for record, mark in enumerate(keys):
            if mark is not None:
                parent[root(record)] = root(first.setdefault(mark, record))
    return [root(record) for record in range(len(parent))]


def _on_both_sides(keys: Iterable[Fingerprint], is_test: SplitMask) -> int:
    """Count the test records that share their key with a training record."""
    pairs = list(zip(keys, is_test, strict=True))
    trained = {mark for mark, out in pairs if not out and mark is not None}
    return sum(1 for mark, out in pairs if out and mark in trained)


def _log_split(copies: Sequence[Fingerprint], is_held: SplitMask, wanted: int) -> None:
    held = int(is_held.sum())
    total = len(copies)
    if shared := _on_both_sides(copies, is_held):
        log.warning(
            "held-out records are copies of records that are trained on",
            copies=shared,
            of=held,
            why="there are too many duplicates to keep them apart; set data.test to a test file",
        )
    elif repeated := len(known := [mark for mark in copies if mark is not None]) - len(set(known)):
        log.info("copies of a record are held out together, or trained on together", copies=repeated, of=total)
    if not wanted <= 2 * held <= 4 * wanted:
        log.warning("another share than data.holdout is held out", records=held, wanted=wanted, of=total)


def _suggest_grouping(rows: Sequence[Row], is_test: SplitMask, config: DataConfig, *, has_classes: bool) -> None:
    """Warn if no groups are set, but a subject has records in both splits."""
    found = likely_grouping(rows, config, has_classes=has_classes)
    if found and (shared := _on_both_sides(found.groups, is_test)):
        log.warning(
            f"test records of one {found.name} with training records",
            records=shared,
            of=int(sum(is_test)),
            why=f'the scores are too good; set data.{found.key} = "{found.value}" to keep each group in a single split',
        )
