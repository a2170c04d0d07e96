"""Sequence-to-sequence learning with an encoder-decoder model, such as T5 or BART. Speech to text builds on it."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from transformers import DataCollatorWithPadding

from raflora.common.lora.head_statistics import Numbers
from raflora.common.reports.preprocessing import TEMPLATE, Preprocessing, fill_template
from raflora.worker.config import DataConfig
from raflora.worker.data.arrow_files import batched
from raflora.worker.data.data_warnings import OWN_LIMIT, warn_truncated, warn_unknown_tokens, warn_unwritable
from raflora.worker.data.hold_out import Fingerprint, row_fingerprints, text_fingerprint
from raflora.worker.data.loading import Example, ExampleStore, PreparedExamples
from raflora.worker.data.progress import with_progress
from raflora.worker.data.records.accepted_answers import other_answers
from raflora.worker.data.records.answers import normalize_answer
from raflora.worker.data.records.conversations import check_language_settings, prompt_in, response_in
from raflora.worker.data.site.summary import TextLengths
from raflora.worker.readers.rows import Row
from raflora.worker.scoring.word_overlap import rouge_l
from raflora.worker.trainer.tasks.language.token_metrics import TokenMetrics
from raflora.worker.trainer.tasks.language.translation import follow_languages, in_language
from raflora.worker.trainer.tasks.objectives import Batch, Objective, Predicted
from raflora.worker.trainer.tasks.record_scores import RecordScores
from raflora.worker.trainer.tasks.task import IGNORE_INDEX, check_known, longest_input, num_embeddings, tokenizer_in
from raflora.worker.trainer.tasks.withheld import without_withheld
from raflora.worker.trainer_protocol import EXACT

REFERENCE = "reference"  # the key of an example's target text, with which generated texts are compared
_OTHERS = "other_answers"  # the key of the further accepted texts, as JSON
_MEASURED_TOGETHER = 256  # records


def accepted_in(example: Example) -> tuple[str, ...]:
    """Return an example's target text, and any others that are accepted."""
    return example[REFERENCE], *json.loads(example.get(_OTHERS, "[]"))


def _token_losses(live: Any, inputs: Mapping[str, Any]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return each target token's loss and whether it is the most likely token, both [examples, tokens]."""
    labels = inputs["labels"]
    logits = live(**inputs).logits.float()
    losses = functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="none").view_as(labels)
    return losses, logits.argmax(dim=-1).eq(labels)


class _TargetTokens(Objective):
    def counted(self, batch: Batch) -> int:
        return int(batch["labels"].ne(IGNORE_INDEX).sum())

    def predict(self, live: Any, batch: Batch) -> Predicted:
        """Return the sums that TokenMetrics expects, instead of logits over the whole vocabulary."""
        sums = torch.stack([each.float().sum(dim=1) for each in _token_losses(live, batch)], dim=1)
        return None, sums, batch["labels"].ne(IGNORE_INDEX).sum(dim=1)


class Seq2SeqCollator:
    """A collator that pads the model's input with `pad` and the labels with an ignored value."""

    def __init__(self, pad: Any, tokenizer: Any, generating: Mapping[str, Any]) -> None:
        self._pad = pad
        self.tokenizer = tokenizer
        self.generating = generating  # the arguments of `generate` that go with this input

    def __call__(self, examples: list[Any]) -> dict[str, Any]:
        """Return a batch, which has labels if the examples have them."""
        batch = dict(
            self._pad([{key: one[key] for key in one if key not in ("labels", REFERENCE, _OTHERS)} for one in examples])
        )
        if "labels" in examples[0]:
            batch["labels"] = pad_sequence([torch.tensor(one["labels"]) for one in examples], True, IGNORE_INDEX)
        return batch

    def length_of(self, target: str) -> int:
        """Return the number of tokens that the model needs to write this text."""
        return len(self.tokenizer(text_target=target, add_special_tokens=False, verbose=False)["input_ids"])


class Seq2Seq(TokenMetrics):
    """The task of writing a target text for a source text."""

    name = "seq2seq"
    objective = _TargetTokens()
    evaluation_batch = 8

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Any:
        """Load the tokenizer, for the languages in `labels` if there are any."""
        check_language_settings(config)
        return _SourceTexts(tokenizer_in(folder), model, config, labels)

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """Return each example's mean loss over its own target tokens."""
        return torch.div(_token_losses(live, inputs)[0].sum(dim=1), inputs["labels"].ne(IGNORE_INDEX).sum(dim=1))

    def reference(self, row: Row, config: DataConfig) -> str:
        """Return the record's target text. Raises DataError."""
        return response_in(row, config.response_column, config.answer_form)

    def compare(self, references: Sequence[str], outputs: Sequence[str], were_cut: Sequence[bool] = ()) -> Numbers:
        """Return the terms of the metrics, [records, terms]: whether the texts are equal, and their ROUGE-L.

        An output that was cut at the token limit is wholly wrong, because its rest could say anything.
        """
        pairs = list(zip(references, outputs, strict=True))
        equal = [normalize_answer(EXACT, wanted) == normalize_answer(EXACT, text) for wanted, text in pairs]
        terms = np.column_stack([equal, [rouge_l(*pair) for pair in pairs]]).astype(np.float64)
        terms[np.flatnonzero(were_cut)] = 0
        return terms

    def text_scores(self, terms: Numbers) -> RecordScores:
        """Return each record's score, with the metrics of all records as `others`."""
        exact_match, rouge_l = terms.mean(axis=0).tolist()
        return RecordScores("rouge_l", terms[:, 1], {"exact_match": exact_match, "rouge_l": rouge_l})


