"""Which records a site evaluates on: none whose copy is trained on, and none of a group that is.

Without copies and groups the choice depends on the number of records and the seed alone. What cannot be kept apart is
told with a count.
"""

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from hashlib import blake2b
from typing import Any, TypeAlias, TypeVar
from unicodedata import normalize

import numpy as np
import structlog
from numpy.typing import NDArray

from raflora.worker.config import DataConfig
from raflora.worker.readers.names import as_read
from raflora.worker.readers.rows import DataError, Row, is_nothing

# What two records have in common if the one tells about the other; None: it cannot be told.
Mark: TypeAlias = Hashable | None
Sides: TypeAlias = NDArray[np.bool_]  # [rows], whether a record is evaluated on
Marked = TypeVar("Marked", bound=Hashable)
Given: TypeAlias = Callable[[Sequence[Row]], Sequence[Mark]]  # what a model is given of each record

_INVISIBLE = dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u200e\u200f\u2060\ufeff"))
# Columns that say whose a record is, without what stands between their words.
_OWNERS = re.compile(
    r"(patient|subject|participant|proband|speaker|donor|group)s?|mrn|"
    r"(pat|patient|subject|participant|proband|speaker|donor|group|person|user|customer|author|family|household|animal|case"
    r"|study|scan|slide|lesion|video|document|doc|conversation|patienten|probanden|fall)(u?id|no|nr|num|number|nummer|key)"
)
_FEWEST_OWNERS = 5  # whose records are a fifth or more of all, is rather a kind of record
_MOST_ANSWERS = 16  # to one question; what stands before more answers is an instruction
_SHOWN = 3  # columns in a sentence

log = structlog.get_logger()


def mark_of(*texts: str) -> bytes:
    """The same for texts that differ in blanks, letter case or invisible signs alone."""
    found = blake2b(digest_size=16)
    for text in texts:
        plain = text if text.isascii() else normalize("NFKC", text).translate(_INVISIBLE)
        found.update(" ".join(plain.split()).casefold().encode(errors="surrogatepass") + b"\0")
    return found.digest()


def marks(rows: Sequence[Row], mark: Callable[[Row], Marked]) -> list[Marked | None]:
    """Of each record; None for one that cannot be used: who prepares it says why."""
    found = list[Marked | None]()
    for row in rows:
        try:
            found.append(mark(row))
        except DataError:
            found.append(None)
    return found


