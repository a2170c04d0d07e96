"""Named-entity recognition (NER) as token classification, from token tags or text spans, with entity-level metrics.

Every record is converted to words with one tag each, and the words' tokens are trained on these tags. A text that
exceeds the model's input length is split into several examples, so that no part of a long document is lost.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import structlog
import torch
from nervaluate import Evaluator
from torch.nn import functional
from transformers import DataCollatorForTokenClassification, EvalPrediction

from raflora.common.reports.counting import count_entities
from raflora.common.reports.counts import ClassCounts, CountLimits, entity_types
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.config import DataConfig
from raflora.worker.data.data_warnings import warn_missing_classes
from raflora.worker.data.hold_out import Fingerprint, row_fingerprints, text_fingerprint
from raflora.worker.data.loading import Example, ExampleStore, PreparedExamples
from raflora.worker.data.progress import with_progress
from raflora.worker.data.records.labels import Labels
from raflora.worker.data.records.spans import Span, spans_in, splits_word
from raflora.worker.data.site.summary import TextLengths
from raflora.worker.readers.rows import DataError, Row, parse_literal
from raflora.worker.trainer.tasks.entities.characters import is_foreign, is_spelled_out, is_unspaced, words_in
from raflora.worker.trainer.tasks.objectives import Batch, Objective, Predicted
from raflora.worker.trainer.tasks.task import (
    Collator,
    ModelError,
    Preparation,
    first_output,
    longest_input,
    pad_on_right,
    pad_with_eos,
    tokenizer_in,
)

OUTSIDE = "O"
IGNORE_INDEX = -100  # the label of every token but the first of a word
# The prefixes of other tagging schemes, mapped to IOB2.
_LETTERS = {"B": "B", "I": "I", "S": "B", "U": "B", "E": "I", "L": "I", "M": "I"}
_SHOWN = 60  # characters of a cell shown in a message

Word = tuple[int, str]  # the start offset in the text, and the tag

log = structlog.get_logger()


class _TaggedWords(Objective):
    """A loss in which all tagged words weigh the same."""

    def counted(self, batch: Batch) -> int:
        return int((batch["labels"] != IGNORE_INDEX).sum())

    def predict(self, live: Any, batch: Batch) -> Predicted:
        """Return the most likely tag of every token and its probability of each entity type, to save memory."""
        loss, logits, labels = super().predict(live, batch)
        names = [name for _, name in sorted(live.config.id2label.items())]
        by_type = functional.one_hot(torch.tensor(types_of_tags(names))).float()  # [tags, types + 1]
        return loss, (logits.argmax(-1), logits.cpu().float().softmax(-1) @ by_type), labels


class TokenClassification:
    """The task of finding entities such as names, drugs or diagnoses in a text."""

    name = "token-classification"
    objective = _TaggedWords()
    evaluation_batch = 32

    def __init__(self) -> None:
        self._labels: Sequence[str] = ()

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:
        """Load the tokenizer from the model's folder."""
        self._labels = labels
        tokenizer = tokenizer_in(folder)
        if not tokenizer.is_fast:
            raise ModelError(
                f"{folder}: its tokenizer does not provide token offsets; use a tokenizer with a tokenizer.json"
            )
        pad_with_eos(tokenizer, model.config)
        pad_on_right(tokenizer, model)
        return EntityPreparation(tokenizer, longest_input(model), Labels(labels), config)

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """Return entity-level F1, precision and recall. A match needs the right type and exact boundaries."""
        found = first_output(prediction)
        true = np.asarray(prediction.label_ids)
        counts = true >= 0
        tags_of, tags_in = self._tags(prediction)
        kinds = sorted({tag[2:] for tag in self._labels if tag != OUTSIDE})
        strict = Evaluator(tags_of, tags_in, tags=kinds, loader="list").evaluate()["overall"]["strict"]
        accuracy = float((found == true)[counts].mean()) if counts.any() else 0.0
        return {"f1": strict.f1, "precision": strict.precision, "recall": strict.recall, "token_accuracy": accuracy}

    def outcomes(self, prediction: EvalPrediction) -> Sequence[float]:
        """Return the entity-level F1 of each text, which is 1 if no entity exists and none was predicted."""
        return [
            _f1(_entities_of(found), _entities_of(true)) for true, found in zip(*self._tags(prediction), strict=True)
        ]

    def counts(self, prediction: EvalPrediction, limits: CountLimits) -> ClassCounts:
        """Return the confusion matrix of the entities and the score histograms of the words."""
        places = {kind: place for place, kind in enumerate(entity_types(self._labels))}

        def entities(tags: Sequence[str]) -> dict[Hashable, int]:
            return {(span.begin, span.end): places[span.kind] for span in _entities_of(tags)}

        texts = ((entities(true), entities(found)) for true, found in zip(*self._tags(prediction), strict=True))
        tags = np.asarray(prediction.label_ids)
        outputs: Any = prediction.predictions
        probabilities = np.asarray(outputs[1])[tags >= 0].clip(0, 1)
        true_types = np.asarray(types_of_tags(self._labels))[tags[tags >= 0]]
        return count_entities(texts, len(places), limits, (probabilities, true_types))

    def num_classes(self, prediction: EvalPrediction) -> int | None:
        """Return the number of entity types that occur, counting "no entity" as one."""
        return len({tag.partition("-")[2] for text in self._tags(prediction)[0] for tag in text})

    def _tags(self, prediction: EvalPrediction) -> tuple[list[list[str]], list[list[str]]]:
        """Return the true and the predicted tags of the words of each text."""
        found = first_output(prediction)
        true = np.asarray(prediction.label_ids)
        kept = [row >= 0 for row in true]

        def named(rows: Any) -> list[list[str]]:
            return [[self._labels[number] for number in row[words]] for row, words in zip(rows, kept, strict=True)]

        return named(true), named(found)

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """Return each example's mean loss over its own tagged words. A batch-wide mean would couple the examples."""
        labels = inputs["labels"]
        logits = live(**{name: inputs[name] for name in inputs if name != "labels"}).logits
        losses = functional.cross_entropy(logits.transpose(1, 2).float(), labels, reduction="none")  # 0 if ignored
        return torch.div(losses.sum(dim=1), labels.ne(IGNORE_INDEX).sum(dim=1).clamp_min(1))


