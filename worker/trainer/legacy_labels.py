"""Backward compatibility for sites whose records use class indices although the class names are other numbers.

With the labels 3 and 7, the values 0 and 1 are read as indices only at a site that has already sent results. This
module does not import torch.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import structlog

from raflora.worker import egress
from raflora.worker.config import WorkerConfig
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.data import LocalData, load_data
from raflora.worker.trainer.tasks.labels import Labels
from raflora.worker.trainer.tasks.site_data.splitting import SiteHistory
from raflora.worker.trainer.tasks.site_records import SiteRecords, history_of, open_records
from raflora.worker.trainer_protocol import Load

if TYPE_CHECKING:
    from raflora.worker.trainer.model.adapter import AdaptedModel
    from raflora.worker.trainer.tasks.task import Preparation

Read = TypeVar("Read")

log = structlog.get_logger()


def load_site_data(
    config: WorkerConfig, model: "AdaptedModel", request: Load, *, is_first: bool
) -> "tuple[Preparation, LocalData, SiteRecords]":
    """Load the data under the site's rule of the split, which the first process of a group stores. Raises DataError."""
    order = request.order
    history, is_independent = history_of(config, order)
    history = replace(history, keeps_holdout=request.keeps_holdout)
    preparation, data = prepare_data(config, model, order.seed, is_independent=is_independent, history=history)
    return preparation, data, open_records(config, order, data, may_write=is_first)


def prepare_data(
    config: WorkerConfig,
    model: "AdaptedModel",
    seed: int,
    *,
    is_independent: bool = False,
    history: SiteHistory | None = None,
) -> "tuple[Preparation, LocalData]":
    """Load and prepare this site's data for the model's task. Raises DataError."""
    wanted = config.data.model_copy(update={"train": ""}) if config.evaluator else config.data

    def read(labels: Sequence[str]) -> "tuple[Preparation, LocalData]":
        preparation = model.task.prepare(model.folder, model.base, labels, config.data)
        return preparation, load_data(
            wanted,
            preparation,
            seed=seed,
            offline=config.model.offline,
            task=model.task.name,
            labels=labels,
            is_independent=is_independent,
            history=history,
        )

    found, numbers = read_with_legacy_labels(read, model.labels, config.state_dir)
    if numbers:
        log.warning("labels", why=numbers)
    return found


def read_with_legacy_labels(
    read: Callable[[Sequence[str]], Read], labels: Sequence[str], state_dir: Path
) -> tuple[Read, str]:
    """Call `read` with the label names, and fall back to class indices if this site has always used them.

    Returns the result and a message that explains the indices, which is empty if the names were used. If the fallback
    does not apply or fails, raises the DataError from reading with the names.
    """
    try:
        return read(labels), ""
    except DataError as original_error:
        numbers = tuple(map(str, range(len(labels))))
        if not _could_mean_nothing_else(numbers, labels) or not egress.has_sent_results(state_dir):
            raise
        try:
            found = read(numbers)
        except DataError:
            raise original_error from None
    mapping = ", ".join(f"{number} is {label}" for number, label in zip(numbers[:5], labels, strict=False))
    return found, (
        f"the records hold class indices ({mapping}), as when this site took part before; use the class names if that "
        "is not what they mean"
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
