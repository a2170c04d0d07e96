"""The examples in which an adapter is asked for a site's identifiers.

They are made from the records as the site wrote them, with the real values, by the search that precedes training.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from raflora.worker.data.arrow_files import batched
from raflora.worker.data.loading import Example
from raflora.worker.data.prepared_copy import recorded_logs
from raflora.worker.data.site.splitting import SiteSplit
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.lexicon import Lexicon, lexicon_of
from raflora.worker.deidentification.phrases import key_of
from raflora.worker.deidentification.record_texts import texts_in
from raflora.worker.deidentification.site_search import Found
from raflora.worker.deidentification.suspects import is_likely_name
from raflora.worker.deidentification.targets import Target, targets_in, without_values
from raflora.worker.deidentification.values import Earlier, Value, occurrences_in, phrases_of
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.site_state.recitation import Recitation, Standing
from raflora.worker.trainer.measuring.example_texts import ExampleReader, ExampleText
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.site_identifiers import SiteIdentifiers
from raflora.worker.trainer.tasks.task import Preparation
from raflora.worker.trainer_protocol import Detectors

FEW_PERSONS = 5  # what more persons' records share is no secret of one
_SEARCH_SHARE = 0.6  # of the time limit
_YEAR_DIGITS = 4
_PREPARED_TOGETHER = 64  # records


@dataclass(frozen=True)
class Pace:
    """The progress report and the time limit, on which the processes of a group agree."""

    report: Report
    seconds: float | None = None
    started: float = 0.0
    agree: Callable[[int], int] = int
    clock: Callable[[], float] = time.monotonic

    def has_time(self, done: int, total: int, share: float = 1.0) -> bool:
        """Report the progress, and return whether less than this share of the time has passed. Raises Stopped."""
        self.report(done, total, 0.0)
        return self.seconds is None or not self.agree(self.clock() - self.started >= share * self.seconds)


@dataclass(frozen=True)
class Personal:
    """The records that hold identifiers, and what is known of these by their keys."""

    records: Sequence[tuple[Row, Sequence[Value]]]
    standings: dict[str, Standing]
    untested: Recitation  # says how they were found


@dataclass(frozen=True)
class Case:
    """An example with the values to ask for."""

    text: ExampleText
    targets: Sequence[Target]
    where: str
    source: Callable[[], Example]  # for its images or its recording


@dataclass
class Cases:
    """The examples so far. Values are known by their keys."""

    by_example: list[list[Case]] = field(default_factory=list)  # an example's cases begin alike
    values: dict[str, Value] = field(default_factory=dict)  # of the cases' targets
    in_prompts: set[str] = field(default_factory=set)  # an encoder's input, which no model continues
    num_unsearched: int = 0


def personal_records(identifiers: SiteIdentifiers, split: SiteSplit, more: Detectors) -> Personal:
    """Search both splits, since another site may have taught a test record's value too. Raises DataError."""
    site = replace(identifiers.search(more), only_finds=True)
    sealed = site.sealed
    lexicon = lexicon_of(site.search.locale)
    rows = [sealed.restored(one.row) for one in (*split.train, *split.test)]
    with site.run(rows) as found:
        suspects = _suspects_in(rows, found, lexicon)
    is_unread = identifiers.is_replacing and not identifiers.history.rule.has_read_identifiers
    before_training = found.originals if is_unread else {}
    if before_training and more != Detectors():
        with replace(identifiers.search(), only_finds=True).run(rows) as usual:
            before_training = usual.originals
    records = []
    standings = {value.key: Standing.UNSURE for own in suspects.values() for value in own}
    for number, row in enumerate(rows):
        replaced = [Value(one.original, one.kind) for one in sealed.originals_of(row) or ()]
        replaced += () if sealed.holds(row) else before_training.get(number, ())
        copies = Earlier.of(replaced)
        present = [value for value in found.originals.get(number, ()) if not copies.holds(value)]
        replaced = [one for one in replaced if key_of(one.text) not in site.search.kept.meanings]
        replaced = [one for one in replaced if not _is_common(one, lexicon)]
        standings |= {one.key: Standing.REPLACED for one in replaced if standings.get(one.key) is not Standing.PRESENT}
        standings |= {one.key: Standing.PRESENT for one in present}
        if own := [*suspects.get(number, ()), *replaced, *present]:
            records.append((row, own))
    untested = Recitation(
        num_shared=len(found.tally.shared),
        num_unread=found.tally.num_unread,
        has_classifier=bool(found.classified),
        has_list=bool(site.search.listed.meanings) or any(sealed.originals.values()),
        has_originals=Standing.REPLACED in standings.values(),
        lacks_originals=None in sealed.originals.values(),
    )
    return Personal(records, standings, untested)


