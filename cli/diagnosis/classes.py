"""Whether a site's records name the federation's classes, read as its worker reads them. Nothing is changed."""

from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from raflora.cli.diagnosis.checks import Check, failed, ok, warning
from raflora.cli.support.formatting import plain
from raflora.worker.config import WorkerConfig
from raflora.worker.readers.reading import FILE_KINDS, kind_of, read_rows
from raflora.worker.readers.rows import DataError
from raflora.worker.readers.verdicts import is_rejected
from raflora.worker.trainer.tasks.data import columns_of
from raflora.worker.trainer.tasks.earlier_labels import read_as_before
from raflora.worker.trainer.tasks.labels import LabelColumn

_TASKS = ("sequence-classification", "image-classification", "feature-classification")
_MOST_ROWS = 10_000  # of a file; the worker reads the rest


def unchecked_classes(config: WorkerConfig) -> Iterator[Check]:
    """Before the coordinator says which classes there are; nothing where no records are read."""
    if not config.trainer.script:
        yield ok(
            "labels",
            "not checked: the coordinator tells only workers with a certificate which there are; once this one has "
            "started and has its own, `raflora doctor` holds the records against them",
        )


def check_classes(config: WorkerConfig, task: str, labels: Sequence[str]) -> Iterator[Check]:
    """Nothing where all is well, or only the worker's start can tell."""
    if task not in _TASKS or config.trainer.script:
        return
    data = config.data
    paths = [Path(source).expanduser() for source in ("" if config.evaluator else data.train, data.test) if source]
    files = [path for path in paths if kind_of(path) in FILE_KINDS and path.is_file()]

    def read(names: Sequence[str]) -> None:
        column = LabelColumn(data.label_column, names)
        for path in files:
            for row in islice(read_rows(path, columns_of(data)), _MOST_ROWS):
                if not is_rejected(row, label_column=data.label_column):
                    column.number(row)

    try:
        _, numbers = read_as_before(read, labels, config.state_dir)
    except DataError as error:
        yield failed("labels", plain(str(error)), "the worker refuses this record, too")
    else:
        if numbers:
            yield warning("labels", plain(numbers))
