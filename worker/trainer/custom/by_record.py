"""A Trainer's own compute_metrics, asked for one record at a time: which are right, and not only how many.

Two adapters can be told apart on fewer records where each record is compared with itself.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import fsum, isclose
from typing import Any

from raflora.common.telemetry.metric_names import SHARES
from raflora.worker.trainer.custom.measured import Metrics
from raflora.worker.trainer.custom.planned import changed

_MOST_RECORDS = 2000  # a metric may take milliseconds for each
_MAY_DIFFER = 1e-4  # between a share and the mean of its records


class Records:
    """What was predicted last."""

    def __init__(self, compute_metrics: Any) -> None:
        self._compute_metrics = compute_metrics
        self._found: Any = None

    def __call__(self, found: Any) -> Any:
        """In the place of the trainer's own function."""
        self._found = found
        return self._compute_metrics(found)

    def outcomes(self, metrics: Metrics) -> Sequence[float]:
        """How right each record is; nothing where no share of these metrics is a mean over records."""
        labels = () if self._found is None else self._found.label_ids
        if isinstance(labels, tuple) or not 1 < len(labels) <= _MOST_RECORDS:
            return ()
        try:
            rows = [self._compute_metrics(_one(self._found, row)) for row in range(len(labels))]
        except Exception:  # it may need more than one, or both classes
            return ()
        for name in sorted(SHARES & metrics.keys()):
            found = [float(row[name]) for row in rows if name in row]
            if len(found) == len(rows) and isclose(fsum(found) / len(found), metrics[name], abs_tol=_MAY_DIFFER):
                return found
        return ()


@contextmanager
def by_record(trainer: Any) -> Iterator[Records]:
    """While it lasts the trainer's predictions are remembered."""
    records = Records(trainer.compute_metrics)
    if trainer.compute_metrics is None or trainer.args.batch_eval_metrics:
        yield records
        return
    with changed(trainer, {"compute_metrics": records}):
        yield records


def _one(found: Any, row: int) -> Any:
    return type(found)(predictions=_row(found.predictions, row), label_ids=_row(found.label_ids, row))


def _row(values: Any, row: int) -> Any:
    """Of an array, or of several in a tuple, as models with more than one output have them."""
    return tuple(_row(each, row) for each in values) if isinstance(values, tuple) else values[row : row + 1]