def marks_of_answers(asked: Sequence[tuple[bytes, bytes] | None]) -> list[Mark]:
    """Of questions with their answers: the question, or both where so many share it that it is an instruction."""
    count = Counter(pair[0] for pair in asked if pair is not None)
    most = min(_MOST_ANSWERS, len(asked) // 5)
    return [pair if pair is None or count[pair[0]] > most else pair[0] for pair in asked]


def divide(rows: list[Row], config: DataConfig, given: Given, order: Sequence[int]) -> tuple[list[Row], list[Row]]:
    """What is trained on and what is held out, by the first records in this order that can be. Raises DataError."""
    wanted = max(1, round(len(rows) * config.holdout))
    if wanted >= len(rows):
        raise DataError(
            f"{config.train}: {len(rows)} record(s) are too few to hold out {config.holdout:.0%} for evaluation; "
            "give more data or a test file"
        )
    copies, groups = given(rows), _groups_in(rows, config.group_column)
    by_group, families = _families(groups), _families(copies, groups)
    if config.group_column is not None and _largest(families) > max(2 * wanted, _largest(by_group)):
        families = by_group  # a text that many groups share would tie them together
    held = _choose(families, order, wanted)
    most = min(len(rows) - 1, max(wanted + wanted // 2, len(rows) // 3))
    if len(held) > most:  # of a few texts, each many times: too little would be left to learn
        held = _choose(by_group, order, wanted)
    if len(held) == len(rows):
        raise DataError(
            f"{config.train}: data.group_column {config.group_column!r} names one group for all {len(rows)} "
            "records, so none can be held out; give a test file with data.test"
        )
    is_held = np.zeros(len(rows), dtype=bool)
    is_held[held] = True
    _tell(copies, is_held, wanted)
    if config.group_column is None:
        _propose(rows, is_held, config)
    return [row for row, out in zip(rows, is_held, strict=True) if not out], [rows[n] for n in np.flatnonzero(is_held)]


def tell_shared(train: Sequence[Row], test: Sequence[Row], config: DataConfig, given: Given) -> None:
    """Says how many records of a test file are trained on, too."""
    rows = [*train, *test]
    is_test = np.arange(len(rows)) >= len(train)
    shared = _on_both_sides(given(rows), is_test)
    if shared:
        log.warning(
            "test records are copies of training records",
            copies=shared,
            of=len(test),
            why="the evaluation measures what was learnt by heart; take them out of data.train or data.test",
        )
    if config.group_column is None:
        _propose(rows, is_test, config)
    elif shared := _on_both_sides(_groups_in(rows, config.group_column), is_test):
        log.warning(
            "test records are of groups that are trained on", records=shared, of=len(test), column=config.group_column
        )


def _largest(families: Sequence[int]) -> int:
    return max(Counter(families).values())


def _choose(families: Sequence[int], order: Sequence[int], wanted: int) -> list[int]:
    """Whole families, the first ones in the order that bring the number nearer to what is wanted; one at least."""
    size, held, number = Counter(families), set[int](), 0
    for record in order:
        family = families[record]
        if family not in held and size[family] < 2 * (wanted - number) and number + size[family] < len(families):
            held.add(family)
            number += size[family]
        if number >= wanted:
            break
    if not held:
        held = {min((families[record] for record in order), key=size.__getitem__)}
    return [record for record, family in enumerate(families) if family in held]


def _families(*marks: Sequence[Mark]) -> list[int]:
    """A number for each record: the same for two that share a mark, also through others."""
    above = list(range(len(marks[0])))

    def top(record: int) -> int:
        while above[record] != record:
            above[record] = record = above[above[record]]
        return record

    for kind in marks:
        first: dict[Mark, int] = {}
        for record, mark in enumerate(kind):
            if mark is not None:
                above[top(record)] = top(first.setdefault(mark, record))
    return [top(record) for record in range(len(above))]


def _groups_in(rows: Sequence[Row], column: str | None) -> list[Mark]:
    """The group of each record, if the site names a column. Raises DataError if no record has one."""
    if column is None:
        return [None] * len(rows)
    groups: list[Mark] = [_group(row.values.get(column)) for row in rows]
    if rows and not any(groups):
        _ = rows[0][column]
    if missing := groups.count(None):
        log.warning(
            "records without a group", column=column, records=missing, of=len(rows), why="each is one by itself"
        )
    return groups


def _group(value: Any) -> str | None:
    if is_nothing(value, may_lack=True):
        return None
    return as_read(str(int(value) if isinstance(value, float) and value.is_integer() else value))


def _on_both_sides(marks: Iterable[Mark], is_test: Sides) -> int:
    """Test records whose mark a training record has, too."""
    pairs = list(zip(marks, is_test, strict=True))
    trained = {mark for mark, out in pairs if not out and mark is not None}
    return sum(1 for mark, out in pairs if out and mark in trained)


def _tell(copies: Sequence[Mark], is_held: Sides, wanted: int) -> None:
    held, total = int(is_held.sum()), len(copies)
    if shared := _on_both_sides(copies, is_held):
        log.warning(
            "held-out records are copies of records that are trained on",
            copies=shared,
            of=held,
            why="so many are alike that they cannot be kept apart; give a test file with data.test",
        )
    elif repeated := len(known := [mark for mark in copies if mark is not None]) - len(set(known)):
        log.info("copies of a record are held out together, or trained on together", copies=repeated, of=total)
    if not wanted <= 2 * held <= 4 * wanted:
        log.warning("another share than data.holdout is held out", records=held, wanted=wanted, of=total)


def _propose(rows: Sequence[Row], is_test: Sides, config: DataConfig) -> None:
    """Names a column that says whose a record is, if records of one owner are on both sides."""
    read = {value for key, value in config if key.endswith("_column")}
    columns = (str(name) for name in rows[0].values if name not in read)
    for name in [name for name in columns if _OWNERS.fullmatch(re.sub(r"\W|_", "", name).lower())][:_SHOWN]:
        groups = [_group(row.values.get(name)) for row in rows]
        shared = _on_both_sides(groups, is_test)
        if shared and max(Counter(groups).values()) * _FEWEST_OWNERS <= len(rows):
            log.warning(
                f"test records of one {name} with training records",
                records=shared,
                of=int(sum(is_test)),
                why=f'with data.group_column = "{name}" all records of one stay on one side',
            )
