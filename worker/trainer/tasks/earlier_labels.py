"""Sites that took part when a class's number, from 0, named it also where the labels are other numbers: they go on so.

With the labels 3 and 7 nobody else is understood to mean them by 0 and 1. Nothing here imports torch.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import structlog

from raflora.worker.config import WorkerConfig
from raflora.worker.guard import egress
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.data import LocalData, load_data
from raflora.worker.trainer.tasks.labels import Labels

if TYPE_CHECKING:
    from raflora.worker.trainer.model.adapter import AdaptedModel
    from raflora.worker.trainer.tasks.task import Preparation

Read = TypeVar("Read")

log = structlog.get_logger()


def prepare_data(config: WorkerConfig, model: "AdaptedModel", seed: int) -> "tuple[Preparation, LocalData]":
    """This site's data as the model's task takes them. Raises DataError."""
    wanted = config.data.model_copy(update={"train": ""}) if config.evaluator else config.data

    def read(labels: Sequence[str]) -> "tuple[Preparation, LocalData]":
        preparation = model.task.prepare(model.folder, model.base, labels, config.data)
        return preparation, load_data(wanted, preparation, seed=seed, offline=config.model.offline)

    found, numbers = read_as_before(read, model.labels, config.state_dir)
    if numbers:
        log.warning("labels", why=numbers)
    return found


def read_as_before(read: Callable[[Sequence[str]], Read], labels: Sequence[str], state_dir: Path) -> tuple[Read, str]:
    """What `read` makes of this site's records by the labels' names, or by their numbers if it has always been so.

    Beside it stands, for people, what the numbers mean; empty: names. Raises DataError, that of the names.
    """
    try:
        return read(labels), ""
    except DataError as refusal:
        numbers = tuple(map(str, range(len(labels))))
        if not _could_mean_nothing_else(numbers, labels) or not egress.has_sent_results(state_dir):
            raise
        try:
            found = read(numbers)
        except DataError:
            raise refusal from None
    meant = ", ".join(f"{number} is {label}" for number, label in zip(numbers[:5], labels, strict=False))
    return found, (
        f"the records hold the classes' numbers ({meant}), as when this site took part before; write the classes' "
        "names if that is not what they mean"
    )


def _could_mean_nothing_else(numbers: Sequence[str], labels: Sequence[str]) -> bool:
    classes = Labels(labels)
    return (
        bool(labels) and all(map(_is_number, labels)) and all(classes.number_of(number) is None for number in numbers)
    )


def _is_number(label: str) -> bool:
    try:
        float(label)
    except ValueError:
        return False
    return True
