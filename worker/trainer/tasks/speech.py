"""Speech to text with Whisper. The federation's only label is the code of the spoken language."""

import re
import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from transformers import AutoFeatureExtractor, GenerationConfig, default_data_collator

from raflora.common.lora.head_statistics import Numbers
from raflora.common.reports.combined_metrics import REFERENCE_WORDS
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.tasks import whisper_suppression
from raflora.worker.config import DataConfig
from raflora.worker.data.hold_out import Fingerprint, row_fingerprints
from raflora.worker.data.loading import Example, LazyExamples, PreparedExamples
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.tasks.record_scores import RecordScores, linearized
from raflora.worker.trainer.tasks.seq2seq import REFERENCE, Seq2Seq, Seq2SeqCollator
from raflora.worker.trainer.tasks.task import ModelError, tokenizer_in
from raflora.worker.trainer.tasks.withheld import without_withheld

# Characters that change a number's value: those between digits, a minus sign, and a leading decimal point.
_IN_NUMBER = re.compile(r"(?<=\d)\S(?=\d)|(?<![\w-])-(?=\.?\d)|(?<![\w.])\.(?=\d)")


class SpeechToText(Seq2Seq):
    """The task of transcribing a recording."""

    name = "speech-to-text"

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Any:
        """Load the feature extractor, and the tokenizer for the federation's language."""
        if model.config.model_type != "whisper":
            raise ModelError(f"{folder}: speech-to-text supports Whisper models, not {model.config.model_type}")
        try:
            extractor = AutoFeatureExtractor.from_pretrained(folder, local_files_only=True)
            settings = GenerationConfig.from_pretrained(folder, local_files_only=True)
        except (OSError, ValueError) as error:
            raise ModelError(f"{folder}: Whisper's preprocessor and generation settings are missing: {error}") from None
        known = [token.strip("<|>") for token in getattr(settings, "lang_to_id", None) or ()]
        if labels[0] not in (known or ["en"]):
            raise ModelError(f"{folder}: cannot transcribe {labels[0]!r}; it knows {', '.join(sorted(known)) or 'en'}")
        tokenizer = tokenizer_in(folder)
        prompt: dict[str, Any] = {"language": labels[0], "task": "transcribe"} if known else {}
        tokenizer.set_prefix_tokens(**prompt, predict_timestamps=False)
        generating = prompt | whisper_suppression(settings.to_dict())
        # After a stray timestamp, Whisper would decode a part of the batch again, which hides which texts were cut.
        generating["force_unique_generate_call"] = True
        collator = Seq2SeqCollator(default_data_collator, tokenizer, generating)
        return _Recordings(extractor, collator, model.config.max_target_positions, config)

    def reference(self, row: Row, config: DataConfig) -> str:
        """See Seq2Seq."""
        return row.text(config.text_column).strip()

    def compare(self, references: Sequence[str], outputs: Sequence[str], were_cut: Sequence[bool] = ()) -> Numbers:
        """Return each record's word errors and reference words. Case and punctuation outside numbers are ignored."""
        import jiwer  # noqa: PLC0415 # an extra, which `audio` has asked for

        found = (jiwer.process_words(_plain(a), _plain(b)) for a, b in zip(references, outputs, strict=True))
        terms = [(o.substitutions + o.deletions + o.insertions, o.substitutions + o.deletions + o.hits) for o in found]
        for number in np.flatnonzero(were_cut):  # no word of a cut output counts as right
            errors, words = terms[number]
            terms[number] = max(errors, words), words
        return np.array(terms, np.float64)

    def text_scores(self, terms: Numbers) -> RecordScores:
        """Score by word accuracy, which is one minus the word error rate."""
        rates = linearized(terms[:, :1], terms[:, 1:])
        metrics = {"wer": float(rates.mean()), REFERENCE_WORDS: float(terms[:, 1].mean())}
        return RecordScores("word_accuracy", 1 - rates, metrics)


class _Recordings:
    def __init__(self, extractor: Any, collator: Seq2SeqCollator, max_tokens: int, config: DataConfig) -> None:
        from raflora.worker.data.records import audio  # noqa: PLC0415 # an extra, which a coordinator does not need

        self._audio = audio
        self._extractor = extractor
        self._max_tokens = max_tokens
        self._config = config
        self.collator = collator

    def inputs(self, row: Row) -> Example:
        return self._features(self._audio.read_audio(row, self._config.audio_column, self._extractor.sampling_rate))

    def example(self, row: Row) -> Example:
        return {**self.inputs(row), **self._target(row)}

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:  # noqa: ARG002
        return PreparedExamples(LazyExamples(rows, check=self._check, prepare=self.example), len(rows))

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        return row_fingerprints(rows, lambda row: self._audio.audio_fingerprint(row, self._config.audio_column))

    def preprocessing(self) -> Preprocessing:
        return Preprocessing()

    def longest_example(self, tokens: list[int]) -> Example:
        return {**self._features(np.zeros(1, np.float32)), "labels": tokens[: self._max_tokens]}

    def _features(self, samples: Any) -> Example:
        found = self._extractor(samples, sampling_rate=self._extractor.sampling_rate, return_tensors="pt")
        return {"input_features": found["input_features"][0]}

    def _check(self, row: Row) -> None:
        self._audio.check_audio(row, self._config.audio_column)
        self._target(row)

    def _target(self, row: Row) -> Example:
        text = SpeechToText().reference(row, self._config)
        # Whisper was trained with a leading space, and the model itself puts the start token before the labels.
        labels = self.collator.tokenizer(f" {text}", verbose=False)["input_ids"][1:]
        if len(labels) > self._max_tokens:
            raise DataError(f"{row.where}: the transcript has {len(labels)} tokens; the limit is {self._max_tokens}")
        return {"labels": without_withheld(row, self.collator.tokenizer, labels, labels), REFERENCE: text}


def _plain(text: str) -> str:
    text = unicodedata.normalize("NFKC", text).replace("\u2212", "-").replace("\u2044", "/")  # minus, fraction slash
    text = "".join("-" if unicodedata.category(char) == "Pd" else char for char in text)
    in_numbers = {match.start() for match in _IN_NUMBER.finditer(text)}
    kept = (
        char if place in in_numbers or not unicodedata.category(char).startswith("P") else " " if char == "-" else ""
        for place, char in enumerate(text)
    )
    return " ".join("".join(kept).lower().split())
