"""The measurements of a leakage test: each record under the adapter and under the base model, in two passes.

Greedy decoding continues a passage verbatim exactly if each of its tokens is the model's first choice after the true
ones before it, so nothing has to be generated.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from itertools import groupby
from math import log
from typing import Any

import numpy as np

from raflora.common.reports.leakage import PASSAGE_TOKENS
from raflora.common.tasks import Target, TaskSpec, task_spec
from raflora.worker.data.loading import Example, LocalData
from raflora.worker.data.site.privacy_units import Units
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.targets import mentions_person
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.leakage_scores import Measured, Measurements
from raflora.worker.trainer.measuring.example_texts import ExampleReader
from raflora.worker.trainer.measuring.identifier_search import FEW_PERSONS
from raflora.worker.trainer.measuring.recitation import TEXT_BATCH, target_scores
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.modes import adapters_off, evaluation_mode
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import Collator, subset_of, tokenizer_in

_RARE = -log(1e-9)  # the base model's loss for a passage that it would never guess
_GRAM = 3  # a token counts toward that only if few persons have the sequence of this length that it ends
_FEW_SHARE = 0.01  # of both splits together, which keeps the two comparable


@dataclass(frozen=True)
class _Pass:
    """One example under one model. `tokens` and the next two have one entry per target token of a text."""

    loss: float
    tokens: Sequence[int] = ()
    losses: Sequence[float] = ()
    is_first_choice: Sequence[bool] = ()
    prompt: Sequence[int] = ()  # the tokens that are given

    def passages(self) -> Iterator[range]:
        runs = (list(run) for hit, run in groupby(range(len(self.tokens)), self.is_first_choice.__getitem__) if hit)
        return (range(run[0], run[-1] + 1) for run in runs if len(run) >= PASSAGE_TOKENS)

    def gram(self, end: int) -> int:
        return _gram(self.tokens, end)

    def rarity(self, passage: range, base: _Pass, common: Collection[int]) -> float:
        """Return the base model's loss for the tokens that neither many persons nor the record's own prompt have."""
        echoed = {_gram(self.prompt, end) for end in range(len(self.prompt))}
        return sum(base.losses[end] for end in passage if not any(self.gram(end) in own for own in (common, echoed)))


def _gram(tokens: Sequence[int], end: int) -> int:
    return hash(tuple(tokens[max(0, end + 1 - _GRAM) : end + 1]))


@dataclass(frozen=True)
class _Split:
    """The passes of a split's examples, and whom each one is about."""

    pairs: Sequence[tuple[_Pass, _Pass]]  # under the adapter and the base model
    units: Units
    persons: Sequence[int]
    has_person: Sequence[bool]


def measure_leakage(
    model: AdaptedModel,
    data: LocalData,
    collator: Collator,
    batch_size: int,
    report: Report,
    *,
    search: Search = Search(),
) -> Measurements:
    """Measure both splits under the loaded adapter. Raises DataError if records cannot be told apart."""
    if data.num_packed and not data.train_units.records:
        raise DataError("a leakage test needs each record by itself; remove data.packing")
    if not data.train or not data.test:
        raise DataError("a leakage test compares training records with test records, but this site lacks one of them")
    target = task_spec(model.task.name).target
    size = min(batch_size, TEXT_BATCH) if target is Target.TEXT else batch_size
    total = len(data.train) + len(data.test)
    pairs: list[list[tuple[_Pass, _Pass]]] = [[], []]
    with evaluation_mode(model.live), model.without_repeated_work():
        for found, examples in zip(pairs, (data.train, data.test), strict=True):
            for start in range(0, len(examples), size):
                report(sum(map(len, pairs)), total, 0.0)
                batch: list[Example] = [examples[n] for n in range(start, min(start + size, len(examples)))]
                inputs = {name: value.to(model.device) for name, value in collator(batch).items()}
                found.extend(zip(*(_passes(model, inputs, of_base=each) for each in (False, True)), strict=True))
    tokenizer = tokenizer_in(model.folder) if target is Target.TEXT else None
    splits = [
        _Split(own, units, *_persons_in(examples, units, tokenizer, model.task.name, search))
        for own, examples, units in zip(
            pairs, (data.train, data.test), (data.train_units, data.test_units), strict=True
        )
    ]
    common = _common_grams(splits)
    train, test = (tuple(_records(split, common, target, tokenizer)) for split in splits)
    return Measurements(train, test, has_persons=bool(data.train_units.groups), has_texts=target is Target.TEXT)


