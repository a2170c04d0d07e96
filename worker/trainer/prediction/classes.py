"""Inference with a classifier of texts, images or features."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from raflora.common.reports.counting import softmax
from raflora.worker.config import DataConfig
from raflora.worker.readers.rows import ClassName, DataError, Row, is_null
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.prediction.batches import by_length, logits_of
from raflora.worker.trainer.prediction.model import InferenceModel
from raflora.worker.trainer.prediction.results import Prediction
from raflora.worker.trainer.prediction.tally import ClassTally
from raflora.worker.trainer.tasks.columns.checks import IMAGES, TEXTS
from raflora.worker.trainer.tasks.columns.one_hot import is_unmarked
from raflora.worker.trainer.tasks.images.reading import check_image
from raflora.worker.trainer.tasks.kinds import task_named
from raflora.worker.trainer.tasks.labels import LabelColumn, Labels

_PLACEHOLDER = "\0label"  # the training code prepares labeled records only; no file has a column of this name


class ClassRecords:
    """The checks of a classifier's records, which need no model."""

    def __init__(self, task: str, labels: Sequence[str], config: DataConfig) -> None:
        self.task, self.labels, self.config = task, labels, config
        self._column, self._classes = LabelColumn(config.label_column, labels, one_hot=config.one_hot), Labels(labels)

    def inputs(self, row: Row) -> Sequence[str]:  # noqa: ARG002
        """See TaskRecords."""
        if self.task == TEXTS:
            return ("text_column", "text_pair_column") if self.config.text_pair_column else ("text_column",)
        return ("image_column",) if self.task == IMAGES else ("feature_column",)

    def check(self, row: Row) -> None:
        """See TaskRecords."""
        for column in (getattr(self.config, key) for key in self.inputs(row)):
            cell, where = row.text(column) if self.task == TEXTS else row[column], f"{row.where}: column {column!r}"
            if self.task == IMAGES and check_image(cell, where, row.file) and self.config.image_range is None:
                raise DataError(
                    f"{where}: the image has more than 8 bits, but the export records no intensity range; name the one "
                    "used in training, for example with --set 'data.image_range=[0, 4095]'"
                )

    def reference(self, row: Row) -> int | None:
        """See TaskRecords."""
        if self.config.one_hot:
            return None if is_unmarked(row, self.labels) else self._column.number(row)
        cell = row.values.get(self.config.label_column)
        is_class = isinstance(cell, str) and self._classes.named_by(cell) is not None  # a class may be called "NA"
        return self._column.number(row) if is_class or not is_null(cell, may_lack=True) else None


class Classifier:
    """A loaded classifier."""

    def __init__(self, model: InferenceModel, records: ClassRecords) -> None:
        config = records.config.model_copy(update={"label_column": _PLACEHOLDER, "one_hot": False})
        self._model, self._labels = model, records.labels
        self._preparation = task_named(records.task).prepare(model.folder, model.base, records.labels, config)

    def predict(self, rows: Sequence[Row], batch_size: int, tally: ClassTally | None = None) -> list[Prediction]:
        """See TaskModel."""
        label = {_PLACEHOLDER: ClassName(self._labels[0])}
        examples = [self._preparation.example(replace(row, values={**row.values, **label})) for row in rows]
        logits = np.empty((len(rows), len(self._labels)))
        with evaluation_mode(self._model.live):
            for numbers in by_length(examples, batch_size):
                logits[numbers] = logits_of(self._model, self._preparation.collator([examples[n] for n in numbers]))
        probabilities = softmax(logits)
        if tally is not None:
            tally.add(rows, probabilities)
        return [
            Prediction(self._labels[best], dict(zip(self._labels, each, strict=True)))
            for best, each in zip(probabilities.argmax(axis=1).tolist(), probabilities.tolist(), strict=True)
        ]
