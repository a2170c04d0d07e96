"""Entities in texts: token classification, from tags of tokens or from spans of a text, measured by entity.

Every record becomes words with a tag each, and the words' tokens learn the tags. A text that is longer than the model
reads becomes several examples, so that nothing of a long letter is lost.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import structlog
import torch
from nervaluate import Evaluator
from torch.nn import functional
from transformers import AutoModelForTokenClassification, DataCollatorForTokenClassification, EvalPrediction

from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import DataError, Row, listed
from raflora.worker.trainer.tasks.data import Example, Prepared
from raflora.worker.trainer.tasks.entities.characters import is_foreign, is_spelled_out, is_unspaced, words_in
from raflora.worker.trainer.tasks.entities.spans import Span, is_cut_out, spans_in
from raflora.worker.trainer.tasks.hold_out import Mark, mark_of, marks
from raflora.worker.trainer.tasks.labels import Labels
from raflora.worker.trainer.tasks.remarks import tell_missing
from raflora.worker.trainer.tasks.task import (
    Collator,
    ModelError,
    Preparation,
    longest_input,
    pad_behind,
    pad_by_end,
    tokenizer_in,
)
from raflora.worker.trainer.tasks.trainers import ExactTrainer

OUTSIDE = "O"
NOT_LEARNT = -100  # the label of a token that is not a word's first
# Other ways to mark where an entity begins and ends, in IOB2's letters.
_LETTERS = {"B": "B", "I": "I", "S": "B", "U": "B", "E": "I", "L": "I", "M": "I"}
_SHOWN = 60  # characters of a cell, in a message

Word = tuple[int, str]  # where it begins in the text, and its tag

log = structlog.get_logger()


class TokenTrainer(ExactTrainer):
    """Weighs every tagged word alike, however a batch is divided; predictions are tags, which take little room."""

    def counted(self, inputs: Any) -> int:
        """The words that are learnt."""
        return int((inputs["labels"] != NOT_LEARNT).sum())

    def prediction_step(self, *arguments: Any, **named: Any) -> Any:
        """The likeliest tag of every token."""
        loss, logits, labels = super().prediction_step(*arguments, **named)
        return loss, None if logits is None else logits.argmax(-1), labels


class TokenClassification:
    """Names, drugs, diagnoses: what stands where in a text."""

    name = "token-classification"
    auto_class = AutoModelForTokenClassification
    trainer_class = TokenTrainer
    evaluation_batch = 32

    def __init__(self) -> None:
        self._labels: Sequence[str] = ()

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:
        """Loads the tokenizer that lies beside the model."""
        self._labels = labels
        tokenizer = tokenizer_in(folder)
        if not tokenizer.is_fast:
            raise ModelError(
                f"{folder}: its tokenizer does not tell where a token stands; one with a tokenizer.json does"
            )
        pad_by_end(tokenizer, model.config)
        pad_behind(tokenizer, model)
        return _Entities(tokenizer, longest_input(model), Labels(labels), config)

    def metrics(self, prediction: EvalPrediction) -> dict[str, float]:
        """F1, precision and recall by entity: right is one of its kind, from the first word to the last."""
        found, true = np.asarray(prediction.predictions), np.asarray(prediction.label_ids)
        counts = true >= 0
        tags_of, tags_in = self._tags(prediction)
        kinds = sorted({tag[2:] for tag in self._labels if tag != OUTSIDE})
        strict = Evaluator(tags_of, tags_in, tags=kinds, loader="list").evaluate()["overall"]["strict"]
        accuracy = float((found == true)[counts].mean()) if counts.any() else 0.0
        return {"f1": strict.f1, "precision": strict.precision, "recall": strict.recall, "token_accuracy": accuracy}

    def outcomes(self, prediction: EvalPrediction) -> Sequence[float]:
        """Each text's own F1 by entity; 1 where there is none and none was found."""
        return [
            _f1(_entities_of(found), _entities_of(true)) for true, found in zip(*self._tags(prediction), strict=True)
        ]

    def num_classes(self, prediction: EvalPrediction) -> int | None:
        """The kinds of entity, and no entity."""
        return len({tag.partition("-")[2] for text in self._tags(prediction)[0] for tag in text})

    def _tags(self, prediction: EvalPrediction) -> tuple[list[list[str]], list[list[str]]]:
        """Of the words of each text, as they are and as the model has them."""
        found, true = np.asarray(prediction.predictions), np.asarray(prediction.label_ids)
        kept = [row >= 0 for row in true]

        def named(rows: Any) -> list[list[str]]:
            return [[self._labels[number] for number in row[words]] for row, words in zip(rows, kept, strict=True)]

        return named(true), named(found)

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """The mean over each example's own tagged words: over those of a batch, one would change the others."""
        labels = inputs["labels"]
        logits = live(**{name: inputs[name] for name in inputs if name != "labels"}).logits
        losses = functional.cross_entropy(logits.transpose(1, 2).float(), labels, reduction="none")  # 0 if not learnt
        return torch.div(losses.sum(dim=1), labels.ne(NOT_LEARNT).sum(dim=1).clamp_min(1))


