"""A read-only check that a site's labels match the federation's classes, using the worker's data readers."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from raflora.cli.diagnosis.checks import Check, failed, ok, warning
from raflora.cli.support.formatting import plain
from raflora.worker.config import WorkerConfig
from raflora.worker.data.columns.checks import Table, check_class_order, filled_records
from raflora.worker.data.loading import columns_of, sources_of
from raflora.worker.data.records.labels import LabelColumn
from raflora.worker.data.source import Source
from raflora.worker.readers.review_status import is_rejected
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.split_rule import read_rule
from raflora.worker.trainer.legacy_labels import read_with_legacy_labels

_TASKS = ("sequence-classification", "image-classification", "feature-classification")
_MOST_ROWS = 10_000  # per file; the remaining rows are checked only by the worker


def unchecked_classes(config: WorkerConfig) -> Iterator[Check]:
    """Yield a note that the labels cannot be checked before enrollment. Yields nothing for a custom script."""
    if not config.trainer.script:
        yield ok(
            "labels",
            "not checked: the coordinator reveals its labels only to workers with a certificate; start this worker "
            "once to enroll it, then run `raflora doctor` again",
        )


def check_classes(config: WorkerConfig, task: str, labels: Sequence[str]) -> Iterator[Check]:
    """Yield label problems. Yields nothing if the labels are valid or can be checked only when the worker starts."""
    if task not in _TASKS or config.trainer.script:
        return
    data = config.data

    def read(names: Sequence[str]) -> None:
        column = LabelColumn(data.label_column, names, one_hot=data.one_hot)
        sources = filter(None, sources_of(data, task, read_rule(config.state_dir))[config.evaluator :])
        for source in filter(_has_tables, sources):
            rows = islice(source.rows(columns_of(data)), _MOST_ROWS)
            table = Table(task, names, [r for r in rows if not is_rejected(r, label_column=data.label_column)], data)
            check_class_order(table)
            for row in filled_records(table) if data.skip_empty else table.rows:
                column.number(row)

    try:
        _, numbers = read_with_legacy_labels(read, labels, config.state_dir)
    except DataError as error:
        yield failed("labels", plain(str(error)), "fix this record; the worker would also reject it")
    else:
        if numbers:
            yield warning("labels", plain(numbers))


def _has_tables(source: Source) -> bool:
    with suppress(DataError):  # the check of the data reports it
        return any(file.is_file() for file in source.files)
    return False
