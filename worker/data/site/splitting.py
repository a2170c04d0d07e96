"""A site's training and test splits, made by the rule that the site has had since it joined."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from pathlib import Path

from raflora.worker.config import DataConfig
from raflora.worker.data.columns.checks import CAUSAL_LM, Table
from raflora.worker.data.site import stable_split
from raflora.worker.data.site.record_keys import KeyedRow, keyed_rows
from raflora.worker.data.site.used_records import UsedRecords
from raflora.worker.readers.rows import Row
from raflora.worker.site_state.split_rule import SplitRule

# The split by `SplitMethod.LEGACY`, from the records of the training and the test file.
type LegacySplit = Callable[[list[Row], list[Row], DataConfig], tuple[list[Row], list[Row]]]


@dataclass(frozen=True)
class SiteHistory:
    """What a site's split depends on besides its data."""

    rule: SplitRule = field(default_factory=SplitRule)
    state_dir: Path | None = None  # None: the data belongs to no worker, so no record is known to be trained on
    has_test_budget: bool = True  # with a budget: whether the test split has one of its own, as in a private federation
    keeps_holdout: bool = False  # as in the trainer's Load request
    trains_all_facts: bool = False  # as in its ModelOrder
    mark_persons: stable_split.MarkPersons = list


@dataclass(frozen=True)
class SiteSplit:
    """The records of both splits."""

    train: Sequence[KeyedRow] = ()
    test: Sequence[KeyedRow] = ()
    rule: SplitRule = field(default_factory=SplitRule)  # as chosen for this data, if no record had been used
    digest: str = ""  # of which records are on which side, before opt-outs
    is_same_file: bool = False  # the settings ask for an evaluation on the training file
    teaches_facts: bool = False  # otherwise a task

    @property
    def rows(self) -> tuple[list[Row], list[Row]]:
        """The cells of the training and of the test records."""
        return [one.row for one in self.train], [one.row for one in self.test]

    def only(self, rows: Sequence[Row]) -> SiteSplit:
        """Return the split with only these of its records."""
        kept = set(map(id, rows))
        train, test = ([one for one in side if id(one.row) in kept] for side in (self.train, self.test))
        return replace(self, train=train, test=test)

    def with_rows(self, rows: Sequence[Row]) -> SiteSplit:
        """Return the split with these cells for its training and then its test records. Each keeps its identity."""
        records = [replace(one, row=row) for one, row in zip((*self.train, *self.test), rows, strict=True)]
        return replace(self, train=records[: len(self.train)], test=records[len(self.train) :])


def split_records(
    train: Table, test: Table, history: SiteHistory, legacy: LegacySplit, *, has_budget: bool
) -> SiteSplit:
    """Split the records of the training file and of any test file. Raises DataError."""
    config = train.config
    if history.keeps_holdout and config.test is not None:
        alone = replace(train, config=config.model_copy(update={"test": None}))
        earlier = split_records(alone, replace(test, rows=()), history, legacy, has_budget=has_budget)
        train = replace(train, rows=[one.row for one in earlier.train])
    rule = history.rule
    is_held_out = config.test is None
    if rule.is_legacy:
        rows, tested = legacy(list(train.rows), list(test.rows), config)
        sides = keyed_rows(replace(train, rows=rows)), keyed_rows(replace(test, rows=tested))
    else:
        sides = keyed_rows(train), keyed_rows(test)
    used = UsedRecords(rule, history.state_dir)
    is_first = not rule.is_legacy and not used
    if is_first:
        rule = stable_split.first_rule(rule, sides[0], config, has_budget=has_budget)
    has_facts = train.task == CAUSAL_LM and stable_split.teaches_facts(rule, sides[0], config, history.mark_persons)
    if is_first and has_facts and history.trains_all_facts and not has_budget:
        rule = stable_split.sparing_facts(rule, sides[0], config, history.mark_persons)
    is_same_file = [row.where for row in train.rows] == [row.where for row in test.rows]
    if is_same_file and not (has_budget and history.has_test_budget):
        return SiteSplit(*sides, rule, _digest_of(sides), is_same_file=True, teaches_facts=has_facts)
    if not rule.is_legacy:
        if is_held_out:
            sides = stable_split.hold_out(sides[0], config, rule)
            stable_split.check_sides(sides, config)
        elif has_budget or history.state_dir is not None:
            sides = stable_split.without_overlap(sides, rule, has_budget=has_budget)
    digest = _digest_of(sides)
    sides = stable_split.with_earlier_sides(sides, used, is_held_out=is_held_out, has_budget=has_budget)
    return SiteSplit(*sides, rule, digest, teaches_facts=has_facts)


def _digest_of(sides: stable_split.Sides) -> str:
    total = blake2b(digest_size=16)
    for side in sides:
        total.update(b"".join(sorted(one.given + one.answer for one in side)) + b"\0")
    return total.hexdigest()