class _Entities:
    """Makes examples of records: `input_ids`, and a label for the first token of every word."""

    def __init__(self, tokenizer: Any, longest: int, labels: Labels, config: DataConfig) -> None:
        self._tokenizer = tokenizer
        self._labels = labels
        self._config = config
        self._max_length = min(config.max_length, tokenizer.model_max_length, longest)
        self.collator: Collator = DataCollatorForTokenClassification(tokenizer)
        self._seen = Counter[bool]()  # entities in texts, by whether they begin or end within a word

    def example(self, row: Row) -> Example:
        """The record, or the beginning of a long one."""
        return next(self._pieces(row))

    def given(self, rows: Sequence[Row]) -> Sequence[Mark]:
        """The texts."""
        return marks(rows, lambda row: mark_of(self._read(row)[0]))

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> Prepared:
        """Every record in pieces that the model can read."""
        self._seen.clear()
        pieces = [piece for row in rows for piece in self._pieces(row)]
        if 2 * self._seen[True] > self._seen.total():
            log.warning(
                "entities that begin or end within a word",
                entities=self._seen[True],
                of=self._seen.total(),
                why="offsets count characters from 0, and the end is the first character after the entity",
            )
        kinds = [tag.partition("-")[2] for tag in self._labels.names]
        found = {kinds[number] for piece in pieces for number in piece["labels"] if number != NOT_LEARNT}
        tell_missing(found, sorted({*kinds} - {""}), is_training=is_training)
        return Prepared(pieces, len(rows))

    def _pieces(self, row: Row) -> Iterator[Example]:
        text, words = self._read(row)
        numbers = {begin: self._number(row, tag) for begin, tag in words}
        tokens = self._tokenizer(
            text,
            truncation=True,
            max_length=self._max_length,
            return_overflowing_tokens=True,
            return_offsets_mapping=True,
        )
        for place, ids in enumerate(tokens["input_ids"]):
            begins = (_begin_of(text, *span) for span in tokens["offset_mapping"][place])
            labels = [numbers.get(begin, NOT_LEARNT) for begin in begins]
            yield {"input_ids": ids, "attention_mask": tokens["attention_mask"][place], "labels": labels}

    def _read(self, row: Row) -> tuple[str, list[Word]]:
        """The text and its words. Raises DataError."""
        config = self._config
        if _is_a_text(row, config):
            text = row.text(config.text_column)
            return self._marked(text, spans_in(row, text, config.spans_column))
        tokens, tags = listed(row[config.tokens_column]), listed(row[config.tags_column])
        if isinstance(tokens, list):
            tokens = [token.get("text") if isinstance(token, Mapping) else str(token) for token in tokens]
        if not (isinstance(tokens, list) and isinstance(tags, list) and len(tokens) == len(tags)) or None in tokens:
            raise DataError(
                f"{row.where}: columns {config.tokens_column!r} and {config.tags_column!r} must hold two lists of one "
                f"length, found {tokens!r:.{_SHOWN}} and {tags!r:.{_SHOWN}}"
            )
        named = list(as_iob2([self._named(tag) for tag in tags]))
        if is_spelled_out(tokens):
            return self._marked("".join(tokens), _spans_of(tokens, named))
        return _joined(tokens, named)

    def _marked(self, text: str, spans: Sequence[Span]) -> tuple[str, list[Word]]:
        """By words; where the text has none, or none that the model knows, by characters, as lists of tokens do."""
        if is_unspaced(text):
            return _joined(list(text), _tags_of(text, spans))
        if not is_foreign(text):
            self._seen.update(is_cut_out(span, text) for span in spans)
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
        """A tag; a plain number is the place of one among the federation's labels."""
        names = self._labels.names
        if isinstance(tag, int) and not isinstance(tag, bool) and 0 <= tag < len(names):
            return names[tag]
        return str(tag)

    def _number(self, row: Row, tag: str) -> int:
        found = self._labels.number_of(tag)
        if found is None:
            raise DataError(
                f"{row.where}: the tag {tag!r:.{_SHOWN}} is none of the federation's {self._labels}; mend the record, "
                "or the operator's model.labels"
            )
        return found