def with_members(data: LocalData, is_member: Sequence[bool]) -> LocalData:
    """Return the data without the training records that the adapter has not seen, such as appended ones."""
    units = data.train_units
    if all(is_member) or (data.num_packed and not units.records):
        return data
    records = units.records or range(len(data.train))
    kept = [number for number, record in enumerate(records) if is_member[record]]
    examples = subset_of(data.train, kept)
    return replace(data, train=examples, train_units=replace(units, records=[records[number] for number in kept]))


def _passes(model: AdaptedModel, inputs: Mapping[str, Any], *, of_base: bool) -> list[_Pass]:
    spec = task_spec(model.task.name)
    if of_base and spec.target is Target.PREFERENCE:  # DPO's loss is relative to the base model
        return [_Pass(log(2))] * (len(inputs["input_ids"]) // 2)
    with adapters_off(model.live, with_saved=not spec.has_head) if of_base else nullcontext():
        if spec.target is not Target.TEXT:
            return [_Pass(loss) for loss in model.task.example_losses(model.live, inputs).flatten().tolist()]
        return [
            _Pass(float(own.losses.mean()), own.tokens.tolist(), own.losses.tolist(), own.hits.tolist(), prompt)
            for own, prompt in zip(target_scores(model, inputs), _prompts_in(inputs, spec), strict=True)
        ]


def _prompts_in(inputs: Mapping[str, Any], spec: TaskSpec) -> list[list[int]]:
    labels = inputs["labels"]
    if spec.is_language_model:
        return [ids[own < 0].tolist() for ids, own in zip(inputs["input_ids"], labels, strict=True)]
    return inputs["input_ids"].tolist() if "input_ids" in inputs else [[] for _ in labels]


def _persons_in(
    examples: Sequence[Example], units: Units, tokenizer: Any, task: str, search: Search
) -> tuple[list[int], list[bool]]:
    """Return each example's person, and whether it is about one. Without groups, copies of a text are one person."""
    persons = [0] * len(examples)
    has_person = [True] * len(examples)
    reader = None if tokenizer is None or units.groups else ExampleReader(tokenizer, task)
    first: dict[Hashable, int] = {}
    for person, own in enumerate(units.of(len(examples), per_person=True)):
        texts = [text for number in own for text in reader.texts_in(examples[number])] if reader else []
        is_about_one = not texts or any(mentions_person(text.parts, search) for text in texts)
        for number in own:
            persons[number] = first.setdefault(tuple(text.digest for text in texts) or person, person)
            has_person[number] = is_about_one
    return persons, has_person


def _common_grams(splits: Sequence[_Split]) -> set[int]:
    by_person = defaultdict[tuple[int, int], set[int]](set)
    for side, split in enumerate(splits):
        for person, (trained, _) in zip(split.persons, split.pairs, strict=True):
            by_person[side, person].update(map(trained.gram, range(len(trained.tokens))))
    shared = Counter(gram for own in by_person.values() for gram in own)
    return {gram for gram, count in shared.items() if count > max(FEW_PERSONS, _FEW_SHARE * len(by_person))}


def _records(split: _Split, common: Collection[int], target: Target, tokenizer: Any) -> Iterator[Measured]:
    """Yield the measurements of each record, which may have several examples. `common` holds grams."""
    pairs = split.pairs
    units = split.units
    for numbers in units.of(len(pairs), per_person=False):
        own = [pairs[number] for number in numbers]
        losses = np.nan_to_num(np.mean([[each.loss for each in pair] for pair in own], axis=0)).clip(1e-9, 1e9)
        # The log-odds, unlike the loss, keep apart the many records that a classifier is sure of (arXiv 2112.03570).
        of_model, of_base = (-losses - (np.log(-np.expm1(-losses)) if target is Target.CLASS else 0.0)).tolist()
        rare = (
            tokenizer.decode(trained.tokens[passage.start : passage.stop])
            for trained, base in own
            for passage in trained.passages()
            if trained.rarity(passage, base, common) >= _RARE
        )
        record = units.records[numbers[0]] if units.records else numbers[0]
        by_model, by_base = (any(any(pair[side].passages()) for pair in own) for side in (0, 1))
        where = units.places[record] if units.places else ""
        has_person = split.has_person[numbers[0]]
        passage = next(rare, "") if has_person else ""
        yield Measured(where, split.persons[numbers[0]], of_model, of_base, by_model, by_base, passage, has_person)
