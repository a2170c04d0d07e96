"""Metrics over a stream of predictions. Scores are reduced to class counts block by block, which bounds the memory."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from raflora.common.reports.counting import Probabilities, count_entities, count_predictions
from raflora.common.reports.counts import ClassCounts, add_counts
from raflora.worker.readers.rows import Row
from raflora.worker.scoring.baseline import SEQ2SEQ_MEASURES, baseline_metrics
from raflora.worker.scoring.grading import matches
from raflora.worker.scoring.totals import AnsweredRecord

BLOCK_SCORES = 1 << 20  # probabilities that are held before they are counted
_BLOCK_TEXTS = 1 << 14
Entities = Mapping[Hashable, int]  # type indices by boundaries


@dataclass
class ClassTally:
    """The counts of a classifier's predictions for the records that have a label."""

    reference: Callable[[Row], Any]  # a class index, or 0 or 1 for each label; None if the record has none
    count: Callable[[Probabilities, Any], ClassCounts] = count_predictions
    _parts: list[ClassCounts] = field(default_factory=list)
    _scores: list[Probabilities] = field(default_factory=list)
    _labels: list[Any] = field(default_factory=list)

    def add(self, rows: Sequence[Row], probabilities: Probabilities) -> None:
        """Add the predictions for these records."""
        labels = [self.reference(row) for row in rows]
        if known := [label for label in labels if label is not None]:
            self._scores.append(probabilities[[label is not None for label in labels]])
            self._labels += known
        if len(self._labels) * probabilities.shape[1] >= BLOCK_SCORES:
            self._count()

    def counts(self) -> ClassCounts | None:
        """Return the counts so far, or None if no record had a label."""
        self._count()
        return add_counts(self._parts) if self._parts else None

    def _count(self) -> None:
        if self._labels:
            self._parts.append(self.count(np.concatenate(self._scores), self._labels))
        self._scores = []
        self._labels = []


@dataclass
class EntityTally:
    """The counts of a token classifier's predictions for the annotated texts."""

    num_types: int
    _parts: list[ClassCounts] = field(default_factory=list)
    _texts: list[tuple[Entities, Entities]] = field(default_factory=list)
    _scores: list[Probabilities] = field(default_factory=list)
    _types: list[int] = field(default_factory=list)

    def add(self, entities: tuple[Entities, Entities], probabilities: Probabilities, types: Sequence[int]) -> None:
        """Add a text's true and predicted entities, and its words' probabilities and true types."""
        self._texts.append(entities)
        self._scores.append(probabilities)
        self._types += types
        if len(self._types) * (self.num_types + 1) >= BLOCK_SCORES or len(self._texts) >= _BLOCK_TEXTS:
            self._count()

    def counts(self) -> ClassCounts | None:
        """Return the counts so far, or None if no text was annotated."""
        self._count()
        return add_counts(self._parts) if self._parts else None

    def _count(self) -> None:
        if self._texts:
            words = np.concatenate(self._scores).clip(0, 1), np.array(self._types, np.int64)
            self._parts.append(count_entities(self._texts, self.num_types, words=words))
        self._texts = []
        self._scores = []
        self._types = []


@dataclass
class TermTally:
    """A few numbers for each record that has a target, from which the task's metrics follow."""

    measure: Callable[[Probabilities], Mapping[str, float]]
    reference: Callable[[Row], Any]
    terms: list[Probabilities] = field(default_factory=list)  # blocks of [records, terms]
    answered: list[AnsweredRecord] = field(default_factory=list)  # of a sequence-to-sequence model

    def add(self, rows: Sequence[Row], values: Probabilities) -> None:
        """Add a regression's predictions. The terms are the target and the prediction."""
        pairs = [(self.reference(row), value) for row, value in zip(rows, values[:, 0], strict=True)]
        self.terms.append(np.array([pair for pair in pairs if pair[0] is not None]).reshape(-1, 2))

    def metrics(self) -> Mapping[str, float]:
        """Return the metrics of all records so far."""
        tests = [each.accepted for each in self.answered]
        answers = [each.after or "" for each in self.answered]
        baselines = baseline_metrics(SEQ2SEQ_MEASURES, (), tests, answers) if tests else {}
        return {**self.measure(np.concatenate(self.terms)), **baselines}


@dataclass
class AnswerTally:
    """The number of a language model's answers that had a reference, and of those that match it."""

    match: str  # one of trainer_protocol.MATCHES
    num_answers: int = 0
    num_right: float = 0
    records: list[AnsweredRecord] = field(default_factory=list)  # metric and baseline depend on all of them

    def add(self, record: AnsweredRecord) -> None:
        """Add an answer that has a reference."""
        self.records.append(record)
        self.num_answers += 1
        self.num_right += record.mean_score(partial(matches, self.match))