def as_iob2(tags: Sequence[str]) -> Iterator[str]:
    """The same entities, each beginning with B-; from IOB1, IOBES, BILOU and tags without a letter."""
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


def _entities_of(tags: Sequence[str]) -> set[Span]:
    """By the numbers of their words."""
    return set(_spans_of(" " * len(tags), list(as_iob2(tags))))


def _f1(found: set[Span], true: set[Span]) -> float:
    return 2 * len(found & true) / (len(found) + len(true)) if found or true else 1.0


def _is_a_text(row: Row, config: DataConfig) -> bool:
    """Whether a record has its text whole; Prodigy writes the text's tokens beside it, as objects without tags."""
    if config.text_column not in row.values:
        return False
    tokens = listed(row.values.get(config.tokens_column))
    is_described = isinstance(tokens, list) and all(isinstance(token, Mapping) for token in tokens)
    return config.tokens_column not in row.values or (is_described and config.tags_column not in row.values)


def _joined(texts: Sequence[str], tags: Sequence[str]) -> tuple[str, list[Word]]:
    """Tokens with a blank between them."""
    begins = accumulate((len(text) + 1 for text in texts[:-1]), initial=0) if texts else ()
    return " ".join(texts), list(zip(begins, tags, strict=True))


def _words_of(text: str, spans: Sequence[Span]) -> list[Word]:
    """Every word with its tag; a word in which an entity begins or ends counts as two."""
    words, at = list[Word](), 0
    for span in [*spans, Span(len(text), len(text), "")]:
        words += [(begin, OUTSIDE) for begin in words_in(text, at, span.begin)]
        inside = words_in(text, span.begin, span.end)
        words += [(begin, f"{'I' if place else 'B'}-{span.kind}") for place, begin in enumerate(inside)]
        at = span.end
    return words


def _set_apart(text: str, spans: Sequence[Span], unknown: Sequence[tuple[int, int]]) -> tuple[str, Sequence[Span]]:
    """With blanks around entities that stand in one unknown token with an emoji: their names would get lost."""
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
    """A tag for every character."""
    tags = [OUTSIDE] * len(text)
    for span in spans:
        inside = [place for place in range(span.begin, span.end) if not text[place].isspace()]
        for place in inside:
            tags[place] = f"{'B' if place == inside[0] else 'I'}-{span.kind}"
    return tags


def _spans_of(texts: Sequence[str], tags: Sequence[str]) -> list[Span]:
    """The entities in the text that these characters make."""
    spans, at = list[Span](), 0
    for text, tag in zip(texts, tags, strict=True):
        if tag != OUTSIDE:
            begin = spans.pop().begin if tag[0] == "I" else at
            spans.append(Span(begin, at + len(text), tag[2:]))
        at += len(text)
    return spans


def _begin_of(text: str, begin: int, end: int) -> int:
    """Where a token's first letter stands, for some tokenizers count the blank before it; -1 for one without text."""
    while begin < end and text[begin].isspace():
        begin += 1
    return begin if begin < end else -1
