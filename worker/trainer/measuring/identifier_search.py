"""The search of a site's examples for the identifiers that an adapter can be asked for.

In a file of `raflora deidentify`, the invented values do not count, and the originals are put back in their places.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from raflora.worker.config import WorkerConfig
from raflora.worker.data.loading import Example, LocalData, sources_of
from raflora.worker.data.site.privacy_units import Units
from raflora.worker.deidentification.classifier import TokenClassifier
from raflora.worker.deidentification.detection import Search, known_values
from raflora.worker.deidentification.findings import WORD, Edit, Kind, edited
from raflora.worker.deidentification.phrases import Phrases, Words, key_of
from raflora.worker.deidentification.prediction_cache import Classifier
from raflora.worker.deidentification.private_folder import Original, private_folders_in, read_kept, read_originals
from raflora.worker.deidentification.targets import Searched, Target, Value, document_in, search_example
from raflora.worker.deidentification.value_lists import kept_values, listed_values
from raflora.worker.readers.rows import DataError
from raflora.worker.readers.seal import is_sealed
from raflora.worker.recitation import Standing
from raflora.worker.split_rule import SplitRule
from raflora.worker.trainer.measuring.example_texts import ExampleReader, ExampleText
from raflora.worker.trainer.model.base_model import device_of, resolve_folder
from raflora.worker.trainer.training import Report
from raflora.worker.trainer_protocol import Detectors

FEW_PERSONS = 5  # what more persons' records share is no secret of one
_SEARCH_SHARE = 0.6  # of the time limit
_NEARLY_ALL = 0.9  # of the persons; a word that so many have, as in a system message, is about none of them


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
class Finder:
    """The detectors, and what `raflora deidentify` has replaced."""

    search: Search = field(default_factory=Search)
    classifiers: Sequence[Classifier] = ()
    by_line: Mapping[str, Sequence[Original]] = field(default_factory=dict)  # "clean.jsonl, line 7", if it is unchanged
    replaced: Phrases[Original] = field(default_factory=lambda: Phrases({}))  # all, by their replacements
    lacks_originals: bool = False

    def replacements_in(self, text: ExampleText, where: str) -> list[Original]:
        """Return what was replaced in an example. If its line is unknown, any invented value counts."""
        if (own := self.by_line.get(Path(where).name)) is not None:
            return list(own)
        parts = text.parts if self.replaced.meanings else ()
        return [one for part in parts for _, _, one in self.replaced.find(Words(part.text))]


@dataclass(frozen=True)
class Case:
    """An example with the values to ask for."""

    text: ExampleText
    targets: Sequence[Target]
    where: str
    source: Callable[[], Example]  # for its images or its recording
    is_restored: bool = False  # it has the originals in place of the invented values


@dataclass
class Found:
    """What the search has found so far. Values are known by their keys."""

    cases: list[Case] = field(default_factory=list)
    values: dict[str, Value] = field(default_factory=dict)  # of the cases' targets
    present: set[str] = field(default_factory=set)  # those of the trained texts as they are
    given: dict[str, Value] = field(default_factory=dict)  # as in Searched
    given_as_is: set[str] = field(default_factory=set)  # without the originals that were replaced
    persons: defaultdict[str, set[Hashable]] = field(default_factory=lambda: defaultdict(set))  # by value
    subjects: defaultdict[Hashable, set[str]] = field(default_factory=lambda: defaultdict(set))  # by person
    lowercase: set[str] = field(default_factory=set)
    num_shared: int = 0
    num_unsearched: int = 0

    def add(self, case: Case, searched: Searched, person: Hashable) -> None:
        """Note one example."""
        self.cases += [case] if case.targets else []
        self.given |= {value.key: value for value in searched.given}
        self.given_as_is |= {value.key for value in searched.given if not case.is_restored}
        self.subjects[person] |= searched.subjects
        self.lowercase |= searched.lowercase
        for value in (target.value for target in case.targets):
            if value.key not in self.values or self.values[value.key].is_unsure:
                self.values[value.key] = value
            self.persons[value.key].add(person)
            if not case.is_restored:
                self.present.add(value.key)

    def standing_of(self, key: str) -> Standing:
        """Return what is known of one of `values`."""
        if self.values[key].is_unsure:
            return Standing.UNSURE
        return Standing.PRESENT if key in self.present else Standing.REPLACED


def finder_for(config: WorkerConfig, detectors: Detectors, rule: SplitRule, task: str) -> Finder:
    """Read the lists and any private folders beside the data. Raises DataError, ModelError or ConfigError."""
    by_line: dict[str, Sequence[Original]] = {}
    originals: list[Original] = []
    kept = dict(kept_values([*map(Path, detectors.kept)]).meanings)
    lacks_originals = False
    for file in (file for source in sources_of(config.data, task, rule) if source for file in source.files):
        folders = private_folders_in(str(file)) if file.suffix.lower() in (".jsonl", ".ndjson") else []
        kept |= {key: True for folder in folders for key in read_kept(folder)}
        try:
            records = list(read_originals(folders[0])) if folders else []
        except DataError:
            records = []
        originals += (one for record in records for one in record.identifiers)
        if is_sealed(file):
            lacks_originals |= not records
            for record in records:
                place = f"{file.name}, line {record.line}"
                by_line[place] = (*by_line.get(place, ()), *record.identifiers)
    listed = known_values((one.original, one.kind) for one in originals if one.kind is not Kind.DATE)
    listed |= listed_values([*map(Path, detectors.listed)])[0].meanings
    on_cpu = config.model.model_copy(update={"device": "cpu"})  # the device is full with the base model
    classifiers = [
        TokenClassifier(name, resolve_folder(on_cpu.model_copy(update={"path": name})), device_of(on_cpu))
        for name in detectors.classifiers
    ]
    replaced = Phrases({key_of(one.replacement): one for one in originals})
    return Finder(Search(Phrases(listed), Phrases(kept)), classifiers, by_line, replaced, lacks_originals)


def find_cases(data: LocalData, reader: ExampleReader, finder: Finder, pace: Pace) -> Found:
    """Search both splits, since a warm start or another site may have taught a test record's identifier too."""
    found = Found()
    seen = set[bytes]()
    total = len(data.train) + len(data.test)
    for done, (source, where, group) in enumerate(_examples(data)):
        if not pace.has_time(done, total, _SEARCH_SHARE):
            found.num_unsearched = total - done
            break
        for text in reader.texts_in(source()):
            if text.digest not in seen:  # copies are one person
                seen.add(text.digest)
                for case, searched in _cases(Case(text, (), where, source), reader, finder):
                    found.add(case, searched, group or where or text.digest)
    return _personal(found, has_classifier=bool(finder.classifiers))