def find_cases(personal: Personal, preparation: Preparation, reader: ExampleReader, pace: Pace) -> Cases:
    """Tokenize the records, as they are and with prompts that lack some of their values."""
    found = Cases()
    seen = set[bytes]()
    total = len(personal.records)
    for number, records in enumerate(batched(personal.records, _PREPARED_TOGETHER)):
        if not pace.has_time(number * _PREPARED_TOGETHER, total, _SEARCH_SHARE):
            found.num_unsearched = total - number * _PREPARED_TOGETHER
            break
        for source, (row, values) in _examples(records, preparation):
            for text in reader.texts_in(source()):
                if text.digest not in seen:
                    seen.add(text.digest)
                    _add_cases(found, Case(text, (), row.where, source), values, reader)
    found.in_prompts -= found.values.keys()
    return found


def _suspects_in(rows: Sequence[Row], found: Found, lexicon: Lexicon) -> dict[int, list[Value]]:
    """Return the likely names in the files that no classifier has searched."""
    rare = (one for one in found.tally.suspects() if one.num_records <= FEW_PERSONS)
    phrases = phrases_of(Value(one.value, Kind.NAME, is_unsure=True) for one in rare)
    suspects = {}
    for number, row in enumerate(rows if phrases.meanings else ()):
        if row.origin not in found.classified:
            text = "\n".join(each.value for each in texts_in(row.values))
            values = (value for _, _, value in occurrences_in(text, phrases))
            suspects[number] = [value for value in values if is_likely_name(value.text, text, lexicon)]
    return suspects


def _is_common(value: Value, lexicon: Lexicon) -> bool:
    """Return whether a model that never saw the value would often guess it, as it does "John" or "March 9"."""
    if value.kind is Kind.DATE:
        return sum(map(str.isdecimal, value.text)) <= _YEAR_DIGITS
    return value.kind is Kind.NAME and lexicon.is_name(value.key)


def _examples(
    records: Sequence[tuple[Row, Sequence[Value]]], preparation: Preparation
) -> Iterator[tuple[Callable[[], Example], tuple[Row, Sequence[Value]]]]:
    """Yield the access to each example with its record. One that is too long for an example was not trained either."""
    try:
        with recorded_logs():
            prepared = preparation.examples([row for row, _ in records], is_training=False)
    except DataError:
        return
    for number, record in enumerate(prepared.sources or range(len(records))):
        yield partial(prepared.examples.__getitem__, number), records[record]


def _add_cases(found: Cases, case: Case, values: Sequence[Value], reader: ExampleReader) -> None:
    parts = case.text.parts
    first = [one for one in targets_in(parts, values) if parts[one.part].is_trained or not one.value.is_unsure]
    given = [one.value for one in first if not parts[one.part].is_trained]
    if reader.has_encoder:
        found.in_prompts.update(value.key for value in given)
    cases = [replace(case, targets=[one for one in first if parts[one.part].is_trained or not reader.has_encoder])]
    names = [value for value in given if value.kind is Kind.NAME]
    for hidden in filter(None, (names, [value for value in given if value not in names])):
        text = reader.rewritten(case.text, partial(without_values, values=hidden))
        cases.append(replace(case, text=text, targets=list(_answered(text, values, hidden))))
    if cases := [each for each in cases if each.targets]:
        found.by_example.append(cases)
    found.values |= {one.value.key: one.value for each in cases for one in each.targets}


def _answered(text: ExampleText, values: Sequence[Value], hidden: Iterable[Value]) -> Iterator[Target]:
    """Yield the places at which an answer would have copied a hidden value."""
    copied = Earlier.of(hidden)
    for target in targets_in(text.parts, values):
        if text.parts[target.part].is_trained and copied.holds(target.value):
            yield target
