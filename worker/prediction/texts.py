"""Inference with an encoder-decoder model, which writes a text for a source text or a recording."""

from collections.abc import Sequence
from typing import Any

from raflora.common.tasks import WHISPER_TOKENS, Input, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.data.records.accepted_answers import other_answers
from raflora.worker.data.records.conversations import prompt_in
from raflora.worker.prediction.model import InferenceModel
from raflora.worker.prediction.tally import TermTally
from raflora.worker.readers.rows import Row, is_null
from raflora.worker.scoring.grading import closest
from raflora.worker.scoring.totals import AnsweredRecord
from raflora.worker.trainer.measuring.generation import CutTexts, write_texts
from raflora.worker.trainer.tasks.language.translation import in_language
from raflora.worker.trainer.tasks.predictions import Prediction
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.seq2seq import REFERENCE

_DEFAULT_NEW_TOKENS = 256


class TextRecords:
    """The checks of the records, which need no model."""

    def __init__(self, task: str, config: DataConfig, languages: Sequence[str] = ()) -> None:
        self._languages = languages
        self.task: Any = task_named(task)
        self.config = config
        self._spec = task_spec(task)

    def inputs(self, row: Row) -> Sequence[str]:  # noqa: ARG002
        """See TaskRecords."""
        return (self._spec.input.value,)

    def check(self, row: Row) -> None:
        """See TaskRecords."""
        if self._spec.input is Input.AUDIO:
            from raflora.worker.data.records.audio import check_audio  # noqa: PLC0415 # an extra

            check_audio(row, self.config.audio_column)
        else:
            prompt_in(in_language(row, self.config, self._languages, is_source=True), self.config)

    def reference(self, row: Row) -> str | None:
        """See TaskRecords."""
        *_, key = self._spec.columns
        row = in_language(row, self.config, self._languages, is_source=False)
        is_given = not is_null(row.values.get(getattr(self.config, key)))
        return self.task.reference(row, self.config) if is_given else None


class TextWriter:
    """A loaded encoder-decoder model."""

    def __init__(self, model: InferenceModel, records: TextRecords, labels: Sequence[str], most: int | None) -> None:
        self._is_speech = task_spec(records.task.name).input is Input.AUDIO
        self._model = model
        self._records = records
        self._most = most or (WHISPER_TOKENS if self._is_speech else _DEFAULT_NEW_TOKENS)
        self._preparation = records.task.prepare(model.folder, model.base, labels, records.config)
        self.cuts = CutTexts(is_deferred=True)

    def predict(self, rows: Sequence[Row], batch_size: int, tally: TermTally | None = None) -> list[Prediction]:
        """See TaskModel."""
        examples = [self._preparation.inputs(row) for row in rows]
        collator = self._preparation.collator
        # A recording that is too long is refused.
        cut_inputs = [False] * len(rows) if self._is_speech else self._preparation.warn_truncated(rows)
        references = [None if tally is None else self._records.reference(row) for row in rows]
        examples = [one | ({REFERENCE: text} if text else {}) for one, text in zip(examples, references, strict=True)]
        texts = write_texts(
            self._model, examples, collator, self._most, batch=batch_size, report=lambda *_: None, cuts=self.cuts
        )
        cut_texts = self.cuts.were_cut[len(self.cuts.were_cut) - len(texts) :]
        if tally is not None:
            for row, reference, text, is_cut in zip(rows, references, texts, cut_texts, strict=True):
                if reference is None:
                    continue
                accepted = (reference, *other_answers(row, self._records.config))
                tally.terms.append(self._records.task.compare([closest(accepted, text)], [text], [is_cut]))
                if not self._is_speech:
                    tally.answered.append(AnsweredRecord(accepted, text))
        return [
            Prediction(text=text, is_input_truncated=cut_input, is_text_truncated=cut_text)
            for text, cut_input, cut_text in zip(texts, cut_inputs, cut_texts, strict=True)
        ]