class _SourceTexts:
    def __init__(self, tokenizer: Any, model: Any, config: DataConfig, languages: Sequence[str] = ()) -> None:
        self._languages = languages
        self._selection = follow_languages(tokenizer, languages)
        self._tokenizer = tokenizer
        self._config = config
        self._num_known = num_embeddings(model)
        self._max_length = min(config.max_length, longest_input(model))
        self._limit = OWN_LIMIT if self._max_length == config.max_length else "the model's positions"
        self.store: ExampleStore | None = None
        self.collator = Seq2SeqCollator(DataCollatorWithPadding(tokenizer), tokenizer, self._selection.generating)

    def inputs(self, row: Row) -> Example:
        ids = self._tokenizer(self._source(row), truncation=True, max_length=self._max_length)["input_ids"]
        check_known(ids, self._num_known, row.where)
        return {"input_ids": ids}

    def response(self, row: Row) -> str:
        return Seq2Seq().reference(in_language(row, self._config, self._languages, is_source=False), self._config)

    def example(self, row: Row) -> Example:
        target = self.response(row)
        labels = self._tokenizer(text_target=target, truncation=True, max_length=self._max_length)["input_ids"]
        check_known(labels, self._num_known, row.where)
        inputs = self.inputs(row)
        if row.withheld:  # in the whole target, since a value that is cut off could not be found
            whole = self._tokenizer(text_target=target, verbose=False)["input_ids"]
            masked = without_withheld(row, self._tokenizer, whole, whole, given=inputs["input_ids"])
            labels = masked if whole == labels else [*masked[: len(labels) - 1], labels[-1]]
        example = {**inputs, "labels": labels, REFERENCE: target}
        if self._config.answer_form == "accepted":
            example[_OTHERS] = json.dumps(other_answers(row, self._config))
        return example

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        each = map(self.example, with_progress(rows, "tokenizing"))
        found = self.store.keep(each, is_training=is_training) if self.store else list(each)
        most = self._max_length
        sources: list[int] = []
        targets: list[int] = []
        for batch in batched(zip(with_progress(rows, "measuring lengths"), found, strict=True), _MEASURED_TOGETHER):
            texts = [self._source(row) for row, _ in batch], [one[REFERENCE] for _, one in batch]
            sources += map(len, self._tokenizer(texts[0], verbose=False)["input_ids"])
            targets += map(len, self._tokenizer(text_target=texts[1], verbose=False)["input_ids"])
        num_cut = sum(max(pair) > most for pair in zip(sources, targets, strict=True))
        warn_truncated(num_cut=num_cut, num_records=len(rows), max_length=most, limit=self._limit)
        unknown = self._tokenizer.unk_token_id
        warn_unknown_tokens((one["input_ids"] for one in found), unknown)
        warn_unwritable(sum(unknown in one["labels"] for one in found), len(rows))
        return PreparedExamples(found, len(rows), lengths=TextLengths(sources, most, num_cut))

    def warn_truncated(self, rows: Sequence[Row]) -> list[bool]:
        """Warn about the sources that `inputs` truncates, and return for each record whether it is one."""
        sources = self._tokenizer([self._source(row) for row in rows], verbose=False)["input_ids"]
        were_cut = [len(ids) > self._max_length for ids in sources]
        warn_truncated(num_cut=sum(were_cut), num_records=len(rows), max_length=self._max_length, limit=self._limit)
        return were_cut

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        return row_fingerprints(rows, lambda row: text_fingerprint(self._source(row)))

    def preprocessing(self) -> Preprocessing:
        used = Preprocessing(self._max_length, has_context=self._config.context_column is not None)
        return replace(
            used, prompt_format=TEMPLATE, prompt_template=self._template, has_options=bool(self._config.option_columns)
        )

    def longest_example(self, tokens: list[int]) -> Example:
        return {"input_ids": tokens, "labels": tokens}

    def _source(self, row: Row) -> str:
        prompt = prompt_in(in_language(row, self._config, self._languages, is_source=True), self._config)
        has_prefix = bool(self._selection.prefix) and prompt.startswith(">>")
        return fill_template(self._config.prompt_template if has_prefix else self._template, prompt)

    @property
    def _template(self) -> str:
        """The prompt template with the target language's prefix, so that an export records both."""
        return self._selection.prefix + self._config.prompt_template.removeprefix(self._selection.prefix)
