"""Inference with a token classifier. A long text is read in chunks, so entities are found in all of it.

Training may insert spaces into a text. Positions therefore count only the other characters until they are reported.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

import numpy as np

from raflora.common.reports.counting import Probabilities, softmax
from raflora.common.reports.counts import entity_types
from raflora.worker.config import DataConfig
from raflora.worker.prediction.model import InferenceModel, by_length, logits_of
from raflora.worker.prediction.tally import EntityTally
from raflora.worker.readers.rows import DataError, Row, is_null, parse_literal
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.tasks.entities.recognition import OUTSIDE, EntityPreparation, is_a_text, types_of_tags
from raflora.worker.trainer.tasks.predictions import Entity, Prediction
from raflora.worker.trainer.tasks.record_scores import entities_in


@dataclass(frozen=True)
class _Words:
    """A record's words as training sees them."""

    text: str  # the model's input
    begins: Sequence[int]  # offsets into `text`
    tags: Sequence[int]

    @property
    def borders(self) -> Sequence[int]:
        """The number of characters other than spaces before each word, and in the whole text."""
        before = [0, *accumulate(not character.isspace() for character in self.text)]
        return [before[begin] for begin in (*self.begins, len(self.text))]


class EntityRecords:
    """The checks of NER records, which need the tokenizer but no weights."""

    def __init__(self, preparation: EntityPreparation, labels: Sequence[str], config: DataConfig) -> None:
        self.preparation = preparation
        self.labels = labels
        self.config = config

    def inputs(self, row: Row) -> Sequence[str]:
        """See TaskRecords."""
        has_tokens = self.config.tokens_column in row.values and not is_a_text(row, self.config)
        return ("tokens_column",) if has_tokens else ("text_column",)

    def check(self, row: Row) -> None:
        """See TaskRecords."""
        self.unlabeled(row)

    def reference(self, row: Row) -> _Words | None:
        """See TaskRecords. As in training, an empty cell of spans means that the text has no entities."""
        if is_a_text(row, self.config):
            return self.words(row) if self.config.spans_column in row.values else None
        return None if is_null(row.values.get(self.config.tags_column), may_lack=True) else self.words(row)

    def unlabeled(self, row: Row) -> tuple[str, Row]:
        """Return the text to which offsets refer, and the record without its annotation. Raises DataError."""
        config = self.config
        if self.inputs(row) == ("text_column",):
            text = row.text(config.text_column)
            return text, replace(row, values={config.text_column: text, config.spans_column: []})
        cell = parse_literal(row[config.tokens_column])
        if not isinstance(cell, list):
            raise DataError(f"{row.where}: column {config.tokens_column!r} holds {cell!r:.60}; a list is expected")
        tokens = [str(token.get("text", "") if isinstance(token, dict) else token) for token in cell]
        values = {config.tokens_column: tokens, config.tags_column: [OUTSIDE] * len(tokens)}
        return " ".join(tokens), replace(row, values=values)

    def words(self, row: Row) -> _Words:
        """Return the words of an annotated record. Raises DataError."""
        text, tags = self.preparation.tagged(row)
        return _Words(text, list(tags), list(tags.values()))


class EntityFinder:
    """A loaded token classifier."""

    def __init__(self, model: InferenceModel, records: EntityRecords, preparation: EntityPreparation) -> None:
        self._model = model
        self._records = records
        self._preparation = preparation
        self._kinds = entity_types(records.labels)
        self._types = types_of_tags(records.labels)

    def predict(self, rows: Sequence[Row], batch_size: int, tally: EntityTally | None = None) -> list[Prediction]:
        """See TaskModel."""
        unlabeled = [self._records.unlabeled(row) for row in rows]
        texts = [self._records.words(row) for _, row in unlabeled]
        predictions = []
        for row, (original, _), words, scores in zip(
            rows, unlabeled, texts, self._tag_probabilities(texts, batch_size), strict=True
        ):
            predictions.append(Prediction(entities=self._entities(original, words, scores)))
            if tally is not None and (true := self._records.reference(row)) is not None:
                self._count(tally, true, replace(words, tags=scores.argmax(axis=1).tolist()), scores)
        return predictions

    def _tag_probabilities(self, texts: Sequence[_Words], batch_size: int) -> list[Probabilities]:
        """Return [words, tags] for each text, from each word's first token. A word without tokens is outside."""
        found = [np.eye(len(self._records.labels))[list(words.tags)] for words in texts]
        examples = list[dict[str, Any]]()
        places = list[tuple[int, list[int], list[int]]]()
        for number, words in enumerate(texts):
            unseen = {begin: word for word, begin in enumerate(words.begins)}
            for example, begins in self._preparation.chunks(words.text):
                firsts = [(token, unseen.pop(begin)) for token, begin in enumerate(begins) if begin in unseen]
                examples.append({**example, "labels": [0] * len(begins)})
                places.append((number, [token for token, _ in firsts], [word for _, word in firsts]))
        with evaluation_mode(self._model.live):
            for numbers in by_length(examples, batch_size):
                batch = self._preparation.collator([examples[number] for number in numbers])
                masks = batch["attention_mask"].numpy().astype(bool)
                for number, logits, mask in zip(numbers, logits_of(self._model, batch), masks, strict=True):
                    text, tokens, indices = places[number]
                    found[text][indices] = softmax(logits[mask][tokens])
        return found

    def _entities(self, original: str, words: _Words, scores: Probabilities) -> tuple[Entity, ...]:
        spans = entities_in(scores.argmax(axis=1).tolist(), self._records.labels)
        if not spans:
            return ()
        offsets = [place for place, each in enumerate(original) if not each.isspace()]
        borders = words.borders
        found = []
        for first, after, kind in spans:
            if borders[first] < borders[after]:
                start = offsets[borders[first]]
                end = offsets[borders[after] - 1] + 1
                confidence = float(scores[first:after].max(axis=1).mean())
                found.append(Entity(self._kinds[kind], start, end, original[start:end], confidence))
        return tuple(found)

    def _count(self, tally: EntityTally, true: _Words, found: _Words, scores: Probabilities) -> None:
        def entities(words: _Words) -> dict[Any, int]:
            borders = words.borders
            spans = entities_in(words.tags, self._records.labels)
            return {(borders[first], borders[after]): kind for first, after, kind in spans}

        begins = true.borders[:-1]
        types = [self._types[true.tags[bisect_right(begins, border) - 1]] for border in found.borders[:-1]]
        tally.add((entities(true), entities(found)), scores @ np.eye(len(self._kinds) + 1)[self._types], types)
