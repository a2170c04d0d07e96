"""Inference with a model that has a head: a classifier or a regression on texts, images or features."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from raflora.common.reports.counting import count_label_sets, count_predictions
from raflora.common.tasks import Input, task_spec
from raflora.worker.config import DataConfig
from raflora.worker.data.columns.label_map import with_mapped_labels
from raflora.worker.data.data_warnings import warn_truncated
from raflora.worker.data.images.reading import check_image
from raflora.worker.data.records.targets import LabelSetReader, NumberReader, target_reader
from raflora.worker.prediction.model import InferenceModel, by_length, logits_of
from raflora.worker.prediction.tally import ClassTally, TermTally
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.tasks.classification import HeadTask
from raflora.worker.trainer.tasks.predictions import Prediction
from raflora.worker.trainer.tasks.registry import task_named


class ClassRecords:
    """The checks of a classifier's records, which need no model."""

    def __init__(self, task: str, labels: Sequence[str], config: DataConfig) -> None:
        self.task = task
        self.labels = labels
        self.config = config
        self._input = task_spec(task).input
        self.target = target_reader(task, labels, config)

    def inputs(self, row: Row) -> Sequence[str]:  # noqa: ARG002
        """See TaskRecords."""
        is_pair = self._input is Input.TEXT and self.config.text_pair_column
        return ("text_column", "text_pair_column") if is_pair else (self._input.value,)

    def check(self, row: Row) -> None:
        """See TaskRecords."""
        for column in (getattr(self.config, key) for key in self.inputs(row)):
            cell = row.text(column) if self._input is Input.TEXT else row[column]
            where = f"{row.where}: column {column!r}"
            if self._input is Input.IMAGE and check_image(cell, where, row.file) and self.config.image_range is None:
                raise DataError(
                    f"{where}: the image has more than 8 bits, but the export records no intensity range; name the one "
                    "used in training, for example with --set 'data.image_range=[0, 4095]'"
                )

    def reference(self, row: Row) -> Any:
        """See TaskRecords."""
        row = with_mapped_labels(row, self.labels, self.config)
        if not self.target.is_given(row):
            return None
        return self.target.number(row) if isinstance(self.target, NumberReader) else self.target.value(row)

    def new_tally(self) -> ClassTally | TermTally:
        """Return an empty tally of the task's metrics."""
        if not isinstance(self.target, NumberReader):
            count = count_label_sets if isinstance(self.target, LabelSetReader) else count_predictions
            return ClassTally(self.reference, count)
        from raflora.worker.trainer.tasks.regression import regression_metrics  # noqa: PLC0415 # slow to import

        return TermTally(lambda terms: regression_metrics(*terms.T), self.reference)


class Classifier:
    """A loaded model with a head."""

    def __init__(self, model: InferenceModel, records: ClassRecords) -> None:
        task: Any = task_named(records.task)
        self._task: HeadTask = task
        self._model = model
        self._labels = records.labels
        self._preparation = task.prepare(model.folder, model.base, records.labels, records.config)
        self._has_texts = task_spec(records.task).input is Input.TEXT
        self._num_cut = self._num_records = 0

    def warn_truncated(self) -> None:
        """Warn about the texts that were truncated since the last call."""
        if self._num_cut:
            longest = self._preparation.preprocessing().max_length
            warn_truncated(num_cut=self._num_cut, num_records=self._num_records, max_length=longest)
        self._num_cut = self._num_records = 0

    def predict(self, rows: Sequence[Row], batch_size: int, tally: Any = None) -> list[Prediction]:
        """See TaskModel."""
        examples = [self._preparation.inputs(row) for row in rows]
        were_cut = (
            [*map(self._preparation.is_truncated, rows, examples, strict=True)]
            if self._has_texts
            else [False] * len(rows)
        )
        self._num_cut += sum(were_cut)
        self._num_records += len(rows)
        logits = np.empty((len(rows), len(self._labels)))
        with evaluation_mode(self._model.live):
            for numbers in by_length(examples, batch_size):
                logits[numbers] = logits_of(self._model, self._preparation.collator([examples[n] for n in numbers]))
        scores = self._task.scores(logits)
        if tally is not None:
            tally.add(rows, scores)
        found = (self._task.prediction(each, self._labels) for each in scores.tolist())
        return [replace(each, is_input_truncated=is_cut) for each, is_cut in zip(found, were_cut, strict=True)]
