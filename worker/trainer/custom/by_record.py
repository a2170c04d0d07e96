"""Per-record scores, obtained by calling a Trainer's `compute_metrics` on one record at a time.

A paired comparison of per-record scores needs fewer records to distinguish two adapters than a comparison of means.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import fsum, isclose
from typing import Any

from raflora.common.telemetry.metric_names import SHARES
from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.custom.metrics import Metrics

_MAX_RECORDS = 2000  # a metric may take milliseconds per record
_TOLERANCE = 1e-4  # tolerance between a metric and the mean of its per-record values


class PredictionRecorder:
    """A wrapper around `compute_metrics` that keeps the most recent predictions."""

    def __init__(self, compute_metrics: Any) -> None:
        self._compute_metrics = compute_metrics
        self._found: Any = None

    def __call__(self, found: Any) -> Any:
        """Store the predictions and call the trainer's `compute_metrics`."""
        self._found = found
        return self._compute_metrics(found)

    def outcomes(self, metrics: Metrics) -> Sequence[float]:
        """Return each record's score, or () if no metric in SHARES is a mean over records."""
        labels = () if self._found is None else self._found.label_ids
        if isinstance(labels, tuple) or not 1 < len(labels) <= _MAX_RECORDS:
            return ()
        try:
            rows = [self._compute_metrics(_one(self._found, row)) for row in range(len(labels))]
        except Exception:  # the metric may need several records, or both classes
            return ()
        for name in sorted(SHARES & metrics.keys()):
            found = [float(row[name]) for row in rows if name in row]
            if len(found) == len(rows) and isclose(fsum(found) / len(found), metrics[name], abs_tol=_TOLERANCE):
                return found
        return ()


@contextmanager
def recording_predictions(trainer: Any) -> Iterator[PredictionRecorder]:
    """Record the trainer's predictions within the context."""
    records = PredictionRecorder(trainer.compute_metrics)
    if trainer.compute_metrics is None or trainer.args.batch_eval_metrics:
        yield records
        return
    with override_attributes(trainer, {"compute_metrics": records}):
        yield records


def _one(found: Any, row: int) -> Any:
    return type(found)(predictions=_row(found.predictions, row), label_ids=_row(found.label_ids, row))


def _row(values: Any, row: int) -> Any:
    """Select a row of an array, or of each array in the tuple that a model with several outputs returns."""
    return tuple(_row(each, row) for each in values) if isinstance(values, tuple) else values[row : row + 1]