class EntityPreparation:
    """The preparation for NER. An example has `input_ids` and a label for the first token of every word."""

    def __init__(self, tokenizer: Any, longest: int, labels: Labels, config: DataConfig) -> None:
        self._tokenizer = tokenizer
        self._labels = labels
        self._config = config
        self._max_length = min(config.max_length, tokenizer.model_max_length, longest)
        self.collator: Collator = DataCollatorForTokenClassification(tokenizer)
        self.store: ExampleStore | None = None
        self._seen = Counter[bool]()  # entity counts, by whether the entity begins or ends inside a word

    def example(self, row: Row) -> Example:
        """Return the record as an example, or its first chunk if the record is long."""
        return next(self._pieces(row))

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        """Return a fingerprint of each record's text."""
        return row_fingerprints(rows, lambda row: text_fingerprint(self._read(row)[0]))

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        """Convert all records, splitting each into chunks that fit the model's input length."""
        self._seen.clear()
        tokens: list[int] = []
        sources: list[int] = []
        tags = Counter[str]()

        def counted() -> Iterator[Example]:
            for number, row in enumerate(with_progress(rows, "tokenizing")):
                own = list(self._pieces(row))
                tokens.append(sum(len(piece["input_ids"]) for piece in own))
                sources.extend([number] * len(own))
                tags.update(self._labels.names[n] for piece in own for n in piece["labels"] if n != IGNORE_INDEX)
                yield from own

        pieces = self.store.keep(counted(), is_training=is_training) if self.store else list(counted())
        if 2 * self._seen[True] > self._seen.total():
            log.warning(
                "entities that begin or end within a word",
                entities=self._seen[True],
                of=self._seen.total(),
                why="offsets count characters from 0, and the end is the first character after the entity",
            )
        kinds = [tag.partition("-")[2] for tag in self._labels.names]
        found = {tag.partition("-")[2] for tag in tags}
        warn_missing_classes(found, sorted({*kinds} - {""}), is_training=is_training)
        entity_counts = tuple(tags[f"B-{kind}"] for kind in entity_types(self._labels.names))
        num_empty = sum(length <= self._tokenizer.num_special_tokens_to_add() for length in tokens)
        lengths = TextLengths(tokens, self._max_length, num_empty=num_empty)
        return PreparedExamples(pieces, len(rows), entity_counts=entity_counts, lengths=lengths, sources=sources)

    def preprocessing(self) -> Preprocessing:
        """See DescribesPreprocessing."""
        return Preprocessing(max_length=self._max_length)

    def tagged(self, row: Row) -> tuple[str, dict[int, int]]:
        """Return the model's input text, and each word's tag index by its offset. Raises DataError."""
        text, words = self._read(row)
        return text, {begin: self._number(row, tag) for begin, tag in words}

    def chunks(self, text: str) -> Iterator[tuple[Example, list[int]]]:
        """Yield the model input for each chunk of a text, and its tokens' offsets, which are -1 for special tokens."""
        tokens = self._tokenizer(
            text,
            truncation=True,
            max_length=self._max_length,
            return_overflowing_tokens=True,
            return_offsets_mapping=True,
        )
        for place, ids in enumerate(tokens["input_ids"]):
            begins = [_begin_of(text, *span) for span in tokens["offset_mapping"][place]]
            yield {"input_ids": ids, "attention_mask": tokens["attention_mask"][place]}, begins

    def _pieces(self, row: Row) -> Iterator[Example]:
        text, numbers = self.tagged(row)
        for chunk, begins in self.chunks(text):
            yield {**chunk, "labels": [numbers.get(begin, IGNORE_INDEX) for begin in begins]}

    def _read(self, row: Row) -> tuple[str, list[Word]]:
        """Return the text and its tagged words. Raises DataError."""
        config = self._config
        if is_a_text(row, config):
            text = row.text(config.text_column)
            return self._tagged_words(text, spans_in(row, text, config.spans_column))
        tokens = parse_literal(row[config.tokens_column])
        tags = parse_literal(row[config.tags_column])
        if isinstance(tokens, list):
            tokens = [token.get("text") if isinstance(token, Mapping) else str(token) for token in tokens]
        if not (isinstance(tokens, list) and isinstance(tags, list) and len(tokens) == len(tags)) or None in tokens:
            raise DataError(
                f"{row.where}: columns {config.tokens_column!r} and {config.tags_column!r} must hold two lists of "
                f"equal length, found {tokens!r:.{_SHOWN}} and {tags!r:.{_SHOWN}}"
            )
        named = list(as_iob2([self._named(tag) for tag in tags]))
        if is_spelled_out(tokens):
            return self._tagged_words("".join(tokens), _spans_of(tokens, named))
        return _joined(tokens, named)

    def _tagged_words(self, text: str, spans: Sequence[Span]) -> tuple[str, list[Word]]:
        """Tag a text by word, or by character like a token list if it has no words that the model knows."""
        if is_unspaced(text):
            return _joined(list(text), _tags_of(text, spans))
        if not is_foreign(text):
            self._seen.update(splits_word(span, text) for span in spans)
        if text.isascii():
            return text, _words_of(text, spans)
        tokens = self._tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        pairs = zip(tokens["input_ids"], tokens["offset_mapping"], strict=True)
        unknown = [place for token, place in pairs if token == self._tokenizer.unk_token_id]
        if is_foreign(text) and 2 * len(unknown) > len(tokens["input_ids"]):
            return _joined(list(text), _tags_of(text, spans))
        text, spans = _set_apart(text, spans, unknown)
        return text, _words_of(text, spans)

    def _named(self, tag: object) -> str:
        """Return the name of a tag. An integer is an index into the federation's labels."""
        names = self._labels.names
        if isinstance(tag, int) and not isinstance(tag, bool) and 0 <= tag < len(names):
            return names[tag]
        return str(tag)

    def _number(self, row: Row, tag: str) -> int:
        found = self._labels.number_of(tag)
        if found is None:
            raise DataError(
                f"{row.where}: the tag {tag!r:.{_SHOWN}} is none of the federation's {self._labels}; fix the record, "
                "or ask the operator to change model.labels"
            )
        return found


