"""The test split that follows the person: a hash of a record's person, or else of its input, decides its side.

No seed, row number, label or other record enters the hash, so the split is the same in every export and federation.
What the site has used before overrides the hash, so that a record stays on its side even if its ID changes.
A small site without a privacy budget adds to its test split once, before it first trains.

The fraction is met only on average: every appended record would move an exact threshold, and other records with it.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from hashlib import blake2b
from heapq import nsmallest

import structlog

from raflora.worker.config import USUAL_HOLDOUT, DataConfig
from raflora.worker.data.facts import Dialogue, facts_in
from raflora.worker.data.site.record_keys import KeyedRow, dialogue_of
from raflora.worker.data.site.used_records import UsedRecords
from raflora.worker.data.teaching import look_facts_up
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.site_state.split_rule import SplitRule, Use

type Sides = tuple[list[KeyedRow], list[KeyedRow]]  # the training and the test records
type MarkPersons = Callable[[Sequence[Row]], Sequence[Row]]  # sets `Row.withheld`, since persons are no facts

_TRAINED = (Use.TRAINED, Use.PERSONALIZED)
_FEW_PLACES = 100  # persons or inputs; among fewer, the hash often holds out far less than its share
_MOST_ANSWERS = 16  # per question; a prompt with more answers is a shared instruction
_SHARED_SHARE = 0.2  # of the records; if so many have a shared instruction, prompts cannot decide the split
MAX_SPARING_RECORDS = 1000  # a larger site seldom gets the passes that a fact of a single record needs

log = structlog.get_logger()


def first_rule(rule: SplitRule, records: Sequence[KeyedRow], config: DataConfig, *, has_budget: bool) -> SplitRule:
    """Return the rule for a site that has used no record yet. With a budget, it does not depend on the records."""
    rule = replace(rule, min_holdout=0.0, max_holdout=1.0, also_held=(), spares_facts=False)
    if has_budget:
        return replace(rule, with_answers=True)
    answers = Counter(given for given, _ in {(one.given, one.answer) for one in records})
    most = max(1, min(_MOST_ANSWERS, len(records) // 5))
    num_shared = sum(answers[one.given] > most for one in records)
    rule = replace(rule, with_answers=num_shared > _SHARED_SHARE * len(records))
    if config.test is not None:
        return rule
    places = sorted({_place(one, rule) for one in records})
    if places[-1] < config.holdout_share:
        return replace(rule, max_holdout=places[-1])
    wanted = math.floor(round(config.holdout_share * len(places), 6)) if len(places) < _FEW_PLACES else 0
    first = places[: min(max(1, wanted), len(places) - 1)]
    return replace(rule, also_held=tuple(place for place in first if place >= config.holdout_share))


def teaches_facts(rule: SplitRule, records: Sequence[KeyedRow], config: DataConfig, mark: MarkPersons) -> bool:
    """Return whether a language model's site teaches facts. One whose split was made for them goes on with them."""
    if config.teaches != "auto":
        return config.teaches == "facts"
    if rule.spares_facts:
        return True
    sample = nsmallest(MAX_SPARING_RECORDS, records, key=lambda one: one.given + one.answer)
    return look_facts_up(_dialogues_of(sample, config, mark))


def sparing_facts(rule: SplitRule, records: Sequence[KeyedRow], config: DataConfig, mark: MarkPersons) -> SplitRule:
    """Return a small site's first rule such that it holds out no record that alone teaches a fact."""
    if config.test is not None or config.holdout != "auto" or not _may_spare(records, config):
        return rule
    held = sorted({_place(one, rule) for one in hold_out(records, config, rule)[1]})
    spare = spare_places(_dialogues_of(records, config, mark), [_place(one, rule) for one in records], held)
    return rule if list(spare) == held else replace(rule, spares_facts=True, also_held=spare)


def spare_places(records: Sequence[Dialogue], places: Sequence[float], held: Sequence[float]) -> tuple[float, ...]:
    """Return as many places as `held` has, or fewer, such that each fact keeps a training record.

    A place is a record's hash, and the lowest ones come first, as in the usual split.
    """
    stated_at: dict[float, list[set[float]]] = defaultdict(list)
    for fact in facts_in(records):
        sources = {places[each.record] for each in fact}
        for place in sources:
            stated_at[place].append(sources)
    spare: list[float] = []
    for place in sorted(set(places))[:-1]:
        if len(spare) < len(held) and all(len(sources) > 1 for sources in stated_at[place]):
            spare.append(place)
            for sources in stated_at[place]:
                sources.remove(place)
    return tuple(spare)


def _may_spare(records: Sequence[KeyedRow], config: DataConfig) -> bool:
    """A site that has chosen a task or another share gets that share. Writing down the usual one moves no split."""
    return config.teaches != "task" and config.holdout_share == USUAL_HOLDOUT and len(records) < MAX_SPARING_RECORDS


def _dialogues_of(records: Sequence[KeyedRow], config: DataConfig, mark: MarkPersons) -> list[Dialogue]:
    rows = mark([one.row for one in records])
    return [dialogue_of(replace(one, row=row), config) for one, row in zip(records, rows, strict=True)]