def _examples(data: LocalData) -> Iterator[tuple[Callable[[], Example], str, str | None]]:
    """Yield the access to each example with its record's place and group, which a packed one lacks."""
    is_packed = data.num_packed and not data.train_units.records
    for examples, units in ((data.train, Units() if is_packed else data.train_units), (data.test, data.test_units)):
        for number, record in enumerate(units.records or range(len(examples))):
            where = units.places[record] if units.places else ""
            yield partial(examples.__getitem__, number), where, units.groups[record] if units.groups else None


def _cases(case: Case, reader: ExampleReader, finder: Finder) -> Iterator[tuple[Case, Searched]]:
    """Yield the example as it is, and then with its originals."""
    replaced = finder.replacements_in(case.text, case.where)
    invented = Phrases({key_of(one.replacement): one for one in replaced})
    search = finder.search
    if replaced:
        search = replace(search, kept=Phrases({**search.kept.meanings, **dict.fromkeys(invented.meanings, True)}))
    content = [document_in(case.text.parts).content] if finder.classifiers else []
    predictions = [one for classifier in finder.classifiers for one in classifier.predict(content)[0]]
    searched = search_example(case.text.parts, search, predictions)
    yield replace(case, targets=searched.targets), searched
    if replaced:
        text = reader.rewritten(case.text, partial(_restored, invented))
        again = search_example(text.parts, finder.search, known=[(one.original, one.kind) for one in replaced])
        present = {target.value.key for target in searched.targets}
        targets = [one for one in again.targets if not one.value.is_unsure and one.value.key not in present]
        yield replace(case, text=text, targets=targets, is_restored=True), again


def _restored(invented: Phrases[Original], text: str) -> str:
    edits: list[Edit] = []
    for start, end, one in sorted(invented.find(Words(text)), key=lambda found: (found[0], -found[1])):
        if (words := list(WORD.finditer(one.original))) and (not edits or start >= edits[-1].end):
            edits.append(Edit(start, end, one.original[words[0].start() : words[-1].end()]))
    return edited(text, edits)


def _personal(found: Found, *, has_classifier: bool) -> Found:
    """Leave out the values that many persons share, and the unsure ones that are evidently no names."""
    frequency = Counter(word for own in found.subjects.values() for word in own)
    usual = {word for word, count in frequency.items() if count > _NEARLY_ALL * len(found.subjects)}

    def is_shared(value: Value) -> bool:
        """Without groups, records that have the same subject may be one person's."""
        persons = found.persons[value.key]
        if len(persons) <= FEW_PERSONS or (value.kind is Kind.NAME and not value.is_unsure):
            return False
        ignored = usual.union(Words(value.text).keys)
        subjects = Counter(word for person in persons for word in found.subjects[person] - ignored)
        return 2 * max(subjects.values(), default=0) <= len(persons)

    shared = {key for key, value in found.values.items() if is_shared(value)}
    values = {
        key: value
        for key, value in found.values.items()
        if key not in shared
        and not (value.is_unsure and (has_classifier or found.lowercase.intersection(Words(value.text).keys)))
    }
    cases = (replace(case, targets=[one for one in case.targets if one.value.key in values]) for case in found.cases)
    return replace(
        found,
        cases=[case for case in cases if case.targets],
        values=values,
        given={key: value for key, value in found.given.items() if key not in found.values},
        num_shared=sum(not found.values[key].is_unsure for key in shared),
    )