def as_iob2(tags: Sequence[str]) -> Iterator[str]:
    """Convert IOB1, IOBES, BILOU or unprefixed tags to IOB2, in which every entity starts with B-."""
    before = OUTSIDE
    for tag in tags:
        letter, dash, kind = tag.strip().partition("-")
        if tag.strip() in {OUTSIDE, "", "_"}:
            before = OUTSIDE
            yield OUTSIDE
            continue
        is_marked = bool(dash) and letter.upper() in _LETTERS
        kind, letter = (kind, _LETTERS[letter.upper()]) if is_marked else (tag.strip(), "I")
        yield f"{'I' if letter == 'I' and before == kind else 'B'}-{kind}"
        before = kind


def types_of_tags(tags: Sequence[str]) -> list[int]:
    """Return the index of each tag's entity type. The index after the last type means no entity."""
    kinds = entity_types(tags)
    return [len(kinds) if tag == OUTSIDE else kinds.index(tag[2:]) for tag in tags]


def _entities_of(tags: Sequence[str]) -> set[Span]:
    """Return the entities as spans of word indices."""
    return set(_spans_of(" " * len(tags), list(as_iob2(tags))))


def _f1(found: set[Span], true: set[Span]) -> float:
    return 2 * len(found & true) / (len(found) + len(true)) if found or true else 1.0