def hold_out(records: Sequence[KeyedRow], config: DataConfig, rule: SplitRule) -> Sides:
    """Return the records on each side of the hash."""
    share = min(max(config.holdout_share, rule.min_holdout), rule.max_holdout)
    if rule.spares_facts and _may_spare(records, config):
        share = 0.0
    sides: Sides = [], []
    for record in records:
        place = _place(record, rule)
        sides[place < share or place in rule.also_held].append(record)
    return sides


def check_sides(sides: Sides, config: DataConfig) -> None:
    """Raise DataError if the training file cannot be split."""
    train, test = sides
    records = [*train, *test]
    if len(records) == 1:
        raise DataError(
            f"{config.train}: 1 record(s) are too few to hold out {config.holdout_share:.0%} for evaluation; "
            "provide more data or a test file"
        )
    if records[0].person and len({one.person for one in records}) == 1:
        by = f"data.group_column {config.group_column!r}" if config.group_column else "data.group_by"
        raise DataError(
            f"{config.train}: {by} has the same group for all {len(records)} records, so none can be held out; set "
            "data.test to a test file"
        )
    if not train:
        raise DataError(f"{config.train}: all {len(records)} records were held out; add records, or set data.test")


def without_overlap(sides: Sides, rule: SplitRule, *, has_budget: bool) -> Sides:
    """Leave out the records of a test file that the training file has too. Raises DataError.

    All records of a person in both files leave the test split. With a budget, copies are never left out,
    because one training record would remove any number of them.
    """
    train, test = sides
    contents = _contents(train, rule)
    persons = {one.person for one in train}

    def is_copy(record: KeyedRow) -> bool:
        return record.content(with_answers=rule.with_answers) in contents and bool(record.given)

    kept = [one for one in test if one.person is None or one.person not in persons]
    if not has_budget:
        kept = [one for one in kept if not is_copy(one)]
    else:
        copies = list(filter(is_copy, kept))
        has_other_ids = 2 * len(_contents(copies, rule)) > len(kept)  # persons share only a few common texts
        if refused := [one for one in copies if has_other_ids or one.person is None]:
            raise DataError(
                f"{refused[0].row.where}: this record is also in the training data, as are {len(refused) - 1} more, "
                "and would spend the privacy budget twice; remove them from data.train or data.test"
            )
    _log_left_out("test", len(kept), len(test), "they or their groups are in the training data")
    return train, kept


def with_earlier_sides(sides: Sides, used: UsedRecords, *, is_held_out: bool, has_budget: bool) -> Sides:
    """Keep trained records out of the test split, and records with noised test counts out of the training split.

    A trained record that the hash now holds out is trained on again. One in a test file is left out.
    """
    if not used:
        return sides
    train, test = sides
    trained = _used_as(test, train, used, _TRAINED, by_person=is_held_out or has_budget)
    kept = [one for one, is_used in zip(test, trained, strict=True) if not is_used]
    if not is_held_out:
        _log_left_out("test", len(kept), len(test), "this site has trained on them")
    elif len(kept) < len(test):
        why = "this site has trained on them; their IDs, the data or the settings of the split have changed"
        log.warning("held-out records stay in the training split", records=len(test) - len(kept), of=len(test), why=why)
        train = [*train, *(one for one, is_used in zip(test, trained, strict=True) if is_used)]
    tested = _used_as(train, kept, used, (Use.TESTED,), by_person=True)
    rest = [one for one, is_used in zip(train, tested, strict=True) if not is_used]
    _log_left_out("training", len(rest), len(train), "they have spent the privacy budget of the test split")
    return rest, kept


def _used_as(
    records: Sequence[KeyedRow],
    across: Sequence[KeyedRow],
    used: UsedRecords,
    uses: Sequence[Use],
    *,
    by_person: bool,
) -> list[bool]:
    """Return whether each record has had one of these uses, or with `by_person`, whether its person has.

    An input that is `across` the split today may have been used as another person's record.
    """
    if not used.has_any(*uses):
        return [False] * len(records)
    explained = {digest for one in across for digest in used.content_digests(one)}
    found = [any(used.has(digest, *uses) for digest in {*used.content_digests(one)} - explained) for one in records]
    if not by_person:
        return found
    persons = {one.person for one, is_used in zip(records, found, strict=True) if is_used} - {None}
    return [
        is_used or one.person in persons or used.has(used.person_digest(one), *uses)
        for one, is_used in zip(records, found, strict=True)
    ]


def _place(record: KeyedRow, rule: SplitRule) -> float:
    """Return the number from 0 to 1 that the record's hash stands for."""
    if record.person is None:
        key = record.images or record.content(with_answers=rule.with_answers)
    else:
        key = record.person.encode(errors="surrogatepass")
    return int.from_bytes(blake2b(key, digest_size=6).digest()) / 2**48


def _contents(records: Sequence[KeyedRow], rule: SplitRule) -> set[bytes]:
    return {one.content(with_answers=rule.with_answers) for one in records}


def _log_left_out(side: str, num_kept: int, num_records: int, why: str) -> None:
    if num_kept < num_records:
        log.warning(f"{side} records left out", left_out=num_records - num_kept, of=num_records, why=why)