def is_a_text(row: Row, config: DataConfig) -> bool:
    """Return whether a record holds a raw text. Prodigy also exports the tokens, as objects without tags."""
    if config.text_column not in row.values:
        return False
    tokens = parse_literal(row.values.get(config.tokens_column))
    is_described = isinstance(tokens, list) and all(isinstance(token, Mapping) for token in tokens)
    return config.tokens_column not in row.values or (is_described and config.tags_column not in row.values)


def _joined(texts: Sequence[str], tags: Sequence[str]) -> tuple[str, list[Word]]:
    """Join the tokens with spaces, and return the text and its tagged words."""
    begins = accumulate((len(text) + 1 for text in texts[:-1]), initial=0) if texts else ()
    return " ".join(texts), list(zip(begins, tags, strict=True))


def _words_of(text: str, spans: Sequence[Span]) -> list[Word]:
    """Return every word with its tag. An entity boundary inside a word splits that word in two."""
    words = list[Word]()
    at = 0
    for span in [*spans, Span(len(text), len(text), "")]:
        words += [(begin, OUTSIDE) for begin in words_in(text, at, span.begin)]
        inside = words_in(text, span.begin, span.end)
        words += [(begin, f"{'I' if place else 'B'}-{span.kind}") for place, begin in enumerate(inside)]
        at = span.end
    return words


def _set_apart(text: str, spans: Sequence[Span], unknown: Sequence[tuple[int, int]]) -> tuple[str, Sequence[Span]]:
    """Insert spaces at entity boundaries inside an unknown token, as next to an emoji, so the entity is not lost."""
    borders = {border for span in spans for border in (span.begin, span.end)}
    cuts = sorted(cut for cut in borders if any(begin < cut < end for begin, end in unknown))
    if not cuts:
        return text, spans
    apart = " ".join(text[begin:end] for begin, end in pairwise([0, *cuts, len(text)]))
    return apart, [
        replace(span, begin=span.begin + bisect_right(cuts, span.begin), end=span.end + bisect_left(cuts, span.end))
        for span in spans
    ]


def _tags_of(text: str, spans: Sequence[Span]) -> list[str]:
    """Return a tag for every character."""
    tags = [OUTSIDE] * len(text)
    for span in spans:
        inside = [place for place in range(span.begin, span.end) if not text[place].isspace()]
        for place in inside:
            tags[place] = f"{'B' if place == inside[0] else 'I'}-{span.kind}"
    return tags


def _spans_of(texts: Sequence[str], tags: Sequence[str]) -> list[Span]:
    """Return the entity spans in the concatenation of these tagged characters."""
    spans = list[Span]()
    at = 0
    for text, tag in zip(texts, tags, strict=True):
        if tag != OUTSIDE:
            begin = spans.pop().begin if tag[0] == "I" else at
            spans.append(Span(begin, at + len(text), tag[2:]))
        at += len(text)
    return spans


def _begin_of(text: str, begin: int, end: int) -> int:
    """Return a token's start offset without the leading space that some tokenizers include, or -1 if it has no text."""
    while begin < end and text[begin].isspace():
        begin += 1
    return begin if begin < end else -1
